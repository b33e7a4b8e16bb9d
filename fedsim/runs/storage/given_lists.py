"""Tells the rows that a run has appended to a list of its program from those of other runs.

At a resume, the list may be new, or have more rows of other runs than before, or, in a notebook, still have the run's
own rows. Equal rows may be of any run, so the process notes which run has appended which.
"""

from __future__ import annotations

from collections.abc import Iterable, MutableSequence, Sequence
from typing import Any

_APPENDED: dict[int, dict[int, tuple[int, str]]] = {}
"""By the ``id()`` of a list and by position: the ``id()`` of the row, and its run. References would keep the rows."""


def runs_of_rows(items: Sequence[Any]) -> dict[int, str]:
    """Return by position the run of this process that has appended a row."""
    noted = _APPENDED.pop(id(items), {})  # they may be of an earlier list at the same address
    if noted := {at: each for at, each in noted.items() if at < len(items) and id(items[at]) == each[0]}:
        _APPENDED[id(items)] = noted
    return {at: run for at, (_, run) in noted.items()}


def note_rows(items: Sequence[Any], runs: Iterable[tuple[int, str]]) -> None:
    """Note for some positions the run that has appended the row."""
    for at, run in runs:
        _APPENDED.setdefault(id(items), {})[at] = id(items[at]), run


def begin(run: str) -> None:
    """Note that a run starts anew. The rows of an earlier run in the same folder are not its own."""
    for noted in _APPENDED.values():
        noted.update({at: (row, "") for at, (row, owner) in noted.items() if owner == run})


def has_rows(items: Sequence[Any], rows: dict[int, Any]) -> bool:
    """Return whether a list has equal rows at the same positions, as after the program has read it from a file."""
    return all(at < len(items) and repr(items[at]) == repr(row) for at, row in rows.items())


def restore_rows(items: MutableSequence[Any], rows: dict[int, Any], run: str) -> list[int]:
    """Let ``rows``, by their former positions, be the only rows of a run in a list, and return their positions."""
    runs = runs_of_rows(items)
    if run not in runs.values() and not rows.keys() & runs.keys() and has_rows(items, rows):
        runs |= dict.fromkeys(rows, run)
    missing, merged = list(rows.values())[::-1], []
    for at, each in enumerate(items):
        if runs.get(at) != run:
            merged.append((each, runs.get(at)))
        elif missing:  # later ones were appended after the checkpoint
            merged.append((missing.pop(), run))
    merged += [(each, run) for each in reversed(missing)]
    items.clear()
    items.extend(each for each, _ in merged)
    _APPENDED.pop(id(items), None)
    note_rows(items, [(at, owner) for at, (_, owner) in enumerate(merged) if owner is not None])
    return [at for at, (_, owner) in enumerate(merged) if owner == run]
