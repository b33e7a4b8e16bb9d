"""Finds the runs of a study that were made with other code than the present one."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedsim.runs import Run
from fedsim.runs.provenance.identity import with_files_of
from fedsim.studies.launch import folders_of
from fedsim.studies.plan import PlannedRun
from fedsim.sweeps.checks import edited_since


def has_other_fedsim(run: Run) -> bool:
    """Return whether a run was made with other source files of fedsim than the present ones."""
    return bool(with_files_of(run.manifest, {"code": {}}).get("code_sha256") != run.manifest.get("code_sha256"))


def outdated_runs(runs: Sequence[PlannedRun], folder: Path) -> dict[Path, list[str]]:
    """Return the changed files of each complete or stopped run in the folder of a sweep that has any."""
    paths = folders_of(runs, folder)
    return {paths[run.name]: files for run in runs if (files := edited_since(run.config, run.choices, paths[run.name]))}
