"""Finds rows of a CSV file that have become part of one cell, because two stray quotation marks enclose them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow.compute as pc

LINE_BREAKS = r"[\r\n]+"

CERTAIN = 4
"""So many lines of one cell do not have the width of the table by chance."""


def joined_row(columns: Sequence[Any], separator: str, width: int, is_spaced: bool) -> int | None:
    """Return the position of the first row whose lines would be rows without its quotation marks; None if none.

    Args:
        columns: the cells, as arrays of pyarrow.
        separator: the mark between the cells.
        width: the number of cells in a row.
        is_spaced: whether the file has a space after its separators. Otherwise only prose has one.
    """
    joined, has_texts = [], False
    for at, lines in _rows_of_several_lines(columns, separator):
        are_rows = [_is_row(each, separator, width, is_spaced) for each in lines]
        if not are_rows[0] or 2 * sum(are_rows) <= len(lines):
            has_texts = True
        elif sum(are_rows) >= CERTAIN:
            return at
        else:
            joined.append(at)
    # If line breaks are usual in the table, or spaces separate its cells, a few lines may fit by chance.
    if not joined or has_texts or 2 * len(joined) > len(columns[0]) or separator == " ":
        return None
    return joined[0]


def _rows_of_several_lines(columns: Sequence[Any], separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the position and the lines of each such row. Cells of one line, which may have separators, become x."""
    are_broken = [np.asarray(pc.match_substring_regex(each, LINE_BREAKS).fill_null(False)) for each in columns]
    positions = np.flatnonzero(np.any(are_broken, axis=0))
    rows = zip(*(each.take(positions).to_pylist() for each in columns), strict=True)
    for at, row in zip(positions.tolist(), rows, strict=True):
        cells = [each if re.search(LINE_BREAKS, each) else "x" for each in row if each is not None]
        yield at, re.split(LINE_BREAKS, separator.join(cells))


def _is_row(line: str, separator: str, width: int, is_spaced: bool) -> bool:
    if separator == " ":
        return len(line.split()) == width
    marks = line.count(separator)
    if not is_spaced:
        marks -= line.count(f"{separator} ")
    return marks == width - 1
