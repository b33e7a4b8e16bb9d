"""Finds the header among the first rows of a file, and names the columns below it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, islice, zip_longest
from typing import Any, NamedTuple

import pyarrow as pa

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.limits import check_fits
from fedsim.data.summary import shown
from fedsim.data.tables.settings import FileFormat

Row = Sequence[str]

HEAD = 200
"""Number of rows in which the header and the separator are looked for."""

CELLS_AT_ONCE = 200_000

NUMBER = re.compile(r"\s*[-+]?[.,]?\d[\d.,]*([eE][-+]?\d+)?\s*")


class Cells(NamedTuple):
    """The cells of a file, as texts."""

    above: list[Row]
    """The rows above the header."""
    header: Row | None
    columns: list[Any]
    """Arrays of pyarrow with the cells below the header; null where a row ends early."""
    notes: list[str]
    separator: str = ""
    are_records: bool = False
    """True for JSON, which has no notes below the table, and whose texts do not show the decimal mark of numbers."""
    guessed_charset: str | None = None


def extent(row: Row) -> int:
    """Return the number of cells in a row, without empty ones at its end."""
    return next((at for at in range(len(row), 0, -1) if row[at - 1].strip()), 0)


def names_in(row: Row, wanted: Collection[str]) -> bool:
    """Return whether a row has one of the plain names ``wanted``."""
    return any(len(each) < 200 and plain_name(each) in wanted for each in row)


def first_data_row(rows: Sequence[Row], form: FileFormat, wanted: Collection[str]) -> int:
    """Return the position of the row after the header, or for a file without a header that of the first row.

    Args:
        rows: the first rows of the file.
        form: the settings.
        wanted: plain names of columns that the header probably has.
    """
    if form.header is not True:
        return int(form.header)
    filled = {at: count for at, row in enumerate(rows) if (count := sum(bool(each.strip()) for each in row))}
    if not filled:
        return len(rows)
    width = max(Counter(extent(rows[at]) for at in filled).items(), key=lambda each: each[::-1])[0]
    # A header lacks at most the name of the row numbers. A title has one cell, or much fewer than the rows below it.
    wide = [at for at in filled if extent(rows[at]) >= width - 1 and filled[at] > width / 2]
    named = [at for at in list(filled)[:50] if filled[at] >= min(2, width - 1) and names_in(rows[at], wanted)]
    first = min([*wide[:1], *named[:1]], default=min(filled))
    below = next((at for at in filled if at >= first and not rows[at][0].startswith("#")), first)
    if below in named and _is_header_below_comments(rows, first, below, wanted):
        return below + 1
    if first in named and extent(rows[first]) >= width:
        return first + 1
    return _header_below_title(rows, first, named, wanted) + 1


def _is_header_below_comments(rows: Sequence[Row], first: int, below: int, wanted: Collection[str]) -> bool:
    """Return whether the header is the row ``below`` those that begin with ``#``, and not the ``first`` of these."""
    # Such rows may describe the columns, as in cBioPortal's files, and use some of their names.
    if below == first or _has_numbers(rows[below]):
        return False
    above, names = ({plain_name(each) for each in rows[at]} & set(wanted) for at in (first, below))
    return bool(above) and (above < names or (above == names and below > first + 1))


def _header_below_title(rows: Sequence[Row], first: int, named: list[int], wanted: Collection[str]) -> int:
    """Return one of the rows ``named``, which have wanted names, if ``first`` is a title; otherwise ``first``."""
    # A title with commas may be as wide as the header, which then is the row with the wanted names and no numbers.
    later = [at for at in named if first < at <= first + 10 and not _has_numbers(rows[at]) and len(set(rows[at])) > 1]
    clear = set(wanted) - {"y"}  # y may be yes
    later = [at for at in later if names_in(rows[at], clear) or _is_above_numbers(rows, at)]
    if later and (first not in named or extent(rows[later[0]]) > extent(rows[first])):
        return later[0]
    return first


def _has_numbers(row: Row) -> bool:
    return any(map(NUMBER.fullmatch, row))


def _is_above_numbers(rows: Sequence[Row], at: int) -> bool:
    return all(_has_numbers(each) for each in rows[at + 1 :] if extent(each)) and not any(
        map(_has_numbers, rows[:at][-1:])
    )


def cells_of_rows(where: str, rows: Iterable[Row], head: Sequence[Row], start: int, has_header: bool) -> list[Any]:
    """Return the columns of rows of any lengths, which follow the first ``start`` rows of ``head``."""
    named = head[start - 1 : start] if has_header else head[start:]
    # One more, because R writes no name for row numbers. Columns without a name may have cells, too.
    width = max((min(len(each), extent(each) + 100) for each in named), default=0) + has_header
    chunks: list[list[Any]] = [[] for _ in range(width)]
    rest, count, size = iter(rows), 0, 0
    while batch := list(islice(rest, max(1, CELLS_AT_ONCE // max(1, width)))):
        for at, row in enumerate(batch):
            if len(row) > width:
                if extent(row) > width:
                    raise too_long(where, start + count + at + 1, extent(row), max(map(extent, named), default=0))
                batch[at] = row[:width]
        count += len(batch)
        size += sum(map(len, chain.from_iterable(batch))) + 4 * len(batch) * width  # a workbook stores a text once
        check_fits(where, f"{count:,} rows of {width:,} columns", 2 * size)
        columns = list(zip_longest(*batch))
        for chunk, cells in zip_longest(chunks, columns):
            chunk.append(pa.nulls(len(batch), pa.string()) if cells is None else pa.array(cells, pa.string()))
    return [pa.chunked_array(each, pa.string()) for each in chunks]


def too_long(where: str, row: int, cells: int, names: int) -> ConfigError:
    """Return the error for a row with more cells than the header has."""
    return ConfigError(
        f"{where}: row {row} has {cells} cells, but there are {names} columns; put cells that contain the separator "
        "in quotes, or give the row of the header by data.header"
    )


def unique_names(header: Row) -> tuple[list[str], list[str]]:
    """Return names for the columns as pandas makes them, and the names that occur several times in the header."""
    given = [each.strip() or f"Unnamed: {at}" for at, each in enumerate(header)]
    names, taken, seen = [], set(given), Counter[str]()
    for name in given:
        new = name
        while seen[name] and new in taken:
            new = f"{name}.{seen[name]}"
            seen[name] += new in taken
        seen[name] += 1
        taken.add(new)
        names.append(new)
    return names, [shown(name) for name, count in seen.items() if count > 1]
