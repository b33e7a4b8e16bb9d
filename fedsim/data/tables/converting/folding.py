"""Checks the settings ``test_share``, ``folds`` and ``fold`` of a table, and takes one fold of its rows for testing."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedsim.core.errors import ConfigError
from fedsim.data.splitting.folds import Tested, deal
from fedsim.data.splitting.holding_out import Indices
from fedsim.data.summary import counted, listed
from fedsim.data.tables.settings import ColumnRoles, as_list
from fedsim.data.tables.table import Table


def check_own_split(tables: Sequence[Table], roles: ColumnRoles) -> None:
    """Reject ``test_share`` and ``folds`` if test rows are given."""
    if len(tables) <= 1:
        return
    for key in ("test_share", "folds"):
        if (value := getattr(roles, key)) is not None:
            given = listed(tables[1].files) or "test"
            setting = f"data.{key}" if tables[0].files else key
            raise ConfigError(
                f"{setting}={value}: the test rows are given ({given}), and are never "
                "split again; leave out one of the two"
            )


def fold_rows(
    table: Table, roles: ColumnRoles, rows: Indices, groups: Indices | None, strata: Indices | None
) -> tuple[Indices, Indices]:
    """Divide some rows of a table into those of the other folds and those of the fold ``roles.fold``.

    ``groups`` and ``strata`` have a number for each row of the table.
    """
    assert roles.folds is not None
    setting = f"folds={roles.folds}"
    if table.files:
        setting = f"data.{setting}"
    noun = "row" if groups is None else "group"
    units, zeros = rows if groups is None else groups[rows], np.zeros(len(table), dtype=np.int64)
    if (count := len(np.unique(units))) < roles.folds:
        raise ConfigError(f"{setting}: there are only {counted(count, noun)}; take fewer folds")
    names, sites = ([""], zeros) if roles.client is None else table.texts(roles.client)
    sites = sites[rows].astype(np.int64)
    fold = deal(roles.folds, units, sites, (zeros if strata is None else strata)[rows])
    folds_of_site = np.bincount(np.unique(sites * roles.folds + fold) // roles.folds)
    if small := [names[each] for each in np.flatnonzero(folds_of_site == 1)]:
        remedy = table.setting("hold_out", [*as_list(roles.hold_out), *small])
        raise ConfigError(
            f"{setting}: all rows of {listed(small)} fall into one fold, which leaves none to train on; remove these "
            f"rows, or only test on them by {remedy}"
        )
    table.notes.append(f"the test rows are one of {roles.folds} folds of the {counted(count, noun)}")
    is_tested = fold == (roles.fold or 0)
    return rows[~is_tested], rows[is_tested]


def describe_tested(roles: ColumnRoles, groups: Sequence[Indices], rows: Sequence[Indices]) -> Tested:
    """Describe the test ``rows`` of each table, given the ``groups`` in the tables that have any; -1 is none."""
    fold = None if roles.folds is None else (roles.fold or 0, roles.folds)
    if not groups:
        return Tested(None, fold)
    ids = np.concatenate(
        [groups[at][own] if at < len(groups) else np.full(len(own), -1) for at, own in enumerate(rows)]
    )
    return Tested(np.where(ids < 0, -1 - np.arange(len(ids)), ids), fold)
