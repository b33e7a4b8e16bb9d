"""``fedsim.load``: reads a run, or the runs of a sweep, of a study, or of any folder."""

from __future__ import annotations

import os
from pathlib import Path

from fedsim.core.errors import ConfigError, FedsimError
from fedsim.runs import Run, loading, print_warning
from fedsim.runs.grouping.group_list import GROUP_LIST, ListedRun, listed_groups
from fedsim.runs.grouping.study_record import STUDY_RECORD, StudyRecord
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
    return (path / loading.MARKER).exists() or loading.has_run(path, os.listdir(path))


def _runs_below(root: Path) -> list[Run]:
    of_studies: list[Run] = []
    paths: list[Path] = []
    for name, subfolders, files in os.walk(root):
        folder = Path(name)
        subfolders[:] = loading.searched(subfolders)
        if loading.has_run(folder, files):
            paths.append(folder)
            subfolders.clear()  # load_all searches them
        elif GROUP_LIST in files:
            of_studies += _final_runs(folder)
            subfolders.clear()
        elif all((folder / stage / "multirun.yaml").exists() for stage in ("tuning", "final")):
            print_warning(f"{folder}: is an unfinished study; its tuning runs are left out, see {folder / 'tuning'}")
            subfolders.remove("tuning")
        elif "index.parquet" in files and (missing := loading.without_results(folder)):
            names = ", ".join(f"{name} ({status})" for name, status in missing.items())
            print_warning(f"{folder}: has no files of {names}")
    return [*loading.load_all(paths, unfinished=True), *of_studies]


def _final_runs(study: Path) -> list[Run]:
    from fedsim.runs.grouping.cases import methods_by_label  # imports scipy, which a single run does not need

    runs: list[Run] = []
    methods = methods_by_label(study)
    for label, paths in (listed_groups(study) or {}).items():
        for path in paths:
            if not path.is_dir():
                print_warning(f"run left out: {path}: no such directory; run the study again to make it")
                continue
            for run in loading.load_all([path], unfinished=True):
                method, scenario = methods.get(label, (label, ""))
                stored = run.path, run.config, run.manifest, run.finished
                runs.append(ListedRun(*stored, study=study, label=label, method=method, scenario=scenario))
    return [*runs, *_failed_runs(study)]


def _failed_runs(study: Path) -> list[Run]:
    runs: list[Run] = []
    final = study / "final"
    if not (study / STUDY_RECORD).exists() and "failed" in loading.member_statuses(final).values():
        print_warning(f"{study}: has failed runs, which are left out; load {final} to see them")
    for name, label, method, scenario in StudyRecord.read(study).failed:
        try:
            run = loading.load(final / Path(name).name)
        except FedsimError:
            print_warning(f"{study}: has no files of {name} (failed)")
            continue
        stored = run.path, run.config, run.manifest, run.finished
        runs.append(
            ListedRun(*stored, study=study, label=label, method=method, scenario=scenario, failed=not run.finished)
        )
    return runs
