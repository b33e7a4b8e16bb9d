"""Finds columns that only number the rows, and rows that are no examples."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.summary import shown
from fedsim.data.tables.table import Table

UNNAMED = re.compile(r"|unnamed: \d+(\.\d+)?|\.\.\.\d+")
"""Plain names that pandas and R give to a column without a name."""

COUNTER = re.compile(
    r"#|id|idx|index|index level \d|level 0|n[or]\.?|s\.? ?no\.?|(row|line) ?(id|no\.?|num|number|names?)?"
)
"""Plain names of columns that number the rows."""

TOTAL = re.compile(
    r"((grand|sub) ?-?)?(totals?|totale|totaal|sum|summe|somme|gesamt(summe)?|average|mean|all)( \w+)?:?"
)

PLAIN_TOTAL = re.compile(r"((grand|sub) ?-?)?totals?:?")

ROW_NUMBERS = "row numbers"


def names_rows(table: Table, name: Any) -> str:
    """Return ``row numbers`` or ``row names`` if a column holds such, and otherwise the empty text."""
    is_unnamed = UNNAMED.fullmatch(plain_name(name))
    if name in table.lacking:
        return ROW_NUMBERS if is_unnamed else ""
    if not (is_unnamed or COUNTER.fullmatch(plain_name(name))) or table.holds_lists(name):
        return ""
    column = table.column(name)
    is_first = table.frame.columns[0] == name
    if not _is_whole(column):
        is_unique = column.dtype.kind == "O" and len(table.texts(name)[0]) == len(table) > 2
        return "row names" if is_unique and (is_first or not is_unnamed) else ""
    # Tables that were joined have the same numbers several times, and rows may have been shuffled after that.
    rises = len(column) > 2 and (np.diff(column.to_numpy(np.float64)) == 1).mean() > 0.9
    if is_unnamed:
        return ROW_NUMBERS if rises or (is_first and column.nunique() > len(column) / 10) or column.is_unique else ""
    return ROW_NUMBERS if (rises and column.nunique() > 10) or (column.is_unique and len(column) > 2) else ""


def warn_of_counter(table: Table, name: Any) -> None:
    """Warn of a feature without a name, or that may number the rows."""
    column, plain = table.column(name), plain_name(name)
    if UNNAMED.fullmatch(plain):
        table.warn(f"column {shown(name)} has no name, and is a feature; name it, or {table.leave_out(name)}")
    elif _is_whole(column) and len(column) >= 20:
        is_id = re.search(r"(?i:[\s_.](id|no|nr|number))$|[a-z]I[dD]$", str(name)) and column.is_unique
        counts_up = column.iloc[0] in (0, 1) and (np.diff(column.to_numpy(np.float64)) == 1).all()
        if is_id or (counts_up and table.frame.columns[0] == name):
            table.warn(f"column {shown(name)} is a feature, but seems to number the rows; {table.leave_out(name)}")


def _is_whole(column: pd.Series[Any]) -> bool:
    if column.dtype.kind not in "fiu" or column.hasnans:
        return False
    values = column.to_numpy()
    return column.dtype.kind != "f" or all(np.array_equal(each, np.floor(each)) for each in (values[:100], values))


def check_rows(table: Table) -> None:
    """Reject a header among the rows, and a row of totals. Warn of a row that may be one."""
    names = [each for each in table.frame.columns.drop_duplicates(keep=False) if each not in table.lacking]
    worded = [each for each in names if _has_texts(table.frame[each])]
    _check_repeated_header(table, names, worded)
    _check_totals(table, names, worded)


def check_total_of_devices(table: Table) -> None:
    """Reject a device that is named ``Total``, or that has a similar name and the sum of the others in a column.

    Among examples, such a word may be a category. Among devices, ``average`` may stand beside ``slow`` and ``fast``.
    """
    columns = table.frame.columns.drop_duplicates(keep=False)
    name = table.find("device") or next((each for each in columns if _has_texts(table.frame[each])), None)
    if name is None:
        return
    numbers = table.frame.select_dtypes("number").to_numpy(np.float64, na_value=np.nan)
    for row in np.flatnonzero(_rows_with(table, name, TOTAL)).tolist():
        word, others = shown(table.frame[name].iloc[row]), np.delete(numbers, row, axis=0)
        is_sum = np.isclose(np.nansum(others, axis=0), numbers[row], rtol=1e-4, atol=0)
        if PLAIN_TOTAL.fullmatch(plain_name(word)) or (is_sum & ((others > 0).sum(axis=0) > 1)).any():
            raise ConfigError(f"{table.where}: {table.place(row)} holds totals ('{word}'), and is no device; delete it")


def _check_repeated_header(table: Table, names: list[Any], worded: list[Any]) -> None:
    """Reject a row with the ``names`` of the columns. All columns then have texts, and so are ``worded``."""
    titled = [each for each in names if not UNNAMED.fullmatch(plain_name(each))]
    if len(titled) > 1 and set(titled) <= set(worded):
        is_header = np.ones(len(table), dtype=bool)
        for name in titled[:5]:
            is_header &= _rows_with(table, name, re.compile(re.escape(plain_name(name))))
        if is_header.any():
            raise ConfigError(f"{table.where}: {table.place(is_header)} repeats the header; delete it")


def _check_totals(table: Table, names: list[Any], worded: list[Any]) -> None:
    """Look for totals in the last row of each file, and in rows with a word such as ``Total``."""
    numeric = [each for each in names if table.frame[each].dtype.kind in "fiu"][:30]
    ends = [len(table) - 1] if table.file_of_row is None else np.flatnonzero(np.diff(table.file_of_row, append=-1))
    words = _words_for_totals(table, worded[:3])
    for row in sorted({*map(int, ends), *words})[-100:]:
        sums = _sums(table, numeric, row)
        if row in words and (sums or _has_own_gap(table, worded, row)):
            word = shown(table.frame[words[row]].iloc[row])
            raise ConfigError(
                f"{table.where}: {table.place(row)} holds totals ('{word}'), and is no example; delete it"
            )
        if sums > len(numeric) / 2 or (row in words and row in ends):
            table.warn(f"{table.place(row)} seems to hold totals, and is used as an example; if so, delete it")


def _words_for_totals(table: Table, names: list[Any]) -> dict[int, Any]:
    """Return the columns in which one row has a word such as ``Total``, by this row. Warn of several such rows."""
    words = {}
    for name in names:
        rows = np.flatnonzero(_rows_with(table, name, TOTAL))
        if len(rows) == 1:
            words[int(rows[0])] = name
        elif len(rows) and "total" in (word := shown(table.frame[name].iloc[rows[0]])).lower():
            table.warn(f"{len(rows):,} rows with '{word}' are used as examples, first {table.place(int(rows[0]))}")
    return words


def _has_texts(column: pd.Series[Any]) -> bool:
    if column.dtype.kind != "O":
        return False
    return column.dtype != object or pd.api.types.infer_dtype(column, skipna=True) == "string"


def _rows_with(table: Table, name: Any, pattern: re.Pattern[str]) -> NDArray[np.bool_]:
    if table.holds_lists(name):
        return np.zeros(len(table), dtype=bool)
    texts, codes = table.texts(name)
    found = np.array([len(each) < 99 and bool(pattern.fullmatch(each.replace("_", " ").casefold())) for each in texts])
    return np.asarray(found[codes], dtype=bool)


def _sums(table: Table, names: list[Any], row: int) -> int:
    """Return in how many columns a row has the sum of the rows above it in its file."""
    start = 0 if table.file_of_row is None else int(np.searchsorted(table.file_of_row, table.file_of_row[row]))
    if row - start < 4:
        return 0
    count = 0
    for name in names:
        values = table.frame[name].iloc[start : row + 1].to_numpy(np.float64, na_value=np.nan)
        if np.count_nonzero(values[:-1]) >= 4 and np.isfinite(values[-1]) and not np.isinf(values).any():
            count += bool(values[-1] and np.isclose(np.nansum(values[:-1]), values[-1], rtol=1e-4, atol=0))
    return count


def _has_own_gap(table: Table, names: list[Any], row: int) -> bool:
    """Return whether a row is the only one without a text in some column."""
    columns = (table.texts(each) for each in names if not table.holds_lists(each))
    return any(not texts[codes[row]] and (codes == codes[row]).sum() == 1 for texts, codes in columns)
