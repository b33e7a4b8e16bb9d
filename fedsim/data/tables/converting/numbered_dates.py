"""Orders a column of times whose dates look like numbers, such as ``06.2015`` or ``01062015``.

Only the values count, not their spelling, because spreadsheets and data frames drop the zeros at both ends.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.summary import shown
from fedsim.data.tables.table import Table, as_text

Numbers = NDArray[np.float64]

FEW_DATES = 10
"""Fewer different numbers may fit a format with a year of two digits by chance."""

MOST_YEARS = 40
"""The last two digits of other numbers, such as a spreadsheet's count of days, spread over more than so many years."""

REWRITE = "write the dates as 2024-12-31"


def in_date_order(table: Table, name: Any, numbers: Numbers, day_first: bool | None) -> Numbers:
    """Return numbers that have the order of the dates; ``numbers`` itself if they are none, or have this order.

    Raises:
        ConfigError: if two formats give different orders, or if most of the numbers are dates but not all.
    """
    values = np.unique(numbers[np.isfinite(numbers)])
    _check_two_decimals(table, name, values)
    readings = _long_years(values) | _short_years(values, day_first)
    fitting = {form: days for form, days in readings.items() if not np.isnan(days).any()}
    if not fitting:
        days = min(readings.values(), key=lambda each: int(np.isnan(each).sum()))
        if (is_date := ~np.isnan(days)).mean() > 0.5 and not _rises(days[is_date]):
            wrong = as_text(values[~is_date][0])
            raise table.error(name, f"holds dates, but {wrong} is none, or has another format; {REWRITE}")
        return numbers
    chosen = [each for each in fitting if day_first is not None and each.startswith("DDMM" if day_first else "MMDD")]
    form, *others = chosen or fitting
    if other := next((each for each in others if not _rises(fitting[each][fitting[form].argsort()])), None):
        choices = "data.day_first=true or false" if table.files else "day_first=True or False"
        raise table.error(name, f"may hold dates as {form} or as {other}; set {choices}, or {REWRITE}")
    if _rises(fitting[form]):
        return numbers
    table.notes.append(
        f"the rows are ordered by the dates in {shown(name)} as {form}; as a feature it would be a plain number"
    )
    return np.where(np.isfinite(numbers), fitting[form][values.searchsorted(numbers).clip(max=len(values) - 1)], np.nan)


def _rises(days: Numbers) -> bool:
    return bool((np.diff(days) > 0).all())


def _days(year: Numbers, month: Any, day: Any) -> Numbers:
    """Return days as if each month had 31, which keeps their order; NaN for what is no date."""
    is_date = (year > 1900) & (year < 2100) & (year % 1 == 0) & (month >= 1) & (month <= 12) & (day >= 1) & (day <= 31)
    return np.where(is_date, (year * 12 + month) * 31 + day, np.nan)


def _long_years(values: Numbers) -> dict[str, Numbers]:
    """Return the days of the values by each format that has a year of four digits after the month."""
    part, year = np.divmod((values * 10**4).round(2), 10**4)
    readings = {"MM.YYYY": _days(year, part, 1), "MMYYYY": _days(values % 10**4, values // 10**4, 1)}
    readings["WW.YYYY"] = _days(year, 1, 1) + np.where((part >= 1) & (part <= 53), part, np.nan)
    for clock in ("", "hhmm", "hhmmss"):
        date, time = np.divmod(values, 10 ** len(clock))
        first, second, year, time = date // 10**6, date // 10**4 % 100, date % 10**4, time / 10 ** len(clock)
        readings[f"DDMMYYYY{clock}"] = _days(year, second, first) + time
        readings[f"MMDDYYYY{clock}"] = _days(year, first, second) + time
    return readings


def _short_years(values: Numbers, day_first: bool | None) -> dict[str, Numbers]:
    """As :func:`_long_years`, for the formats of six digits that fit all values."""
    if len(values) < FEW_DATES or values[-1] >= 10**6:
        return {}
    first, second, third = values // 10**4, values // 100 % 100, values % 100
    year = third + np.where(third < 69, 2000, 1900)
    readings = {"DDMMYY": _days(year, second, first), "MMDDYY": _days(year, first, second)}
    if np.ptp(year) > MOST_YEARS:
        return {}
    readings["YYMMDD"] = _days(first + 2000, second, third)
    spans = {form: np.ptp(days) for form, days in readings.items() if not np.isnan(days).any()}
    # Days that are taken for years spread over three decades.
    is_year_first = day_first is None and spans.get("YYMMDD", np.inf) <= min(spans.values(), default=0)
    return {} if is_year_first else {form: readings[form] for form in spans}


def _check_two_decimals(table: Table, name: Any, values: Numbers) -> None:
    """Reject months such as ``2015.1`` to ``2015.12``, and warn of ones such as ``06.15``, which may be numbers."""
    whole, decimals = np.divmod((values * 100).round(2), 100)
    if len(values) < FEW_DATES or (decimals % 1).any():
        return
    if whole[0] > 1900 and whole[-1] < 2100 and {20, 11} <= set(decimals) <= {11, 12, *range(10, 100, 10)}:
        raise table.error(name, f"seems to hold months, in which {whole[0]:.0f}.1 may be January or October; {REWRITE}")
    if whole[0] >= 1 and whole[-1] <= 12 and len(set(whole)) > 6 and 0 < np.ptp(decimals) <= 30:
        table.warn(f"column {shown(name)} is ordered as numbers; if {values[0]:05.2f} is a month and a year, {REWRITE}")
