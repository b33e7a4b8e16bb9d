"""Splits a CSV file into cells."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.csv

from fedsim.core.errors import ConfigError
from fedsim.data.tables.reading.charsets import read_utf8
from fedsim.data.tables.reading.layout import HEAD, NUMBER, Cells, Row, cells_of_rows, extent, first_data_row, names_in
from fedsim.data.tables.reading.stray_quotes import joined_row
from fedsim.data.tables.settings import SEPARATORS, FileFormat

END = "\ufffe"
"""A line after the last one. It becomes part of a cell if a quotation mark is not closed."""


def read_delimited(where: str, path: Path, form: FileFormat, wanted: Collection[str]) -> Cells:
    """Read the cells of a text file. ``wanted`` are plain names of columns that the header probably has."""
    content, charset = read_utf8(where, path, form.charset or form.guessed_charset)
    csv.field_size_limit(max(csv.field_size_limit(), 2**31 - 1))  # by default, long texts are rejected
    lines = _first_lines(content, HEAD + int(form.header))
    declared = re.fullmatch(r'"?sep=(.)"?[,;\s]*', lines[0]) if lines else None  # by spreadsheets
    if declared:
        lines[0] = " " * (len(lines[0].encode()) - 1) + "\n"
    separator = SEPARATORS.get(form.separator or "", form.separator) or (declared and declared[1])
    separator = separator or max(SEPARATORS.values(), key=lambda each: _plausibility(lines, each, form, wanted))
    head = list(_reader(lines, separator))
    start = first_data_row(head, form, wanted)
    if start > len(head):
        raise ConfigError(f"{where}: has no row {start}, which data.header names")
    reader = _reader(lines, separator)
    above = list(islice(reader, start))
    offset = sum(len(each.encode()) for each in lines[: reader.line_num])
    columns = _regular_columns(content, offset, separator, head[start:])
    if columns is None:
        columns = cells_of_rows(where, _rows(where, content, offset, separator, start), head, start, start > 0)
    if content.count(b'"', offset):
        _check_quotes(where, columns, separator, lines[max(reader.line_num - 1, 0)], head, start)
    notes, guess = [], None
    if form.charset is None and "utf" not in charset:
        guess = charset
        notes.append(f"read as {charset}; if letters look wrong, set data.charset")
    elif charset != "utf-8":
        notes.append(f"read as {charset}")
    return Cells(above[:-1], above[-1] if above else None, columns, notes, separator, guessed_charset=guess)


def _check_quotes(where: str, columns: list[Any], separator: str, line: str, head: list[Row], start: int) -> None:
    """Reject a cell that has swallowed rows. ``line`` is the header, or without one the first line."""
    width = Counter(len(each) for each in head[max(start - 1, 0) :] if each).most_common(1)[0][0]
    is_spaced = line.count(f"{separator} ") >= width - 1
    if width > 1 and (at := joined_row(columns, separator, width, is_spaced)) is not None:
        raise ConfigError(
            f"{where}: row {start + at + 1} opens a quotation mark that encloses the next rows; remove it, or save "
            "the table as xlsx or parquet"
        )


def _lines(content: bytes, offset: int = 0) -> Iterator[str]:
    stream = io.BytesIO(content)
    stream.seek(offset)
    return io.TextIOWrapper(stream, "utf-8", newline="")


def _first_lines(content: bytes, count: int) -> list[str]:
    """Return up to ``count`` lines; fewer if they are long."""
    lines, size = [], 0
    for line in islice(_lines(content), count):
        lines.append(line)
        size += len(line)
        if size > 2**18 and len(lines) > count - HEAD + 20:
            break
    return lines


def _reader(lines: Any, separator: str) -> Any:
    return csv.reader(lines, delimiter=separator, skipinitialspace=True)


def _plausibility(lines: list[str], separator: str, form: FileFormat, wanted: Collection[str]) -> tuple[Any, ...]:
    """Return a key that is largest for the separator of a file."""
    rows = list(_reader(lines, separator))
    start = first_data_row(rows, form, wanted)
    header, body = rows[start - 1 : start] if start else [], [each for each in rows[start:] if extent(each)]
    is_named = any(names_in(each, wanted) for each in header)
    width, count = Counter(map(len, body or header or [[]])).most_common(1)[0]
    is_split = width > 1 and all(len(each) > 1 or is_named for each in header)
    if separator == " ":  # sentences have spaces, too
        if not (is_named or _has_mostly_numbers(body)):
            return (False,)
        is_split = is_split and not _has_other_separator(rows[start : start + 1])
    is_even = count >= 0.9 * len(body) and all(extent(each) <= width <= len(each) + 1 for each in header)
    if not is_split:
        return is_named, False, separator == ","
    # With decimal commas, "1,5;2,5" splits evenly at commas, too.
    return is_named, is_even, True, separator != " ", -start, separator != ",", width


def _has_mostly_numbers(rows: list[Row]) -> bool:
    cells = [each for row in rows for each in row if each]
    return 2 * sum(bool(NUMBER.fullmatch(each)) for each in cells) > len(cells)


def _has_other_separator(rows: list[Row]) -> bool:
    """Return whether the spaces at which rows were split only follow their separator, as in ``1, 2``."""
    return any(each.endswith((",", ";", "|")) for row in rows for each in row)


def _regular_columns(content: bytes, offset: int, separator: str, head: list[Row]) -> list[Any] | None:
    """Read rows of equal lengths by pyarrow, which makes no Python object for each cell; None for other files."""
    widths = {len(each) for each in head[:-1] or head if each}
    if separator == " " or not separator.isascii() or len(widths) != 1 or content.count(b'"', offset) % 2:
        return None
    if b' "' in content and re.search(rb'[\r\n%s] +"' % re.escape(separator.encode()), content):
        return None  # for pyarrow, quotation marks after a space are part of the text
    names = [str(each) for each in range(widths.pop())]
    try:
        table = pyarrow.csv.read_csv(
            pa.BufferReader(pa.py_buffer(content)[offset:]),
            pyarrow.csv.ReadOptions(column_names=names, use_threads=False, block_size=2**23),
            pyarrow.csv.ParseOptions(delimiter=separator, newlines_in_values=True, ignore_empty_lines=False),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
        )
    except pa.ArrowInvalid:
        return None
    return list(table.columns)


def _rows(where: str, content: bytes, offset: int, separator: str, start: int) -> Iterator[Row]:
    for number, row in enumerate(_reader(chain(_lines(content, offset), [END]), separator), start + 1):
        if row and row[-1].endswith(END):
            if row != [END]:
                raise ConfigError(f"{where}: row {number} opens a quotation mark that is never closed")
            return
        yield row
