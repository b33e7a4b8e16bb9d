"""Chooses the default of ``tuning.by``.

A folder keeps its first default, so that a repeated command trains nothing again. New grids on a tuned base get the
base's criterion, because an added method must not be tuned better than its baselines.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedsim.core.errors import ConfigError
from fedsim.report.computed.choice import CRITERIA
from fedsim.report.wording.sentences import named_or_counted
from fedsim.runs.grouping.study_record import StudyRecord, has_tuning
from fedsim.studies.definition.study import Study
from fedsim.studies.folder.result import CHOSEN_FILE
from fedsim.studies.planning.plan import Plan
from fedsim.studies.running.tuning import Tuning


class DefaultCriterion:
    """The criterion of a study that states none, given its folder and the files of its bases, the nearest first."""

    def __init__(self, plan: Plan, folder: Path, bases: Sequence[Path]) -> None:
        self._study = study = plan.study
        self.is_tuned = any(len(plan.points(each)) > 1 for each in plan.methods)
        self._as_ranked = "late" if study.rank_by == "late" or study.lacks_target_for("speed") else "speed"
        self._of_base = self._criterion_of_base(bases)
        self._by = self._of_base or self._as_ranked
        if not plan.rerun and has_tuning(folder) and (kept := StudyRecord.read(folder).default_by) in CRITERIA:
            self._by = kept

    def _criterion_of_base(self, bases: Sequence[Path]) -> str | None:
        for folder in (file.parent for file in bases if file.name == CHOSEN_FILE):
            record = StudyRecord()
            with contextlib.suppress(ConfigError):  # a base's folder is only read, so its damage cannot be mended here
                record = StudyRecord.read(folder)
            # A base that states `speed` does not change the default of its folder.
            if self._as_ranked == "speed" and record.stated_by in CRITERIA:
                return record.stated_by
            if record.default_by in CRITERIA:
                return record.default_by
        return None

    def applied_to(self, study: Study) -> Study:
        """Return a study that is tuned by this criterion, unless it states how it is tuned."""
        by = study.by
        if study.has_default_tuning:
            by = "late" if study.lacks_target_for(self._by) else self._by
            if by == "speed" and not self.is_tuned:  # nothing is chosen, and the conditions of claims record this value
                by = "final"
        return replace(study, by=by, stated=study.stated and self.applied_to(study.stated))

    def noted_in(self, record: StudyRecord) -> StudyRecord:
        """Return the folder's record with the criterion. Without grids, it passes on that of its base."""
        if not self.is_tuned:
            return record._replace(default_by=self._by) if self._of_base else record
        states_by = not self._study.has_default_tuning and self._study.tuning_metric is None
        return record._replace(default_by=self._by, stated_by=self._study.by if states_by else "")

    def overrides(self) -> list[str]:
        """Return the words with which the study is tuned in the same way in a new folder, without that of its base."""
        by = self.applied_to(self._study).by
        if self.is_tuned and self._study.has_default_tuning and by != self._as_ranked:
            return [f"tuning.by={by}"]
        return []

    def warnings(self) -> list[str]:
        """Return a line if the study's default is that of its base instead of its own, or differs from the base's."""
        if self._of_base is None or not (self.is_tuned and self._study.has_default_tuning):
            return []
        if self._by != self._of_base:
            return [
                f"this folder keeps its default tuning.by={self._by}, unlike its base; to tune all methods alike, add "
                f"tuning.by={self._of_base}"
            ]
        if self.overrides() != [f"tuning.by={self._of_base}"]:
            return []
        return [
            f"new grids are tuned with tuning.by={self._of_base}, like the methods of the base; to use "
            f"{self._as_ranked}, run the base and then this study with tuning.by={self._as_ranked}"
        ]

    def caveats(self, tuning: Tuning) -> list[str]:
        """Return a line for the verdict if ``speed`` would have chosen other values than the default in use."""
        if not self._study.has_default_tuning or not (slowed := tuning.slowed()):
            return []
        what = "the study" if self._of_base in (None, "speed") else "the base and then this study"
        return [
            f"tuning for speed would change the settings of {named_or_counted(slowed)}; run {what} with tuning.by=speed"
        ]
