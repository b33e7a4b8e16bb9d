"""Converts dates and times to days since 1970."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime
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
    rf"(\d\d?([-/])\d\d?\2\d\d|\d\d\.\d\d\.\d\d|\d\d?-{_MONTH}-\d\d)( \d\d?:\d\d.*)?|\d{{4}}-\d\d|\d\d?/\d{{4}}"
    rf"|{_MONTH}[ -]\d{{4}}|\d\d?:\d\d(:\d\d)?( [ap]m)?",
    re.I,
)
"""Texts that are dates or times if a format fits all of them, and otherwise codes, such as the season 2019-20."""

_DAYS = [
    *("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%m/%Y"),
    *(f"{day}{year}" for day in ("%d.%m.", "%d/%m/", "%m/%d/", "%d-%m-", "%m-%d-", "%d-%b-") for year in ("%Y", "%y")),
    *(each.format(month) for each in ("%d {} %Y", "{} %d, %Y", "{} %d %Y", "{} %Y", "{}-%Y") for month in ("%b", "%B")),
]
_TIMES = ["%H:%M", "%H:%M:%S", "%H:%M:%S.%f", "%I:%M %p", "%I:%M:%S %p"]
FORMATS = [*_DAYS, *(f"{day} {time}" for day in _DAYS for time in _TIMES), *_TIMES]


def days(moments: Any) -> NDArray[np.float64]:
    """Convert a column of dates to days since 1970 (in UTC if they have a zone), or durations to days."""
    series = pd.Series(moments)
    if series.dtype.kind == "M" and series.dt.tz is not None:
        series = series.dt.tz_convert(None)
    counts = series.to_numpy(f"{series.dtype.kind}8[us]").view(np.int64)
    return np.where(series.isna(), np.nan, counts / 86_400e6)


def looks_like_date(text: str) -> bool:
    """Return whether a text has the form of a date or time."""
    return bool(WHOLE_DATE.fullmatch(text) or SHORT_DATE.fullmatch(text))


def may_be_date(text: str) -> bool:
    """Return whether a text has the parts of a date, in any format or language."""
    pattern = rf"\b{_MONTH}\W+\d\d|\d\W+[^\W\d]+\W+(19|20)\d\d\b|\b\d+([-/.])\d\d?\3\d\d"
    return len(text) < 60 and bool(re.search(pattern, text, re.I))


def readings(texts: Sequence[str]) -> dict[str, NDArray[np.float64]]:
    """Return the days of the texts, NaN where they do not fit, by each format that fits the first of them."""
    first = next((each for each in texts if looks_like_date(each)), "")
    dates = pd.Series([each if looks_like_date(each) else None for each in texts], dtype=object)  # pandas reads "now"
    is_iso = re.match(r"\d{4}-\d\d", first)
    found = {}
    for each in ["ISO8601"] if is_iso else [each for each in FORMATS if _fits(first, each)]:
        moments = pd.to_datetime(dates, format=each, errors="coerce", utc=True)
        found[each] = days(moments - pd.Timestamp("1900", tz="UTC") if each in _TIMES else moments)
    return found


def is_day_first(form: str) -> bool | None:
    """Return whether a format has the day before the month; None if no other order is usual for it."""
    return True if form.startswith(("%d/%m", "%d-%m")) else False if form.startswith(("%m/%d", "%m-%d")) else None


def _fits(text: str, form: str) -> bool:
    try:
        datetime.strptime(text, form)
    except ValueError:
        return False
    return True
