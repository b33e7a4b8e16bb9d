"""The stages of a study: the tuning, the final runs and the report."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.errors import FedsimError
from fedsim.core.messages.repeats import counting_repeats
from fedsim.core.messages.warning_kinds import Warned, about
from fedsim.report.computed.choice import NO_VALUES, values_text
from fedsim.report.making import report_of_cases
from fedsim.report.writing.warning_lines import print_by_kind
from fedsim.runs import Run, is_complete, print_warning
from fedsim.runs.grouping.origins import EARLIER_RELEASE
from fedsim.runs.grouping.stored_study import plan_statuses
from fedsim.runs.grouping.study_plan import StudyPlan
from fedsim.runs.grouping.study_record import StudyRecord
from fedsim.runs.status import DONE
from fedsim.studies.advice import OF_COMPARE, with_python_forms
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.limitations import holding, left_out_notes, unknown_key_warnings
from fedsim.studies.definition.sections import LIMITS
from fedsim.studies.definition.study import Study, in_fold
from fedsim.studies.folder.chosen_file import chosen_text
from fedsim.studies.folder.edits import first_plan, with_marks
from fedsim.studies.folder.given_file import GivenStudy
from fedsim.studies.folder.labels import with_labels
from fedsim.studies.folder.result import FINAL, TUNING, StudyResult
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.reuse.run_cache import RunCache
from fedsim.studies.running.planner import Planner, chosen_values, final_runs
from fedsim.studies.running.stage_runs import Launcher as Launcher
from fedsim.studies.running.stage_runs import StageRuns
from fedsim.studies.running.tuning import Tuning
from fedsim.sweeps.one_run.run_lines import print_hints
from fedsim.sweeps.one_run.stops import Stop, StoppedError


class Beginning(NamedTuple):
    """A study with its marks, the record of its folder, the caveats of its report, and its two stages."""

    study: Study
    record: StudyRecord
    caveats: Sequence[str]
    tuning: StageRuns
    final: StageRuns


class Stages:
    """Runs the two stages of a study, and collects their warnings and failures. ``cache`` has its stored runs."""

    def __init__(self, plan: Plan, folder: Path, launch: Launcher, cache: RunCache) -> None:
        self.cache = cache
        self.plan, self.study, self.folder, self.launch = plan, plan.study, folder, launch
        self.warnings = [line for line in plan.printed if line not in plan.notes]
        self.failed: list[str] = []
        self._lost: list[Sequence[str]] = []
        """The failed final runs, as the study's record has them."""
        self._has_launched = False
        self._held: list[str] = []
        """The warnings that wait for the end of a stage, when others of their kind can be counted."""

    def _warn(self, line: str) -> None:
        line = with_python_forms(line, OF_COMPARE)
        if line in self.warnings:
            return
        self.warnings.append(line)
        if isinstance(line, Warned):
            self._held.append(line)
        else:
            print_warning(line)

    def _hold_unless_shown(self, line: str) -> None:
        # The launcher has named the runs of an earlier release.
        if not line.endswith((*self.plan.findings, EARLIER_RELEASE)):
            self._held.append(line)

    def print_held(self, has_report: bool = True) -> None:
        """Print the warnings that wait: one of each kind, or all if no report will list them."""
        print_by_kind(self._held, self.folder / "report.md" if has_report else None)
        self._held.clear()

    def begin(self) -> Beginning:
        """Prepare the stages and :attr:`planner`. Only the cache may change the folder."""
        record = first_plan(self.study, self.folder, self.plan.rerun)
        study, caveats = with_marks(self.study, record)
        for line in (*self.plan.warnings, *caveats):
            self._warn(line)
        cache = self.cache
        cache.update()
        tuning_runs = StageRuns(self.plan, self.folder / TUNING, self._launch_tuning, self._warn, cache)
        final = StageRuns(self.plan, self.folder / FINAL, self.launch, self._warn, cache)
        self.planner = Planner(self.plan, study, tuning_runs, final, caveats)
        return Beginning(study, record, caveats, tuning_runs, final)

    def run(self, given: GivenStudy | None = None) -> StudyResult:
        """Make all runs that are not complete, and return the result. The folder also gets the ``given`` study.

        Raises:
            FedsimError: if no method has a complete run, or stopped runs remain.
        """
        try:
            with counting_repeats():
                return self._run(given)
        finally:
            self.print_held(has_report=False)

    def _run(self, given: GivenStudy | None) -> StudyResult:
        study, record, caveats, tuning_runs, final = self.begin()
        self.print_held()
        foreseen = self.planner.foresee()
        if not self._is_done(foreseen):
            self.cache.check_before_training()
        record.write(self.folder)  # a study that is stopped may have results, too
        self._store(foreseen)
        if given is not None:
            given.write(self.folder, makes_runs=self.cache.has_returned or not self._is_done(foreseen))
        tuning = Tuning(self.plan, self.study, tuning_runs, self._warn)
        choices = tuning.run()
        self.print_held()
        self.failed += tuning_runs.failed.values()
        chosen, decided = chosen_values(self.plan, choices), self.planner.after(tuning, choices)
        self._store(decided)
        complete = self._final_runs(chosen, final, tuning_runs.left)
        if not complete:
            raise FedsimError(f"{self.folder}: no method has a complete run, because all have failed")
        self.cache.program.note_repeated([])  # a later flag must not bring old runs into a finished study
        if study.claims:  # the final runs may have continued those of a base
            study, decided = self.planner.marked(final_runs(self.plan, chosen)), self.planner.after(tuning, choices)
        groups = with_labels(complete, study, self._warn)
        cases = [
            replace(
                case,
                groups=own,
                failed=[each.label for each in alone.methods if each.label not in own],
                tuned_by=tuning.tuned_by(case),
                trials=tuning.trials_text(case),
                limitations=holding(study.limitations, own),
            )
            for case, alone in cases_of(study)
            if (own := {each.label: groups[each.name] for each in alone.methods if each.name in groups})
        ]
        seeds = study.tuning_seeds_text
        notes = [
            f"{label}: {values_text(chosen[label]) or NO_VALUES}, chosen by {each.criterion} with {seeds}, "
            f"among {len(each.candidates)} trials"
            for label, each in choices.items()
            if label in chosen
        ]
        self.warnings += unknown_key_warnings(study.limitations, groups)
        notes += [*self.plan.notes, *left_out_notes(study.limitations, groups)]
        report = report_of_cases(cases, self._hold_unless_shown, self.warnings, notes, caveats=caveats)
        self.print_held()
        print_hints(run.path for runs in groups.values() for run in runs if run.path)
        record._replace(warnings=self.warnings, notes=notes, caveats=caveats, failed=self._lost).write(self.folder)
        text = chosen_text(study, self.plan, chosen)
        return StudyResult(study, self.folder, report, chosen, choices, self.failed, cases, text, decided)

    def _launch_tuning(self, runs: Sequence[PlannedRun], folder: Path, *arguments: Any, **options: Any) -> None:
        """Launch a step of the tuning. The plan first gets the decisions that have led to it."""
        if self._has_launched and (self.plan.rerun or not all(is_complete(folder / each.name) for each in runs)):
            self._store(self.planner.foresee())
        self._has_launched = True
        self.launch(runs, folder, *arguments, **options)

    def _store(self, plan: StudyPlan) -> None:
        """Write a plan. A finished study that has nothing to do stays finished."""
        with contextlib.suppress(FedsimError):  # a missing or damaged plan is replaced
            if plan == StudyPlan.read(self.folder) and self._is_done(plan):
                return
        plan.write(self.folder)

    def _is_done(self, plan: StudyPlan) -> bool:
        return set(plan_statuses(plan, self.folder).values()) == {DONE}

    def _final_runs(
        self, chosen: Mapping[str, Mapping[str, Any]], stage: StageRuns, left: Mapping[Path, Stop]
    ) -> dict[str, list[Run]]:
        """Run the chosen settings with the final seeds, and return the complete runs by the name of the method.

        Raises:
            StoppedError: if stopped runs remain, also those that the tuning has ``left``.
        """
        study, by_fold = self.study, final_runs(self.plan, chosen)
        planned = {
            name: [run for fold in folds for run in by_fold.get(in_fold(name, fold), ())]
            for name, folds in self.plan.folds.items()
        }
        complete = stage.complete([run for runs in planned.values() for run in runs])
        if left or stage.left:
            raise StoppedError({**left, **stage.left}, self.folder)
        stage.warn_of_other_code()
        self.failed += stage.failed.values()
        self._note_lost(planned, complete, stage)
        groups = {}
        for label in (each.name for each in self.plan.methods):
            runs = [complete[each.name] for each in planned.get(label, ()) if each.name in complete]
            if not runs:
                self._warn(about(label, "is left out, because its runs have failed"))
                continue
            groups[label] = runs
            if len(runs) < (count := len(study.seeds) * len(self.plan.folds[label])):
                noun = "seeds" if count == len(study.seeds) else "runs"
                line = f"{label}: only {len(runs)} of {count} {noun} are complete"
                self._warn(Warned(line, "missing runs", severity=1 - len(runs) / count))
            if reasons := {str(run.summary.get("stopped")) for run in runs} - set(LIMITS):
                self._warn(about(label, f"runs ended before their budget, stopped by {', '.join(sorted(reasons))}"))
        return groups

    def _note_lost(
        self, planned: Mapping[str, Sequence[PlannedRun]], complete: Mapping[str, Run], stage: StageRuns
    ) -> None:
        """Keep the failed final runs for the study's record."""
        scenarios = {case.label: case.scenario for case, _ in self.plan.cases}
        for method in self.plan.methods:
            if lost := [each for each in planned.get(method.name, ()) if each.name not in complete]:
                paths = map(stage.path_of, lost)
                self._lost += [(path.name, method.name, method.label, scenarios[method.case]) for path in paths]
