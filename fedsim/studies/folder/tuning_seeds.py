"""Lets a folder keep its default tuning seed, which would otherwise change with the final seeds.

Only if it becomes a final seed itself does the study tune again, with a new default.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fedsim.runs.grouping.study_record import StudyRecord
from fedsim.studies.definition.study import Study


def with_seed_of(folder: Path, study: Study) -> tuple[Study, list[str]]:
    """Return a study that is tuned with the folder's seed unless it states its own, and a line if it cannot be."""
    if not study.has_default_seed or all(len(each.points) == 1 for each in study.methods):
        return study, []
    seed = StudyRecord.read(folder).default_seed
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
