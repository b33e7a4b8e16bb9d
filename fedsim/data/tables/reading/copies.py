"""Rejects training files that repeat the rows of others, because the copies could be drawn for the test set."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.summary import listed
from fedsim.data.tables.oddities import COUNTER, UNNAMED
from fedsim.data.tables.table import Table

BY_CHANCE = 1e-6
"""Rows are taken for copies if they would be equal with a smaller probability."""


def check_copies(where: str, tables: Sequence[Table]) -> None:
    """Reject two files with the same rows."""
    first: dict[int, Table] = {}
    outlines = [str((len(each.frame), each.frame.max(numeric_only=True).tolist())) for each in tables]
    counts = Counter(outlines)
    for table, outline in zip(tables, outlines, strict=True):
        if counts[outline] == 1:  # comparing the rows takes seconds
            continue
        rows = sorted(hash(pickle.dumps(row.tolist())) for row in table.frame.to_numpy())  # cells may be lists
        twin = first.setdefault(hash(tuple(rows)), table)
        if rows and twin is not table:
            raise ConfigError(f"{where}: {twin.files[0]} and {table.files[0]} have the same rows; remove the copy")


def check_pooled(tables: Sequence[Table], added: str) -> None:
    """Reject a training file that has all rows of other files, in any order, and maybe with further columns.

    Beside a test file, a client may have the rows of one other client, as in experiments with nested data.

    Args:
        tables: the joined files for training, and those for testing if there are any.
        added: a column that the files need not have, such as that of their names.
    """
    names = [each for each in tables[0].frame.columns if each != added and _is_compared(each, tables)]
    if not names:
        return
    files: dict[str, NDArray[np.uint64]] = {}
    for table in tables:
        hashes = _row_hashes(table, names)
        files |= {file: hashes[rows] for file, rows in zip(table.files, table.rows_by_file(), strict=True)}
    largest = max(tables[0].files, key=lambda each: len(files[each]))
    pooled: Counter[int] = Counter(files.pop(largest).tolist())
    rest, repeated = pooled.copy(), []
    for file, hashes in files.items():
        if int(hashes[0]) not in pooled:
            continue
        rows = Counter(hashes.tolist())
        if all(count <= rest[row] for row, count in rows.items()):
            rest.subtract(rows)
            repeated.append(file)
    if len(repeated) < len(tables):
        return
    is_their_union = len(repeated) > 1 and not rest.total()
    if is_their_union or _are_copies(pooled, sum(rest[row] < count for row, count in pooled.items())):
        raise ConfigError(
            f"{tables[0].where}: {largest} repeats all rows of {listed(repeated)}; move it out of the folder, or give "
            "it alone as data.path"
        )


def _are_copies(rows: Counter[int], found: int) -> bool:
    """Return whether it is no chance that ``found`` different rows of other files are all among ``rows``.

    Rows with few possible values are often equal. The share of the rows that occur once estimates how likely a further
    row is new (Good and Turing).
    """
    new = sum(count == 1 for count in rows.values()) / (rows.total() + 1)
    return new > 0.5 and (1 - new) ** found < BY_CHANCE


def _is_compared(name: Any, tables: Sequence[Table]) -> bool:
    """Return whether all files have a column, and it does not number the rows, which a pooled file may do anew."""
    if UNNAMED.fullmatch(plain_name(name)) or COUNTER.fullmatch(plain_name(name)):
        return False
    return all(each.find(name) is not None and each.find(name) not in each.lacking for each in tables)


def _row_hashes(table: Table, names: Sequence[Any]) -> NDArray[np.uint64]:
    """Return a number for each row, which is equal for rows with the same cells in some columns."""
    hashes = np.zeros(len(table), dtype=np.uint64)
    for name in names:
        hashes = hashes * np.uint64(1_000_003) + _cell_hashes(table.column(name))
    return hashes


def _cell_hashes(column: pd.Series[Any]) -> NDArray[np.uint64]:
    if column.dtype.kind in "fiub":
        with np.errstate(over="ignore"):  # a program that has copied a number may have changed its last digits
            return pd.util.hash_array(column.to_numpy(np.float64, na_value=np.nan).astype(np.float32))
    try:
        return pd.util.hash_array(column.to_numpy(object))
    except TypeError:  # cells are lists
        return np.array([hash(pickle.dumps(each)) for each in column]).astype(np.uint64)
