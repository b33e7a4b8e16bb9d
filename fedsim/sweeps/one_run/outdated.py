"""Moves runs of another program or of other data out of the way of a sweep or a study, and back."""

from __future__ import annotations

import contextlib
import glob
from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from pathlib import Path

from fedsim.core.errors import FedsimError
from fedsim.core.records.release_keys import UNREADABLE_CHECKPOINTS
from fedsim.data.summary import counted
from fedsim.runs import Run, is_complete, load, print_warning
from fedsim.runs.loading import MARKER
from fedsim.runs.storage.directory import in_use

OUTDATED = ".outdated"
"""The folder with the runs that were set aside. Reports skip hidden folders unless they are named."""


def readable_runs(paths: Iterable[Path]) -> dict[Path, Run]:
    """Return those runs that have begun and can be read, by folder. The launcher reports the others."""
    runs = {}
    for path in paths:
        with contextlib.suppress(FedsimError):
            if (path / MARKER).is_file() and isinstance((run := load(path)).manifest.get("choices"), Mapping):
                runs[path] = run
    return runs


def is_written(path: Path) -> bool:
    """Return whether a process is making the run in a folder, which must then stay where it is."""
    return not is_complete(path) and in_use(path)


def cannot_resume(run: Run) -> bool:
    """Return whether a run is stopped, and has a checkpoint that this release cannot read."""
    return not run.finished and bool(run.manifest.get(UNREADABLE_CHECKPOINTS))


def earlier_runs(home: Path, folder: str = "*", name: str = "*") -> list[Run]:
    """Return the runs that were set aside in ``home``, complete ones first. The other arguments are patterns."""
    runs = readable_runs(sorted((home / OUTDATED).glob(f"{folder}_*/{name}")))
    return sorted(runs.values(), key=lambda run: not run.finished)


def runs_once_at(path: Path) -> list[Run]:
    """Return the runs that a sweep has moved away from a path."""
    return earlier_runs(path.parent, name=glob.escape(path.name))


def set_aside(paths: Iterable[Path], home: Path) -> list[str]:
    """Move runs to a new folder within ``home``, one for each sweep, and return the names of these folders.

    Raises:
        FedsimError: if they cannot be moved.
    """
    places: dict[Path, Path] = {}
    for path in paths:
        if path.parent not in places:
            numbered = (home / OUTDATED / f"{path.absolute().parent.name}_{number}" for number in count(1))
            places[path.parent] = next(each for each in numbered if not each.exists())
        _move(path, places[path.parent] / path.name)
    return [each.name for each in places.values()]


def bring_back(earlier: Path, path: Path) -> None:
    """Move a run that was set aside to a free path; errors as for :func:`set_aside`."""
    _move(earlier, path)
    with contextlib.suppress(OSError):  # only empty folders can be removed
        earlier.parent.rmdir()
        earlier.parent.parent.rmdir()


def _move(source: Path, target: Path) -> None:
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        source.rename(target)
    except OSError as error:
        if source.exists():  # otherwise another job of the same command has moved it
            raise FedsimError(f"{source}: cannot be moved to {target}: {error.strerror or error}") from None


def describe(outdated: Mapping[Path, Sequence[str]]) -> str:
    """Return a text about some runs, given the names of what has changed for each."""
    files = sorted({name for names in outdated.values() for name in names})
    return f"{counted(len(outdated), 'run')} used another version of {', '.join(files)}"


def announce(
    home: Path, outdated: Mapping[Path, Sequence[str]], returned: int, repeated: int, undoing: str = ""
) -> None:
    """Print one line about the runs that were moved, how many may be made again, and the advice ``undoing``."""
    clauses = []
    if outdated:
        clauses.append(f"{describe(outdated)}; moved to {home / OUTDATED}")
    if returned:
        clauses.append(f"{counted(returned, 'run')} of the present files came back from {OUTDATED}")
    if repeated:
        clauses.append(f"up to {counted(repeated, 'run')} will be repeated with the present files")
        if undoing:
            clauses.append(undoing)
    if clauses:
        print_warning("; ".join(clauses))


class Redo:
    """The moves that ``--redo`` makes in a sweep, after all runs have been checked.

    Attributes:
        outdated: the changed files of the runs to set aside, by folder.
        returning: the earlier runs of the present files, by the folder that gets them.
    """

    def __init__(self) -> None:
        self.outdated: dict[Path, list[str]] = {}
        self.returning: dict[Path, Path] = {}

    def move_runs(self, folder: Path) -> None:
        """Make and announce the moves within the folder of the sweep."""
        set_aside(self.outdated, folder)
        for path, earlier in self.returning.items():
            bring_back(earlier, path)
        announce(folder, self.outdated, len(self.returning), len(self.outdated.keys() - self.returning.keys()))
        self.outdated.clear()
        self.returning.clear()
