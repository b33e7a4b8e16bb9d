"""Reads the labels and the clients of a table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import LABEL_COLUMNS
from fedsim.data.findings import MisfitError
from fedsim.data.limits import check_fits
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.labels import ClientNames, number_clients
from fedsim.data.preprocessing.target_kinds import Cell, target_kind
from fedsim.data.preprocessing.targets import labels_and_classes
from fedsim.data.summary import UNLABELLED, counted, listed, shown
from fedsim.data.tables.converting.features import warn_of_spellings
from fedsim.data.tables.numbers import GAPS, is_number
from fedsim.data.tables.settings import ColumnRoles, as_list
from fedsim.data.tables.table import Table

MANY_CLASSES = 1000
"""Number of different numbers from which a label is probably a measurement."""

REGRESSION = "problem=regression learns numbers"


def label_columns(table: Table, label: Any) -> list[Any]:
    """Return the columns ``label``; for None the first of ``LABEL_COLUMNS``, preferably in exactly this spelling."""
    if label is not None:
        return [table.require(each) for each in as_list(label)]
    found = [each for each in LABEL_COLUMNS if each in table.frame.columns] or [*map(table.find, LABEL_COLUMNS)]
    if not (found := [each for each in found if each is not None]):
        line = f"{table.where}: give the column of the label, {table.choices()}"
        if table.files:
            line += " (data.label)"
        raise ConfigError(line)
    return [table.require(found[0])]


def keep_labelled_rows(table: Table, names: Sequence[Any], roles: ColumnRoles, targets: str) -> None:
    """Remove the rows that lack a label, if ``roles`` allows this; otherwise reject such rows."""
    is_gap = np.zeros(len(table), dtype=bool)
    for name, cell in zip(names, target_kind(targets).cells(len(names)), strict=True):
        is_gap |= _lacks_label(table, name, roles.markers, cell)
        if is_gap.any() and (not roles.skip_unlabelled or is_gap.all()):
            setting = "data.skip_unlabelled=true" if table.files else "skip_unlabelled=True"
            remedy = "fill them in" + ("" if is_gap.all() else f", or leave these rows out by {setting}")
            raise table.error(name, f"has {is_gap.sum()} missing labels, the first in {table.place(is_gap)}; {remedy}")
    if not is_gap.any():
        return
    rows = counted(int(is_gap.sum()), "row")
    table.notes.append(f"left out: {rows} {UNLABELLED} {table.place(is_gap)}")
    table.keep(~is_gap)


def _lacks_label(table: Table, name: Any, markers: Sequence[str], cell: Cell) -> NDArray[np.bool_]:
    column = table.column(name)
    if table.holds_lists(name) or (column.dtype.kind in "fiub" and cell is not Cell.NUMBER):
        return column.isna().to_numpy()
    if cell is Cell.NUMBER:
        return np.asarray(np.isnan(table.numbers(name, markers)))
    texts, codes = table.texts(name)
    numeric = is_number(pa.array(texts, pa.large_string()))
    is_gap = np.array([each in GAPS or each in markers for each in texts]) & ~numeric
    if not (numeric | is_gap).all() or numeric.sum() < 2:  # among words, NA may be North America
        is_gap &= np.array([not each or each in markers for each in texts])
    return np.asarray(is_gap[codes])


def plain_labels(table: Table, names: Sequence[Any], markers: Sequence[str]) -> Any:
    """Return labels that are numbers or lists: ``[rows]`` for one column, otherwise ``[rows, columns]``."""
    columns = []
    for name in names:
        texts = [] if table.holds_lists(name) or table.column(name).dtype.kind != "O" else table.texts(name)[0]
        if _are_truths(texts):
            columns.append(np.array([each.lower() == "true" for each in texts])[table.texts(name)[1]])
        else:
            columns.append(table.column(name) if table.holds_lists(name) else table.numbers(name, markers))
    return columns[0] if len(columns) == 1 else np.column_stack(columns)


def label_values(table: Table, names: Sequence[Any], roles: ColumnRoles, targets: str) -> Any:
    """As :func:`plain_labels`, with each column read as the kind of targets requires."""
    cells = zip(names, target_kind(targets).cells(len(names)), strict=True)
    columns = [plain_labels(table, [name], roles.markers if cell is Cell.NUMBER else ()) for name, cell in cells]
    return columns[0] if len(columns) == 1 else np.column_stack(columns)


def is_column_of_classes(table: Table, names: Sequence[Any], targets: str) -> bool:
    """Return whether the labels are one column with a class in each cell."""
    return Cell.CLASS in target_kind(targets).cells(len(names)) and not table.holds_lists(names[0])


def table_labels(
    tables: Sequence[Table],
    names: Sequence[Any],
    roles: ColumnRoles,
    targets: str,
    label_names: Any,
    given: Encoding | None,
) -> tuple[list[Tensor], int | None, tuple[Any, ...] | None]:
    """Return :func:`~fedsim.data.preprocessing.targets.labels_and_classes` of the training and the test table."""
    train, name = tables[0], names[0]
    where = f"{train.where}: column {listed(names)}"
    if not is_column_of_classes(train, names, targets):
        y = [label_values(each, names, roles, targets) for each in tables]
        label_names = names if label_names is None and len(names) > 1 else label_names
        if given is not None and targets == "classes" and len(names) > 1:
            label_names = None
        return labels_and_classes(where, targets, y[0], y[1] if y[1:] else None, label_names, given)
    if given is None and label_names is None:
        check_classes(train, name, roles, has_test=len(tables) > 1)
    spellings = _spellings(train, name, given.known_labels if given else label_names)
    distinct = [identifiers(each, name, spellings) for each in tables]
    try:
        labels, classes, found = labels_and_classes(
            where, targets, distinct[0], (*distinct, None)[1], label_names, given
        )
    except ConfigError as error:
        raise _error_of_classes(tables, name, len(distinct[0]), error) from None
    by_row = [y[torch.from_numpy(each.texts(name)[1]).long()] for y, each in zip(labels, tables, strict=True)]
    return by_row, classes, found


def _spellings(table: Table, name: Any, known: Any) -> dict[str, Any]:
    """Return the ``truths`` for :func:`identifiers`: as in the ``known`` labels, or else as first in the column."""
    if known is not None and not any(isinstance(each, str) for each in known):
        return {"false": 0, "true": 1}
    return {str(each).lower(): each for each in reversed([*(known or ()), *table.texts(name)[0]])}


def _error_of_classes(tables: Sequence[Table], name: Any, count: int, error: ConfigError) -> ConfigError:
    """Return the error for a column whose ``count`` different labels cannot be numbered as classes."""
    train = tables[0]
    if len(tables) > 1 and count > 100 and is_number(pa.array(train.texts(name)[0])).all():
        return train.error(name, f"has {count:,} numbers, and the test rows others; {REGRESSION}")
    return MisfitError.of("class", name, str(error))


def identifiers(table: Table, name: Any, truths: dict[str, Any]) -> NDArray[Any]:
    """Return the different cells of a column of labels or ids as they are written, in the order of ``table.texts``.

    Whole numbers that are written as ``1.0`` become numbers, and ``true`` and ``false`` their entry in ``truths``.
    """
    texts, kind = table.texts(name)[0], table.column(name).dtype.kind
    if _are_truths(texts):
        spellings = {"false": 0, "true": 1} if kind == "b" else truths
        return np.array([spellings.get(each.lower(), each) for each in texts])
    if all(re.fullmatch(r"[-+]?\d+([.,]\d*([eE][-+]?\d+)?)?", each) for each in texts):
        numbers = np.array([float(each.replace(",", ".")) for each in texts])
        is_float = any("." in each or "," in each for each in texts)
        is_exact = (numbers % 1 == 0).all() and np.abs(numbers).max() < 2 ** (53 if is_float else 63)
        if is_exact and (kind in "fiu" or is_float):
            return numbers.astype(np.int64) if is_float else np.array([int(each) for each in texts])
    longest = max(map(len, texts))
    check_fits(
        table.where, f"the texts in column {shown(name)}", 32 * longest * len(texts), "they are no classes or ids"
    )
    return np.array(texts)


def _are_truths(texts: Sequence[str]) -> bool:
    return 0 < len(texts) <= 6 and all(each.lower() in ("true", "false") for each in texts)


def check_classes(table: Table, name: Any, roles: ColumnRoles, has_test: bool) -> None:
    """Reject labels that are measurements or names, and warn of labels that are probably mistakes."""
    table.unify_spellings(name)
    texts, codes = table.texts(name)
    is_chosen = name in [table.find(each) for each in as_list(roles.categories)]
    counts, numeric = np.bincount(codes), is_number(pa.array(texts, pa.large_string()))
    if numeric.all() and not is_chosen:
        _check_whole(table, name)
    if counts.max() < 5 and not has_test and len(texts) > 20:
        hint = REGRESSION if numeric.all() else "is it the label?"
        raise table.error(
            name, f"has {len(texts):,} different labels in {len(table):,} rows, too few of each for a test set; {hint}"
        )
    if numeric.all() and len(texts) >= min(MANY_CLASSES, max(50, len(table) / 5)) and not is_chosen:
        table.warn(f"column {shown(name)} has {len(texts):,} different numbers, each of which is a class; {REGRESSION}")
    if not is_chosen:
        _warn_of_strays(table, name, counts, numeric)


def _check_whole(table: Table, name: Any) -> None:
    """Reject a column of many different numbers that are not all whole; warn if they are few."""
    texts = table.texts(name)[0]
    if fractions := [each for each in texts if re.search(r"[.,]\d*[1-9]\d*$|[eE]-", each)]:
        confirm = f"if they are classes, set {table.setting('categories', [name])}"
        text = f"has labels that are not whole, such as {fractions[0]}; {REGRESSION}; {confirm}"
        if len(texts) > min(20, len(table) / 5):
            raise table.error(name, text)
        table.warn(f"column {shown(name)} {text}")


def _warn_of_strays(table: Table, name: Any, counts: NDArray[np.int64], numeric: NDArray[np.bool_]) -> None:
    """Warn of labels that are gaps, rare, or words among numbers. The arrays have an entry for each different label."""
    texts, codes = table.texts(name)
    is_stray = np.array([each in GAPS for each in texts]) | ((counts <= 2) & (np.median(counts) >= 8))
    if numeric.sum() > 2 * (~numeric).sum():
        is_stray |= ~numeric
    if is_stray.any():
        strays = [f"'{shown(texts[at])}' ({counted(int(counts[at]), 'row')})" for at in np.flatnonzero(is_stray)]
        table.warn(
            f"column {shown(name)} has the stray labels {listed(strays)}, first in "
            f"{table.place(is_stray[codes])}; each is a class"
        )


def table_clients(table: Table, name: Any) -> tuple[Tensor, ClientNames | None]:
    """Return the result of :func:`~fedsim.data.preprocessing.labels.number_clients` for a column."""
    if table.holds_lists(name):
        return number_clients(f"{table.where}: column {shown(name)}", table.column(name))
    texts, codes = table.texts(name)
    if "" in texts:
        is_gap = codes == texts.index("")
        raise table.error(name, f"has {is_gap.sum()} missing clients, the first in {table.place(is_gap)}; fill them in")
    warn_of_spellings(table, name, texts, "clients")
    if gaps := [each for each in texts if each in GAPS]:
        table.warn(f"column {shown(name)} has '{gaps[0]}', which is taken as the name of a client")
    numbers, names = number_clients(
        f"{table.where}: column {shown(name)}", identifiers(table, name, {"false": 0, "true": 1})
    )
    return numbers[torch.from_numpy(codes).long()], names
