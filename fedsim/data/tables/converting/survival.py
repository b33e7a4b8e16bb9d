"""Converts the two columns of survival data to durations, and to events that are 0 or 1."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.findings import without_advice_for_features
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.converting import dates
from fedsim.data.tables.numbers import GAPS
from fedsim.data.tables.settings import ColumnRoles, as_list
from fedsim.data.tables.table import Table, as_text

EVENT_CODE = "event_code"
"""The key in ``Encoding.inputs`` that is 2 if events are coded 1 and 2. A node's file may have only 1s."""

_MEANINGS = {
    **dict.fromkeys(("true", "t", "yes", "y", "event", "dead", "death", "died", "deceased", "1:deceased"), "1"),
    **dict.fromkeys(("false", "f", "no", "n", "no event", "censored", "censor", "alive", "living", "0:living"), "0"),
}


def read_survival(
    tables: Sequence[Table], names: Sequence[Any], roles: ColumnRoles, given: Encoding | None
) -> dict[str, Any]:
    """Replace the columns ``names``, duration and event, by numbers with NaN for gaps in each table.

    Returns:
        Entries for ``Encoding.inputs``.

    Raises:
        ConfigError: if a cell is no duration, or if it is not clear which values are events.
    """
    train = tables[0]
    if len(set(names)) != 2 or len(names) != 2:
        settings = f"{train.setting('duration', 'COLUMN')} and {train.setting('event', 'COLUMN')}"
        raise ConfigError(f"{train.where}: survival needs two columns, not {listed(names)}; set {settings}")
    duration, event = names
    values = [_plain_cells(each, event, roles.markers) for each in tables]
    durations = [_durations(each, duration, roles.markers) for each in tables]
    if roles.event_value is None:
        events, code = _coded_events(tables, event, values, given)
    else:
        events, code = _named_events(train, event, values, roles.event_value, given is None), 1
    first = {as_text(each) for each in train.column(event)[events[0] == 1].unique()}
    train.notes.append(
        f"{counted(int((events[0] == 1).sum()), 'event')} ({shown(event)} is {listed(sorted(first)) or 'never one'}) "
        f"and {counted(int((events[0] == 0).sum()), 'censored row')}"
    )
    for table, *columns in zip(tables, durations, events, strict=True):
        for name, column in zip(names, columns, strict=True):
            table.assign(name, column)
    return {EVENT_CODE: code}


def _durations(table: Table, name: Any, markers: Sequence[str]) -> NDArray[np.float64]:
    column = table.column(name)
    remedy = "give the time from the start to the event or to the last contact, as a number"
    if column.dtype.kind == "M" or table.holds_lists(name):
        raise table.error(name, f"holds {'dates' if column.dtype.kind == 'M' else 'lists'}; {remedy}")
    try:
        values = dates.days(column) if column.dtype.kind == "m" else table.numbers(name, markers).astype(np.float64)
    except ConfigError as error:  # its advice is for features
        if any(map(dates.looks_like_date, table.texts(name)[0][:5])):
            raise table.error(name, f"holds dates; {remedy}") from None
        raise without_advice_for_features(error) from None
    if (is_wrong := (values < 0) | np.isinf(values)).any():
        value = as_text(values[is_wrong][0])
        raise table.error(
            name,
            f"has the duration {value} in {table.place(is_wrong)}, must be a number >= 0; correct it, or set "
            f"{table.setting('missing', [value])}",
        )
    if column.dtype.kind == "O" and table.files and table.decimal is None:
        _warn_of_thousands(table, name, values)
    return values


def _warn_of_thousands(table: Table, name: Any, values: NDArray[np.float64]) -> None:
    """Warn of ``1.280`` beside ``611``: with a decimal point, the longest durations would be the shortest."""
    texts, codes = table.texts(name)
    is_grouped = np.array([bool(re.fullmatch(r"[1-9]\d{0,2}\.\d{3}", each.strip())) for each in texts])[codes]
    others = values[~is_grouped & ~np.isnan(values)]
    if len(others) and not (others % 1).any() and (values[is_grouped] < others.max()).any():
        table.warn(f"the points in {shown(name)} are read as decimal points; for thousands set data.decimal=comma")


def _plain(value: Any) -> str:
    """Return the same text for the spellings of a value, such as ``1`` and ``1.0``, or ``Dead`` and ``dead``."""
    with suppress(ValueError):
        return as_text(float(str(value).replace(",", ".")))
    return plain_name(value)


def _plain_cells(table: Table, name: Any, markers: Sequence[str]) -> NDArray[Any]:
    """Return the :func:`_plain` text of each row; empty for a missing value."""
    texts, codes = table.texts(name)
    gaps = {*map(_plain, (*GAPS, *markers))}
    return np.take(np.array(["" if (text := _plain(each)) in gaps else text for each in texts], dtype=object), codes)


def _named_events(
    table: Table, name: Any, values: list[NDArray[Any]], wanted: Any, must_occur: bool
) -> list[NDArray[np.float64]]:
    found, chosen = set().union(*values) - {""}, set()
    for each in as_list(wanted):
        # YAML reads yes and no as truth values.
        aliases = ("true", "yes", "on") if each is True else ("false", "no", "off") if each is False else ()
        chosen |= (spellings := {_plain(each), *aliases})
        if must_occur and not spellings & found:
            setting = table.setting("event_value", shown(each))
            raise ConfigError(f"{setting}: is no value of column {shown(name)}, which has {listed(sorted(found))}")
    return [np.where(each == "", np.nan, np.isin(each, list(chosen))) for each in values]


def _coded_events(
    tables: Sequence[Table], name: Any, values: list[NDArray[Any]], given: Encoding | None
) -> tuple[list[NDArray[np.float64]], int]:
    """Return the events, and their code. Each file may have its own: 1 beside 0, or as in R 2 beside 1."""
    train, found = tables[0], sorted(set().union(*values) - {""})
    codes = [np.array([_MEANINGS.get(text, text) for text in each], dtype=object) for each in values]
    codings = _codings(tables, codes)
    is_mixed = "12" in codings and "01" in codings and codings <= {"0", "01", "12"}
    _check_coding(train, name, found, codings, is_mixed)
    is_saved_as_two = given is not None and given.inputs.get(EVENT_CODE) == 2
    code = 2 if "2" in found or (found == ["1"] and is_saved_as_two) else 1
    return [_events(table, each, code, is_mixed) for table, each in zip(tables, codes, strict=True)], code


def _codings(tables: Sequence[Table], codes: list[NDArray[Any]]) -> set[str]:
    """Return the codes that occur in each file, such as ``01`` or ``12``; ``other`` for a file with other values."""
    files = [set(each[rows]) for table, each in zip(tables, codes, strict=True) for rows in table.rows_by_file()]
    return {"".join(sorted(each)) if each <= {"", "0", "1", "2"} else "other" for each in files} - {""}


def _check_coding(table: Table, name: Any, found: list[str], codings: set[str], is_mixed: bool) -> None:
    """Reject values that do not say which rows are events, and warn of those that may be misread."""
    remedy = f"name those that are events by {table.setting('event_value', 'VALUE')}, and all others are censored"
    if "other" in codings or ("2" in found and not is_mixed and not codings <= {"1", "2", "12"}):
        if len(found) > 10:
            raise table.error(name, f"has {len(found):,} different values, but must say whether the event was seen")
        raise table.error(name, f"has the values {listed(found, 10)}; {remedy}")
    if is_mixed:
        table.warn(f"column {shown(name)} is 0 or 1 in some files and 1 or 2 in others; the larger one is the event")
    elif re.search("cens|cnsr", plain_name(name)) and "censored" not in found:
        table.warn(f"column {shown(name)} may say which rows are censored, but is read as the event; if so, {remedy}")


def _events(table: Table, codes: NDArray[Any], code: int, is_mixed: bool) -> NDArray[np.float64]:
    """Return 1 for the rows with ``code``, or if codings are mixed, with the largest of their file; NaN for gaps."""
    events = np.where(codes == "", np.nan, 0.0)
    for rows in table.rows_by_file():
        own = codes[rows]
        event = max(own) if is_mixed and set(own) - {"", "0"} else str(code)
        events[rows] += own == event
    return events
