"""Handles features that some sites have not recorded: they are filled there, so that the other sites keep them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.summary import listed, shown
from fedsim.data.tables.converting.features import Feature, numbers_with_gaps
from fedsim.data.tables.oddities import COUNTER, UNNAMED
from fedsim.data.tables.settings import ColumnRoles, as_list
from fedsim.data.tables.table import Table


class LackingError(ConfigError):
    """A site lacks a feature, which ``data.fill`` would mend."""


def admit_lacking_columns(table: Table, labels: Sequence[Any], roles: ColumnRoles) -> None:
    """Let the features that some files lack be missing values there.

    Raises:
        LackingError: if there is such a feature, and ``roles`` has no ``fill``.
    """
    others = (labels, roles.client, roles.group, roles.time, roles.exclude)
    wanted = table.lacking if roles.features is None else {*map(table.find, as_list(roles.features))}
    taken = {table.find(name) for each in others for name in as_list(each)}
    for name, file in list(table.lacking.items()):
        numbers_rows = UNNAMED.fullmatch(plain_name(name)) or COUNTER.fullmatch(plain_name(name))
        if name in taken or name not in wanted or numbers_rows:
            continue
        if roles.fill is None:
            text = f"there is no column {shown(name)} in {file}; if it has another name there, rename it, or else"
            raise LackingError(f"{table.where}: {text} {_remedy(table)}")
        table.warn(f"column {shown(name)} is not in {file}, and is missing there; if it has another name, rename it")
        del table.lacking[name]


def check_recorded(table: Table, feature: Feature, roles: ColumnRoles) -> None:
    """Raise :class:`LackingError` if some sites have no value of a feature that needs one in each row."""
    if feature.kind not in ("number", "date") or feature.fill is not None:
        return
    if roles.client is not None and not table.holds_lists(roles.client):
        names, site = table.texts(roles.client)
    elif table.file_of_row is not None:
        names, site = list(table.files), table.file_of_row
    else:
        return
    if len(empty := np.setdiff1d(site, site[~np.isnan(numbers_with_gaps(table, feature, roles.markers))])):
        text = f"column {shown(feature.name)} has no value at {listed(names[each] for each in empty)}"
        raise LackingError(f"{table.where}: {text}; {_remedy(table)}")


def _remedy(table: Table) -> str:
    return f"fill it there, so that the other sites keep it, by {table.setting('fill', 'median')}"
