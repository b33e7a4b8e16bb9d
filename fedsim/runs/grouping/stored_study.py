"""Finds studies and their runs. ``list``, ``report``, ``plot`` and ``load`` read folders through this module."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.disk.files import read_yaml
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.formats.studies import is_tuning_of_study, upgraded_case
from fedsim.runs.grouping.cases import checked_cases, methods_by_label
from fedsim.runs.grouping.group_list import (
    CASE_LIST,
    GROUP_LIST,
    ListedRun,
    StudyRun,
    listed_groups,
)
from fedsim.runs.grouping.study_plan import FINAL, PLAN_FILE, TUNING, StudyPlan, result_stamp
from fedsim.runs.grouping.study_record import STUDY_RECORD, StudyRecord
from fedsim.runs.loading import MARKER, Warn, has_run, load_all, load_runs, member_statuses, searched
from fedsim.runs.pause_marks import PAUSED, PRUNED
from fedsim.runs.results import Run, read_mapping
from fedsim.runs.status import DONE, FAILED, RUNNING, WAITING, statuses_of


class Notice(str):
    """The warning that a study is unfinished. A report does not print it, because it begins with the same words."""


class StoredStudy:
    """The folder of a study. The constructor raises a FedsimError if its lists are damaged.

    Attributes:
        plan: None if the folder has none.
        finished: whether it has written the report of its present plan.
        cases: the entries of its cases.
        groups: its final runs by label. A finished study does not list the failed ones.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.plan = StudyPlan.read(folder) if os.path.lexists(folder / PLAN_FILE) else None
        self.finished = (folder / GROUP_LIST).is_file() and (self.plan is None or self.plan.finished)
        self.cases: list[dict[str, Any]] = []
        self.groups: dict[str, list[Path]] = {}
        if self.finished:
            self.groups = listed_groups(folder) or {}
            if (folder / CASE_LIST).is_file():
                entries = checked_cases(read_mapping(folder / CASE_LIST).get("cases"), folder / CASE_LIST)
                self.cases = [upgraded_case(each) for each in entries]
        elif self.plan:
            self.cases = checked_cases(self.plan.cases, folder / PLAN_FILE)
            for each in self.plan.methods:
                self.groups.setdefault(each.label, []).extend(folder / name for name in each.final)

    @cached_property
    def record(self) -> StudyRecord:
        """The warnings and failures. Until a study is finished, its file has those of an earlier plan."""
        if self.finished:
            return StudyRecord.read(self.folder)
        return StudyRecord(self.plan.warnings, caveats=self.plan.caveats) if self.plan else StudyRecord()

    @cached_property
    def _statuses(self) -> dict[Path, str]:
        """Those of the final runs, read once so that the table and the number of missing runs agree."""
        paths = [path for each in self.groups.values() for path in each]
        if self.finished or self.plan is None:
            return {path: DONE if os.path.exists(path / "manifest.json") else WAITING for path in paths}
        names = [name for each in self.plan.methods for name in each.final]
        return {self.folder / name: each for name, each in plan_statuses(self.plan, self.folder, names).items()}

    @cached_property
    def notice(self) -> str:
        """A sentence with the number of missing final runs; empty for a finished study that has all."""
        if not (self.finished or self.plan):
            return "Unfinished study without a stored plan: an unknown number of final runs is missing."
        total = len(self._statuses)
        if self.plan:
            total += sum(each.unchosen for each in self.plan.undecided)
        missing = total - list(self._statuses.values()).count(DONE)
        if self.finished and not missing:
            return ""
        text = f"Unfinished study: {missing} of {total} final runs {'is' if missing == 1 else 'are'} missing"
        if any(each.get("claims") for each in self.cases):
            text += "; no claim is decided"
        if not missing:
            text += "; run it again to finish it"
        return f"{text}."

    def runs(self, warn: Warn, with_failed: bool = False) -> list[Run]:
        """Return the complete final runs. Those of an unfinished study without a plan have no labels."""
        if not (self.finished or self.plan):
            found = load_all([self.folder / FINAL], warn, True) if (self.folder / FINAL).is_dir() else []
            return [StudyRun(**self._fields(run)) for run in found if run.finished or with_failed]
        runs, methods = list[Run](), methods_by_label(self.cases)
        for label, paths in self.groups.items():
            for path in paths:
                if self._statuses[path] == DONE or (with_failed and self._statuses[path] == FAILED):
                    runs += self._listed(path, warn, label, *methods.get(label, (label, "")))
                elif self.finished and not os.path.isdir(path):
                    warn(f"run left out: {path}: no such directory; run the study again to make it")
        if with_failed:
            final = self.folder / FINAL
            if not (self.folder / STUDY_RECORD).exists() and FAILED in member_statuses(final).values():
                warn(f"{self.folder}: has failed runs, which are left out; load {final} to see them")
            for name, *labels in self.record.failed:
                runs += self._listed(final / Path(name).name, warn, *labels)
        return runs

    def _listed(self, path: Path, warn: Warn, label: str, method: str, scenario: str) -> list[Run]:
        if not any(os.path.exists(path / name) for name in ("config.yaml", "manifest.json")):
            warn(f"{self.folder}: has no files of {path.name} (failed)")
            return []
        tuned = self.plan.tuned if self.plan else ()
        listed: dict[str, Any] = {"label": label, "method": method, "scenario": scenario, "tuned": tuned}
        return [
            ListedRun(**self._fields(run), **listed, failed=not run.finished)
            for run in load_all([path], warn, unfinished=True)
        ]

    def _fields(self, run: Run) -> dict[str, Any]:
        own = {name: getattr(run, name) for name in ("path", "config", "manifest", "finished")}
        labels = self.cases[0].get("labels", {}) if self.cases else {}
        return own | {"study": self.folder, "notice": self.notice, "labels": labels}


def plan_statuses(plan: StudyPlan, folder: Path, names: Iterable[str] | None = None) -> dict[str, str]:
    """Return the status of each run of a plan, or of the named ones.

    A pruned run is done. A paused one is waiting once it is certain to go on.
    """
    paths = {name: folder / name for name in (plan.runs if names is None else names)}
    found, pruned = statuses_of(paths.values()), {run for each in plan.methods for run in each.pruned}
    statuses, prunable = {}, {run for each in plan.methods for run in each.prunable}
    for name, path in paths.items():
        statuses[name] = found[path]
        if name in plan.replaced and plan.replaced[name] == result_stamp(path):
            statuses[name] = WAITING
        elif name in pruned and found[path] not in (WAITING, RUNNING):
            statuses[name] = DONE
        elif found[path] in (PAUSED, PRUNED):
            statuses[name] = PAUSED if name in prunable else WAITING
    return statuses


class Contents(NamedTuple):
    """The studies in a folder, and the run directories and sweeps outside of these."""

    studies: list[StoredStudy]
    runs: list[Path]
    sweeps: list[Path]


def contents_of(root: Path, warn: Warn, within_studies: bool = False) -> Contents:
    """Search a folder and all below it; ``within_studies``, also the folders that a study has besides its stages.

    Raises:
        FedsimError: if the folder does not exist, or is a damaged study. One below it only gets a warning.
    """
    if not os.path.isdir(root):
        raise ConfigError(f"{root}: no such directory")
    found = Contents([], [], [])
    for name, subfolders, files in os.walk(root):
        folder = Path(name)
        subfolders[:] = searched(subfolders)
        if is_study(folder, [*files, *subfolders], is_named=folder == root):
            subfolders[:] = [each for each in subfolders if within_studies and each not in (TUNING, FINAL)]
            try:
                found.studies.append(StoredStudy(folder))
            except FedsimError as error:
                if folder == root:
                    raise
                warn(f"study left out: {error}")
        elif MARKER in files or has_run(folder, files):
            found.runs.append(folder)
        elif "index.parquet" in files:
            found.sweeps.append(folder)
    return found


def runs_in(folders: Sequence[Contents], warn: Warn, unfinished: bool, with_failed: bool = False) -> list[Run]:
    """Return the runs outside of studies, and then the final runs of each study. Folders may overlap.

    Raises:
        ConfigError: if there are only studies without a complete final run.
    """
    runs, empty = load_runs([path for each in folders for path in each.runs], warn, unfinished), []
    for study in {study.folder.resolve(): study for each in folders for study in each.studies}.values():
        if own := study.runs(warn, with_failed):
            runs += own
            if study.notice:
                warn(Notice(f"{study.folder}: {study.notice}"))
        else:
            empty.append(_without_final_runs(study))
    if empty and not runs:
        raise ConfigError(empty[0])
    for line in empty:
        warn(line)
    return runs


def _without_final_runs(study: StoredStudy) -> str:
    text = f"{study.folder}: has no complete final run yet. {study.notice}"
    if (study.folder / TUNING).is_dir():
        text += f" For its tuning runs, give {study.folder / TUNING} instead."
    return f"{text} See fedsim list {shlex.quote(str(study.folder))}"


def only_study(directories: Sequence[str | Path]) -> StoredStudy | None:
    """Return the study if ``directories`` is its folder, or one above it without other runs."""
    if len(directories) != 1:
        return None
    found = contents_of(Path(directories[0]), lambda _: None)
    return found.studies[0] if len(found.studies) == 1 and not found.runs else None


def is_study(folder: Path, names: Sequence[str], is_named: bool) -> bool:
    """Return whether a folder with these entries has a study. One that ``is_named`` needs only a list of groups."""
    if PLAN_FILE in names or STUDY_RECORD in names:
        return True
    if GROUP_LIST in names and (is_named or FINAL in names or CASE_LIST in names):
        return True
    if TUNING not in names:
        return False
    try:
        return is_tuning_of_study(read_yaml(folder / TUNING / "multirun.yaml"))
    except (OSError, ValueError):
        return False
