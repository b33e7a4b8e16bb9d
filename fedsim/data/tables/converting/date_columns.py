"""Reads a table's column of dates, which may have another format in each file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.data.summary import shown
from fedsim.data.tables.converting import dates
from fedsim.data.tables.numbers import GAPS
from fedsim.data.tables.table import Table

SAMPLE = 10_000
"""Number of different texts that decide whether a column holds dates."""


def holds_dates(table: Table, name: Any, is_known: NDArray[np.bool_], is_time: bool = False) -> bool:
    """Return whether a column holds dates, given which of its different texts are no missing values.

    If it ``is_time`` of the rows, it cannot hold codes, so further forms count, such as ``4 Mar 24``.
    """
    texts, codes = table.texts(name)

    def are_dates(positions: NDArray[Any]) -> bool:
        known = [texts[each].strip() for each in positions[is_known[positions]][:SAMPLE]]
        if not known or 2 * sum(bool(dates.WHOLE_DATE.fullmatch(each)) for each in known) > len(known):
            return True
        if not is_time and not all(map(dates.looks_like_date, known)):
            return False
        return any(not np.isnan(each).any() for each in dates.readings(known).values())

    return are_dates(np.arange(len(texts))) or all(are_dates(pd.unique(codes[rows])) for rows in table.rows_by_file())


def column_days(
    table: Table, name: str, markers: Sequence[str], day_first: bool | None
) -> tuple[NDArray[np.float64], bool | None]:
    """Return a column of dates as days, and whether it has the day first; None if it does not show one order.

    Raises:
        ConfigError: if no format fits all dates of a file, or if two fit and ``day_first`` is None.
    """
    if table.column(name).dtype.kind in "mM":
        return dates.days(table.column(name)), day_first
    texts, codes = table.texts(name)
    texts = ["" if each.strip() in (*GAPS, *markers) else each.strip() for each in texts]
    parts = [slice(None)]
    if table.file_of_row is not None and all(_misfits(texts, each).any() for each in dates.readings(texts).values()):
        parts = table.rows_by_file()
    days, order = np.empty(len(table)), None
    for rows in parts:
        local, positions = pd.factorize(codes[rows])
        values, order = _in_one_format(table, name, [texts[each] for each in positions], local, rows, day_first)
        days[rows] = values[local]
    # The order of one file among several formats says nothing about other files or new rows.
    return days, day_first if order is None or len(parts) > 1 else order


def _misfits(texts: list[str], days: NDArray[np.float64]) -> NDArray[np.bool_]:
    misfits: NDArray[np.bool_] = np.isnan(days) & np.array([bool(each) for each in texts], dtype=np.bool_)
    return misfits


def _in_one_format(
    table: Table, name: str, texts: list[str], codes: NDArray[Any], rows: slice, day_first: bool | None
) -> tuple[NDArray[np.float64], bool | None]:
    """Return the days of ``texts``, and the order that they show. ``codes`` are the positions of ``rows`` in them."""

    def first(is_wrong: NDArray[np.bool_]) -> str:
        at = int(is_wrong.argmax())
        return f"'{shown(texts[at])}' in {table.place((rows.start or 0) + int((codes == at).argmax()))}"

    readings = dates.readings(texts)
    wrong = {order: _misfits(texts, days) for order, days in readings.items()}
    fitting = [order for order in readings if not wrong[order].any()]
    if not fitting:
        advice = table.leave_out(name)
        for_features = f", or {advice}"
        raise table.error(
            name,
            f"holds dates, but {first(min(wrong.values(), key=np.sum))} is none, or has another format; write them as "
            f"2024-12-31{for_features}",
            advice,
            for_features,
        )
    if day_first in fitting:
        fitting = [day_first]
    days = readings[fitting[0]]
    if (differs := ~np.isnan(days) & (days != readings[fitting[-1]])).any():
        choices = "data.day_first=true or false" if table.files else "day_first=True or False"
        raise table.error(
            name,
            f"has {first(differs)}, whose day may be first or second; set {choices} for training, or write the dates "
            "as 2024-12-31",
        )
    return days, fitting[0] if len(fitting) == 1 else None
