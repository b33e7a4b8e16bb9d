"""Finds out whether ``1`` and ``1.0`` in a column of categories are two spellings of one code."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from fedsim.data.summary import shown
from fedsim.data.tables.table import Table

WHOLE = re.compile(r"(-?\d+)([.,]00?)?")


def _endings(texts: Iterable[str]) -> set[str]:
    """Return what follows the digits of the whole numbers among some texts: ``.0`` or nothing, for example."""
    return {found[2] or "" for each in texts if (found := WHOLE.fullmatch(each))}


def _endings_by_file(table: Table, name: Any) -> list[set[str]]:
    texts, codes = table.texts(name)
    if not (endings := _endings(texts)) or len(endings) == 1:
        return [endings]
    return [_endings(texts[at] for at in np.unique(codes[rows])) for rows in table.rows_by_file()]


def _respelled(text: str, ending: str) -> str:
    return found[1] + ending if (found := WHOLE.fullmatch(text)) else text


def unify_codes(tables: Sequence[Table], name: Any) -> bool:
    """Remove the ``.0`` of codes if the files differ in it, and each keeps to one form. Return whether they did."""
    tables = [each for each in tables if each.find(name) is not None]
    endings = [each for table in tables for each in _endings_by_file(table, name)]
    if len(every := set().union(*endings)) < 2 or max(map(len, endings)) > 1:
        return False
    for table in tables:
        table.respell(name, [_respelled(each, "") for each in table.texts(name)[0]])
    forms = " and ".join(f"1{each}" for each in sorted(every))
    tables[0].notes.append(f"codes such as {forms} in {shown(name)} are one category, as each file keeps to one form")
    return True


def spelled_as(table: Table, name: Any, categories: Sequence[str]) -> list[str]:
    """Return ``table.texts`` with codes in the form of ``categories``, if these and each file keep to one form."""
    texts, wanted = table.texts(name)[0], _endings(categories)
    if len(wanted) != 1 or max(map(len, _endings_by_file(table, name))) > 1:
        return texts
    (ending,) = wanted
    return [_respelled(each, ending) for each in texts]
