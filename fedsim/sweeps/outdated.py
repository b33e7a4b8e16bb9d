"""Moves runs that were made with other files of the user out of the way of a sweep or a study."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

from fedsim.core.errors import FedsimError
from fedsim.runs import print_warning

OUTDATED = ".outdated"
"""The folder with the runs that were made again. Reports skip hidden folders unless they are named."""


def describe(outdated: Mapping[Path, Sequence[str]]) -> str:
    """Return a text about some runs, given the changed files of each."""
    files = sorted({name for names in outdated.values() for name in names})
    return f"{len(outdated)} run{'s' if len(outdated) > 1 else ''} used another version of {', '.join(files)}"


def set_aside(outdated: Mapping[Path, Sequence[str]], folder: Path, home: Path | None = None) -> None:
    """Move runs of the sweep in ``folder`` to a new folder within ``home``, by default that of the sweep, and say so.

    Raises:
        FedsimError: if they cannot be moved.
    """
    if not outdated:
        return
    places = ((home or folder) / OUTDATED / f"{folder.name}_{number}" for number in count(1))
    place = next(each for each in places if not each.exists())
    try:
        for path in outdated:
            (moved := place / path.relative_to(folder)).parent.mkdir(parents=True, exist_ok=True)
            path.rename(moved)
    except OSError as error:
        raise FedsimError(f"{place}: outdated runs cannot be moved here: {error.strerror or error}") from None
    print_warning(f"{folder.name}: {describe(outdated)}; moved to {place}, and repeated with the present files")
