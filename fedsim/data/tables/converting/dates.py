"""Converts dates and times to days since 1970. pandas parses them, once the order of day and month is chosen."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)(?:r?uary|ch|il|e|y|ust|t|t?ember|ober)?"
WHOLE_DATE = re.compile(
    rf"(\d{{4}}([-/.])\d\d?\2\d\d?|\d\d?([-/.])\d\d?\3\d{{4}}|\d\d?[ -]{_MONTH}[ -]\d{{4}}|{_MONTH} \d\d?,? \d{{4}})"
    r"([ T,]+\d\d?:\d\d.*)?",
    re.I,
)
"""Texts that can only be meant as dates."""

SHORT_DATE = re.compile(
    rf"(\d\d?([-/])\d\d?\2\d\d|\d\d\.\d\d\.\d\d|\d\d?-{_MONTH}-\d\d)( \d\d?:\d\d.*)?|\d{{4}}-\d\d"
    rf"|{_MONTH}[ -]\d{{4}}|\d\d?:\d\d(:\d\d)?( [ap]m)?",
    re.I,
)
"""Texts that are dates or times if all of them can be parsed, and otherwise codes, such as the season 2019-20."""

_MONTH_AND_YEAR = re.compile(
    rf"(?=.*\d{{4}}).*(?<![a-z]){_MONTH}(?![a-z]).*|\D*(\d{{4}}\W+\d\d?\W+\d\d?|\d\d?\W+\d\d?\W+\d{{4}})(\D.*)?"
    r"|\d{4}[-/](0?[1-9]|1[0-2])|(0?[1-9]|1[0-2])[-/]\d{4}|\d{8}[ T]\d.*",
    re.I,
)
"""Texts with a month and a year of four digits. pandas would also take others for dates, such as T1 and 5-9."""

_NO_DATE = "(a time alone)"
_QUARTER = re.compile(r"\d{4}-?Q[1-4]", re.I)
_CLOCK = re.compile(r"[T, ]*(?<![\d:+])(\d\d?:\d\d[\d:.]*( ?[AP]M)?( ?(Z|UTC|GMT|[+-]\d\d(:?\d\d)?))?)", re.I)
_DAY_AND_MONTH = re.compile(r"\D*(\d\d?)(\W+)(\d\d?)\W+(\d{4}|\d\d)\b(.*)")
_NAME_AND_SHORT_YEAR = re.compile(rf"(?=.*{_MONTH})(\D*\d\d?\D+)(\d\d)", re.I)


def days(moments: Any) -> NDArray[np.float64]:
    """Convert a column of dates to days since 1970 (in UTC if they have a zone), or durations to days."""
    series = pd.Series(moments)
    if series.dtype.kind == "M" and series.dt.tz is not None:
        series = series.dt.tz_convert(None)
    counts = series.to_numpy(f"{series.dtype.kind}8[us]").view(np.int64)
    return np.where(series.isna(), np.nan, counts / 86_400e6)


def looks_like_date(text: str) -> bool:
    """Return whether a text has the form of a date or time."""
    if WHOLE_DATE.fullmatch(text) or SHORT_DATE.fullmatch(text):
        return True
    # The titre 1/1000 and the tumour code 8140/3 have no likely year.
    return bool(_MONTH_AND_YEAR.fullmatch(text) and re.search(r"(18|19|20)\d\d", text))


def may_be_date(text: str) -> bool:
    """Return whether a text has the parts of a date, in any format or language."""
    pattern = rf"\b{_MONTH}\W+\d\d|\d\W+[^\W\d]+\W+(19|20)\d\d\b|\b\d+([-/.])\d\d?\3\d\d"
    return len(text) < 60 and bool(re.search(pattern, text, re.I))


def readings(texts: Sequence[str]) -> dict[bool | None, NDArray[np.float64]]:
    """Return the days of the texts, NaN for those that are no dates or have another form than the first date.

    The keys say whether the day is before the month. The only key is None if no other order is usual for the form.
    """
    # Few dates and few times of day make up many different texts, and pandas is slow in most formats.
    parts = [_date_and_clock(each) for each in texts]
    date_codes, dates = pd.factorize(np.array([date for date, _ in parts], dtype=object))
    clock_codes, clocks = pd.factorize(np.array([clock for _, clock in parts], dtype=object))
    since_midnight = _parsed([f"1970-01-01 {each}" for each in clocks]) - np.datetime64(0, "us")
    forms = [_form(each) for each in dates]
    first = next((form for form, date in zip(forms, dates, strict=True) if _unambiguous(date, True)), "")
    orders: list[bool | None] = [True, False] if first.startswith(("/", "-", " ")) else [None]
    found = {}
    for order in orders:
        pairs = zip(forms, dates, strict=True)
        midnights = _parsed([_unambiguous(date, order is not False) if form == first else "" for form, date in pairs])
        found[order] = days(midnights[date_codes] + since_midnight[clock_codes])
    return found


def _parsed(texts: list[str]) -> NDArray[np.datetime64]:
    return pd.to_datetime(texts, format="mixed", errors="coerce", utc=True).tz_convert(None).to_numpy("M8[us]")


def _date_and_clock(text: str) -> tuple[str, str]:
    """Split a text into its date and its time of day. The date of a time alone is ``_NO_DATE``."""
    if (clock := _CLOCK.search(text)) is None:
        return text, "00:00"
    date = text[: clock.start()] + text[clock.end() :]
    if len(date) == 8 and date.isdecimal():  # without a time, it would be a plain number
        date = f"{date[:4]}-{date[4:6]}-{date[6:]}"
    return date.strip() or _NO_DATE, clock[1]


def _form(date: str) -> str:
    """Return what the dates of one file must share; for a day and a month in numbers, it begins with their mark."""
    if numbers := _DAY_AND_MONTH.fullmatch(date):
        return numbers[2] + "y" * len(numbers[4])
    return "time" if date == _NO_DATE else "date"


def _unambiguous(date: str, is_day_first: bool) -> str:
    """Return a date in a spelling that leaves pandas no choice; empty if it has no month or no year."""
    if date == _NO_DATE:
        return "1970-01-01"
    if numbers := _DAY_AND_MONTH.fullmatch(date):
        day, _, month, year, rest = numbers.groups()
        if not is_day_first:
            day, month = month, day
        return f"{_long_year(year)}-{month}-{day}{rest}"
    if named := _NAME_AND_SHORT_YEAR.fullmatch(date):
        return named[2] + _long_year(named[3])
    return date if _MONTH_AND_YEAR.fullmatch(date) or _QUARTER.fullmatch(date) else ""


def _long_year(year: str) -> str:
    """Return a year with its century, as ``strptime`` chooses it. The choice of pandas depends on today's date."""
    if len(year) > 2:
        return year
    return f"20{year}" if year < "69" else f"19{year}"
