"""``fedsim.load``: reads a run, or the runs of a sweep, of a study, or of any folder."""

from __future__ import annotations

import os
from pathlib import Path

from fedsim.core.errors import ConfigError
from fedsim.runs import Run, loading, print_warning
from fedsim.runs.grouping.stored_study import contents_of, runs_in
from fedsim.tables.run_list import RunList


def load(path: str | os.PathLike[str]) -> Run | RunList:
    """Read a run, finished or not, from its directory; or all runs below a folder, as a :class:`RunList`.

    Of a study, these are the final runs that its report shows, and those that have failed. Runs that cannot be read
    are named in a warning.

    Raises:
        FedsimError: if there is no run in ``path``, or the configuration or manifest of a single run cannot be read.
    """
    if not isinstance(path, str | os.PathLike):
        raise ConfigError(f"path: is a {type(path).__name__}, must be a folder; for runs, call fedsim.RunList(runs)")
    if not os.path.lexists(path):
        raise ConfigError(f"{os.fspath(path)}: no such directory")
    if not os.path.isdir(path) or _is_run(Path(path)):
        return loading.load(path)
    if runs := _runs_below(Path(path)):
        return RunList(runs)
    raise ConfigError(f"{os.fspath(path)}: no run found (a run has a config.yaml)")


def _is_run(path: Path) -> bool:
    is_marked = (path / loading.MARKER).exists() or (path / loading.GIVEN_UP).exists()
    return is_marked or loading.has_run(path, os.listdir(path))


def _runs_below(root: Path) -> list[Run]:
    found = contents_of(root, print_warning)
    for folder in found.sweeps:
        if missing := loading.without_results(folder):
            names = ", ".join(f"{name} ({status})" for name, status in missing.items())
            print_warning(f"{folder}: has no files of {names}")
    return runs_in([found], print_warning, unfinished=True, with_failed=True)
