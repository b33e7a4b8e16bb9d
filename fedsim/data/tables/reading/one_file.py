"""Reads one table file of any format as a :class:`~fedsim.data.tables.table.Table`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError, error_text
from fedsim.data.limits import check_fits
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.numbers import FEW, SAMPLE, as_numbers, decimal_marks, has, shown_marks, without
from fedsim.data.tables.reading.delimited import read_delimited
from fedsim.data.tables.reading.folders import table_kind
from fedsim.data.tables.reading.layout import NUMBER, Cells, extent, too_long, unique_names
from fedsim.data.tables.reading.records import read_records
from fedsim.data.tables.reading.spreadsheets import read_sheet
from fedsim.data.tables.settings import DECIMALS, MISSING, FileFormat
from fedsim.data.tables.table import Table

TRUTHS = ["True", "TRUE", "true", "False", "FALSE", "false"]


def read_file(
    path: Path,
    form: FileFormat | None = None,
    verbatim: Iterable[Any] = (),
    texts: Iterable[Any] = (),
    where: str | None = None,
    one_of: Sequence[str] = (),
    expected: Iterable[Any] = (),
) -> Table:
    """Read a CSV, Excel, JSON or parquet file. Columns in which all cells are numbers become numbers.

    Args:
        path: the file.
        form: what the file may not show by itself; None detects everything.
        verbatim: columns that stay texts as they are written, such as ids. They also help to find the header.
        texts: columns that stay texts, in which ``NA`` is a missing value.
        where: what messages begin with; None for ``data.path=...``.
        one_of: names of which the first that is a column is ``verbatim``, too.
        expected: further columns that help to find the header.

    Raises:
        ConfigError: if the file cannot be read, or has no rows.
    """
    where, form, kind = where or f"data.path={path}", form or FileFormat(), table_kind(path)
    verbatim, texts = list(verbatim), list(texts)
    if not kind:
        raise ConfigError(f"{where}: must end in .csv, .tsv, .txt, .data, .xlsx, .jsonl, .json, .conll or .parquet")
    if kind == "conll":
        raise ConfigError(f"{where}: is a CoNLL file; name its columns of words and tags by data.text and data.tags")
    try:
        if kind == "parquet":
            table = Table(where, _read_parquet(where, path), [path.name])
        else:
            wanted = {plain_name(each) for each in (*verbatim, *one_of, *expected)}
            lists: dict[str, list[Any]] = {}
            if kind == "json":
                cells, keys, lists = read_records(where, path, form, wanted)
                form = replace(form, columns=keys)
            else:
                cells = (read_sheet if kind == "xlsx" else read_delimited)(where, path, form, wanted)
            verbatim += _first_column_among(one_of, where, form.columns or cells.header or ())
            table = Table(where, pd.DataFrame(), [path.name], notes=cells.notes, guessed_charset=cells.guessed_charset)
            _fill(table, cells, form, verbatim, texts)
            for name, values in lists.items():
                table.frame[name] = pd.Series([values[row - 1] for row in table.frame.index], table.frame.index, object)
    except ConfigError:
        raise
    except MemoryError:
        raise ConfigError(f"{where}: does not fit into memory; use a part of the data") from None
    except Exception as error:  # the libraries raise many types of errors
        raise ConfigError(f"{where}: cannot be read as a {kind} table ({error_text(error)})") from None
    pa.default_memory_pool().release_unused()
    if not len(table):
        raise ConfigError(f"{where}: has no rows")
    return table


def _first_column_among(names: Sequence[str], where: str, header: Sequence[str]) -> list[str]:
    """Return a list with the first of ``names`` that a header has, preferably in exactly this spelling; or none."""
    lookup = Table(where, pd.DataFrame(columns=unique_names(header)[0]))
    found = [each for each in names if each in lookup.frame] or [each for each in names if lookup.find(each)]
    return found[:1]


def _read_parquet(where: str, path: Path) -> pd.DataFrame:
    if path.is_file():
        about = pq.read_metadata(path)
        groups = [about.row_group(each) for each in range(about.num_row_groups)]
        values = sum(group.column(at).num_values for group in groups for at in range(group.num_columns))
        size = max(2 * values, 8 * about.num_rows, sum(each.total_byte_size for each in groups))
        check_fits(where, f"{values:,} values", size)
        # A long text that many rows repeat is stored once, and stays so.
        repeated = [each.name for each in pq.read_schema(path) if each.type in (pa.string(), pa.large_string())]
        frame = pd.read_parquet(path, read_dictionary=repeated)
        for name in set(repeated) & set(frame.columns):
            coded = frame[name].astype("category").cat
            texts = np.array([*coded.categories, None], dtype=object)[coded.codes]  # -1 is a missing text
            frame[name] = pd.Series(texts, frame.index, dtype=object)
    else:
        frame = pd.read_parquet(path)
    for name in frame.select_dtypes("category"):  # the same rows in a CSV file declare no categories either
        frame[name] = frame[name].cat.remove_unused_categories()
    return frame.set_axis(pd.RangeIndex(1, len(frame) + 1))


def _fill(table: Table, cells: Cells, form: FileFormat, verbatim: list[Any], texts: list[Any]) -> None:
    """Fill an empty table with the cells. Each column of ``cells`` is released when it has been converted."""
    columns = cells.columns
    numbers = _drop_empty_rows(columns, len(cells.above) + (cells.header is not None) + 1)
    if not len(numbers):
        return
    _note_titles(table, cells)
    named = _named_columns(table, cells, form, numbers)
    columns.clear()
    if not cells.are_records:
        _check_rows(table, named, cells.separator, numbers)
    lookup = Table(table.where, pd.DataFrame(columns=list(named)))
    as_written, as_texts = ({lookup.find(each) for each in names} for names in (verbatim, texts))
    _set_decimal(table, cells, form, {name: each for name, each in named.items() if name not in as_written | as_texts})
    converted = {}
    for name in list(named):
        column = named.pop(name)
        if name in as_written:
            converted[name] = _as_series(column.fill_null(""))
        else:
            converted[name] = _converted(column, table.decimal, name in as_texts)
    table.frame = pd.DataFrame(converted, copy=False).set_axis(pd.Index(numbers))


def _note_titles(table: Table, cells: Cells) -> None:
    if titles := [row for row in cells.above if extent(row)]:
        first = " ".join(each.strip() for each in titles[0][: extent(titles[0])])
        table.notes.append(f"left out: {counted(len(titles), 'row')} above the header ('{shown(first)}')")


def _drop_empty_rows(columns: list[Any], first: int) -> NDArray[np.int64]:
    """Strip the cells and remove empty rows, in place. Return the numbers of the other rows, from ``first``."""
    is_used = np.zeros(len(columns[0]) if columns else 0, dtype=bool)
    for at, column in enumerate(columns):
        columns[at] = pc.utf8_trim_whitespace(column)
        is_used |= _is_filled(columns[at])
    if not is_used.all():
        for at, column in enumerate(columns):
            columns[at] = column.filter(is_used)
    return np.flatnonzero(is_used) + first


def _is_filled(column: Any) -> NDArray[np.bool_]:
    return np.asarray(pc.not_equal(column, "").fill_null(False), dtype=bool)


def _named_columns(table: Table, cells: Cells, form: FileFormat, numbers: NDArray[np.int64]) -> dict[str, Any]:
    """Return the columns by name, without those that have neither a name nor a cell."""
    columns, header = cells.columns, list(cells.header or ())
    width = next(at for at in range(len(columns), 0, -1) if _is_filled(columns[at - 1]).any())
    if cells.header is None:
        header = [str(each + 1) for each in range(width)]
    elif width > len(header):
        is_long = _is_filled(columns[width - 1])
        has_row_names = columns[width - 1].null_count == 0 and len(pc.unique(columns[0])) == len(numbers)
        if width > len(header) + 1 or not has_row_names or 2 * is_long.sum() < len(numbers):
            raise too_long(table.where, int(numbers[is_long.argmax()]), width, len(header))
        header = ["", *header]  # as R writes them
    if form.columns is not None:
        if not width <= len(form.columns) <= max(len(columns), len(header)):
            raise ConfigError(f"{table.where}: has {width} columns, but data.columns names {len(form.columns)}")
        header = list(form.columns)
    elif cells.header is not None and _is_data(header):
        table.warn("the header has numbers only; if it is a row of data, set data.header=false")
    names, doubled = unique_names(header)
    if doubled and not all(map(NUMBER.fullmatch, doubled)):
        table.warn(f"the header has {listed(doubled)} more than once; the second is called {doubled[0]}.1")
    columns = [*columns, *[pa.chunked_array([pa.nulls(len(numbers), pa.string())])] * (len(names) - len(columns))]
    triples = zip(names, header, columns, strict=False)
    return {name: column for name, given, column in triples if given.strip() or _is_filled(column).any()}


def _is_data(header: list[str]) -> bool:
    is_numbered = header == [str(each) for each in range(len(header))]  # as pandas writes columns without names
    return not is_numbered and all(NUMBER.fullmatch(each) or each in "?" for each in header)


def _check_rows(table: Table, named: dict[str, Any], separator: str, numbers: NDArray[np.int64]) -> None:
    """Report a note below the table, and rows that end early."""
    columns = list(named.values())
    first, *others = (each[-1].as_py() or "" for each in columns)
    is_alone = len(others) > 1 and not any(others) and not NUMBER.fullmatch(first) and len(numbers) > 1
    if is_alone and pc.sum(pc.equal(columns[0], first)).as_py() == 1:
        raise ConfigError(f"{table.where}: row {numbers[-1]} is no example ('{shown(first)}'); delete it")
    if separator and columns[-1].null_count:
        short = numbers[np.asarray(columns[-1].is_null())]
        table.warn(f"{counted(len(short), 'row')} with too few cells, first row {short[0]}; the last cells are missing")


def _set_decimal(table: Table, cells: Cells, form: FileFormat, named: dict[str, Any]) -> None:
    """Set the decimal mark of a table: the given one, or the one in the columns that may have numbers."""
    marks = set() if cells.are_records else shown_marks(named.values())
    if form.decimal:
        table.decimal = DECIMALS[form.decimal]
    elif len(marks) == 1:
        table.decimal = next(iter(marks))
    elif not marks and cells.separator == ";":
        _assume_decimal(table, named)
    if table.decimal == ",":
        table.notes.append("numbers have decimal commas")


def _assume_decimal(table: Table, named: dict[str, Any]) -> None:
    """Choose the decimal mark of a file with semicolons in which all numbers are like ``1,234`` or ``1.234``."""
    unclear = {name: each for name, each in named.items() if decimal_marks(without(each[:SAMPLE], MISSING))}
    if any(has(each, ",") for each in unclear.values()):
        table.decimal = ","  # the reason for the semicolons
    elif names := [name for name, each in unclear.items() if has(each[:SAMPLE], r"\.")]:
        table.warn(f"the points in {listed(names)} are read as decimal points; for thousands set data.decimal=comma")


def _converted(column: Any, decimal: str | None, is_text: bool) -> Any:
    """Convert a column to numbers or truth values if all its cells are such, and otherwise to texts with gaps."""
    if not is_text and (numbers := as_numbers(column, decimal)) is not None and not _may_be_codes(column, numbers):
        return numbers
    column = without(column, MISSING)
    if _all_in(column, TRUTHS):
        column = pc.utf8_capitalize(column)
        if not (is_text or column.null_count):
            return np.array(pc.equal(column, "True"))
    return _as_series(column)


def _may_be_codes(column: Any, numbers: NDArray[Any]) -> bool:
    """Return whether a column has few numbers and mostly signs such as ``-``, which may all be categories."""
    if numbers.dtype.kind != "f" or not (gaps := int(np.isnan(numbers).sum())):
        return False
    signs = gaps - without(column, MISSING).null_count
    return bool(signs and signs >= len(numbers) - gaps and len(np.unique(numbers)) <= FEW + 1)


def _all_in(column: Any, texts: Collection[str]) -> bool:
    return bool(pc.all(pc.is_in(column.drop_null(), pa.array(texts))).as_py())


def _as_series(column: Any) -> pd.Series[Any]:
    """Convert texts to a series in which equal texts are one object."""
    coded = pc.dictionary_encode(column.cast(pa.large_string()).combine_chunks(), null_encoding="encode")
    return pd.Series(np.array(coded.dictionary.to_pylist(), dtype=object)[np.asarray(coded.indices)], dtype=object)
