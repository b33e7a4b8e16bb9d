"""Lets a folder keep its default tuning seed, which would otherwise change with the final seeds.

Only if it becomes a final seed itself does the study tune again, with a new default.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path

from fedsim.core.errors import FedsimError
from fedsim.runs import load_all
from fedsim.runs.grouping.listed_cases import listed_cases
from fedsim.runs.grouping.study_record import StudyRecord
from fedsim.studies.definition.file import FIRST_TUNING_SEED, default_tuning_seed
from fedsim.studies.definition.study import Study
from fedsim.studies.folder.result import TUNING


def with_seed_of(folder: Path, study: Study) -> tuple[Study, list[str]]:
    """Return a study that is tuned with the folder's seed unless it states its own, and a line if it cannot be."""
    if not study.has_default_seed or all(len(each.points) == 1 for each in study.methods):
        return study, []
    seed = StudyRecord.read(folder).default_seed or _seed_of_older_folder(folder, study)
    if seed is None:
        return study, []
    if seed in study.seeds:
        return study, [
            f"the methods are tuned again, with seed {study.tuning_seeds[0]}, because their tuning seed {seed} is now "
            "a final seed, on which the chosen settings would look too good"
        ]
    stated = study.stated
    if stated is not None and stated.has_default_seed:
        stated = replace(stated, tuning_seeds=[seed])
    return replace(study, tuning_seeds=[seed], stated=stated), []


def _seed_of_older_folder(folder: Path, study: Study) -> int | None:
    """Return the last default seed of a folder from before 0.9.0, which may have the tuning runs of several."""
    if not (folder / TUNING).is_dir():
        return None
    tried = {run.seed for run in load_all([folder / TUNING], lambda _: None, unfinished=True)}
    likely = [*study.tuning_seeds, *sorted((each for each in tried if each >= FIRST_TUNING_SEED), reverse=True)]
    with contextlib.suppress(FedsimError):
        cases = listed_cases([folder], warn=lambda _: None)
        if reported := [run.seed for case in cases for runs in case.groups.values() for run in runs]:
            likely.insert(0, default_tuning_seed(reported))
    return next((each for each in likely if each in tried), None)
