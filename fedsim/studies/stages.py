"""The stages of a study: the tuning, the final runs and the report."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.report.choice import CRITERIA, Candidate, Choice, Criterion, choose, criterion_for, values_text
from fedsim.report.making import report_of_cases
from fedsim.runs import Run, print_warning
from fedsim.studies.cases import cases_of
from fedsim.studies.edits import default_criterion, first_plan, with_criterion, with_marks
from fedsim.studies.file import LIMITS
from fedsim.studies.launch import complete_runs, folders_of
from fedsim.studies.limitations import holding, left_out_notes, unknown_key_warnings
from fedsim.studies.outdated import has_other_fedsim, outdated_runs
from fedsim.studies.plan import Plan, PlannedRun
from fedsim.studies.result import FINAL, TUNING, StudyResult
from fedsim.studies.study import Method, in_fold
from fedsim.sweeps.naming import member_key
from fedsim.sweeps.outdated import describe, set_aside

Launcher = Callable[[Sequence[PlannedRun], Path, Sequence[str]], None]
"""Makes runs in a folder. The last argument has the settings that get a column in its ``index.csv``."""


class Stages:
    """Runs the two sweeps of a study, and collects their warnings and failures.

    Runs are made again if the user's files have changed since. With ``allow_changes`` they are kept, with a warning.
    """

    def __init__(self, plan: Plan, folder: Path, launch: Launcher, allow_changes: bool = False) -> None:
        self.allow_changes = allow_changes
        self.plan, self.study, self.folder, self.launch = plan, plan.study, folder, launch
        self.warnings = list(plan.printed)
        self.failed: list[str] = []
        self.tuned_by: dict[str, str] = {}
        self._lost: list[Sequence[str]] = []
        """The failed final runs, as the study's record has them."""

    def _warn(self, line: str) -> None:
        if line not in self.warnings:
            self.warnings.append(line)
            print_warning(line)

    def _print_unless_shown(self, line: str) -> None:
        if not line.endswith(tuple(self.plan.findings)):
            print_warning(line)

    def run(self) -> StudyResult:
        """Make all runs that are not complete, and return the result.

        Raises:
            FedsimError: if no method has a complete run.
        """
        by = default_criterion(self.study, self.folder, self.plan.rerun)
        self.study = with_criterion(self.study, by)
        record = first_plan(self.study, self.folder, self.plan.rerun)
        if any(len(each.points) > 1 for each in self.plan.methods):
            record = record._replace(default_by=by)
            record.write(self.folder)  # the tuning may be stopped
        study, caveats = with_marks(self.study, record)
        for line in (*self.plan.warnings, *caveats):
            self._warn(line)
        choices = self._tune()
        chosen = {}
        for method in self.plan.methods:
            if len(method.points) == 1:
                chosen[method.name] = method.points[0]
            for name in (in_fold(method.name, fold) for fold in self.plan.folds[method.name]):
                if name in choices and (best := choices[name].best) is not None:
                    chosen[name] = dict(best.values)
        record.write(self.folder)  # a study that is stopped may have results, too
        groups = self._final_runs(chosen)
        if not groups:
            raise FedsimError(f"{self.folder}: no method has a complete run, because all have failed")
        cases = [
            replace(
                case,
                groups=own,
                failed=[each.label for each in alone.methods if each.label not in own],
                tuned_by=self.tuned_by.get(case.label, ""),
                limitations=holding(study.limitations, own),
            )
            for case, alone in cases_of(study)
            if (own := {each.label: groups[each.name] for each in alone.methods if each.name in groups})
        ]
        seeds = f"seed{'s' if len(study.tuning_seeds) > 1 else ''} {', '.join(map(str, study.tuning_seeds))}"
        notes = [
            f"{label}: {values_text(chosen[label])}, chosen by {each.criterion} with {seeds}"
            for label, each in choices.items()
            if label in chosen
        ]
        self.warnings += unknown_key_warnings(study.limitations, groups)
        notes += left_out_notes(study.limitations, groups)
        report = report_of_cases(cases, self._print_unless_shown, self.warnings, notes, caveats=caveats)
        record._replace(warnings=self.warnings, notes=notes, caveats=caveats, failed=self._lost).write(self.folder)
        return StudyResult(study, self.folder, report, chosen, choices, self.failed, cases)

    def _final_runs(self, chosen: Mapping[str, Mapping[str, Any]]) -> dict[str, list[Run]]:
        """Run the chosen settings with the final seeds, and return the complete runs by the name of the method."""
        study, planned = self.study, dict[str, list[PlannedRun]]()
        for method in self.plan.methods:
            for fold in self.plan.folds[method.name]:
                if (point := chosen.get(in_fold(method.name, fold), chosen.get(method.name))) is not None:
                    planned.setdefault(method.name, []).extend(self.plan.runs(method, point, study.seeds, fold))
        complete = self._sweep([run for runs in planned.values() for run in runs], FINAL)
        scenarios = {case.label: case.scenario for case, _ in self.plan.cases}
        for method in self.plan.methods:
            if lost := [each for each in planned.get(method.name, ()) if each.name not in complete]:
                paths = folders_of(lost, self.folder / FINAL).values()
                self._lost += [(path.name, method.name, method.label, scenarios[method.case]) for path in paths]
        groups = {}
        for label in (each.name for each in self.plan.methods):
            runs = [complete[each.name] for each in planned.get(label, ()) if each.name in complete]
            if not runs:
                self._warn(f"{label}: is left out, because its runs have failed")
                continue
            groups[label] = runs
            if len(runs) < (count := len(study.seeds) * len(self.plan.folds[label])):
                kind = "seeds" if count == len(study.seeds) else "runs"
                self._warn(f"{label}: only {len(runs)} of {count} {kind} are complete")
            if reasons := {str(run.summary.get("stopped")) for run in runs} - set(LIMITS):
                self._warn(f"{label}: runs ended before their budget, stopped by {', '.join(sorted(reasons))}")
        return groups

    def _tune(self) -> dict[str, Choice]:
        """Run the grids of all cases, and return the choice of each method that has one, by its name.

        Each fold has its own choice, because the validation rows of the other folds include its test rows.
        """
        study = self.study
        methods = [each for each in self.plan.methods if len(each.points) > 1]
        if not methods:
            return {}
        planned = {
            in_fold(each.name, fold): [self.plan.runs(each, point, study.tuning_seeds, fold) for point in each.points]
            for each in methods
            for fold in self.plan.folds[each.name]
        }
        complete = self._sweep([run for of_method in planned.values() for runs in of_method for run in runs], TUNING)
        if not complete:
            raise FedsimError(f"{self.folder / TUNING}: all runs have failed")
        choices: dict[str, Choice] = {}
        for case, _ in self.plan.cases:
            tried: dict[str, list[Candidate]] = {}
            for method in (each for each in methods if each.case == case.label):
                for name in (in_fold(method.name, fold) for fold in self.plan.folds[method.name]):
                    for point, runs in zip(method.points, planned[name], strict=True):
                        results = [complete[each.name] for each in runs if each.name in complete]
                        tried.setdefault(name, []).append(Candidate(point, results, failed=len(runs) - len(results)))
            if results := [run for candidates in tried.values() for each in candidates for run in each.runs]:
                level = case.targets[0] if case.targets and study.tuning_metric is None else None
                metric = (study.metric, study.better) if study.tuning_metric is None else (study.tuning_metric, None)
                criterion = criterion_for(results, study.by, *metric, level, self._warn, study.in_a_row)
                for method in (each for each in methods if each.case == case.label):
                    choices |= self._choose(method, tried, criterion)
                # A report notes that tuning and ranking differ. That is needless if both choose the same values.
                ranking = replace(criterion, by=(study.rank_by or "time") if level is not None else "late")
                agrees = ranking.by in CRITERIA and all(
                    choose(name, tried[name], ranking, lambda _: None).best is choices[name].best for name in tried
                )
                by = ranking.by if agrees and study.has_default_tuning else criterion.by
                self.tuned_by[case.label] = f"{by} {criterion.column}"
        return choices

    def _choose(
        self, method: Method, tried: Mapping[str, Sequence[Candidate]], criterion: Criterion
    ) -> dict[str, Choice]:
        """Return the choices of a method. Single folds often choose the edge of a grid, so all must share a doubt."""
        names, doubts = [in_fold(method.name, fold) for fold in self.plan.folds[method.name]], list[str]()
        choices = {name: choose(method.name, tried[name], criterion, doubts.append) for name in names}
        of_edges = {line for each in choices.values() for line in each.edge_warnings}
        for line in doubts:
            if line not in of_edges or doubts.count(line) == len(names):
                self._warn(line)
        return choices

    def _sweep(self, runs: Sequence[PlannedRun], stage: str) -> dict[str, Run]:
        """Make runs in a subfolder, and return the complete ones by name."""
        # Two methods may have equal runs, with different names.
        distinct = list({member_key(each.config, each.choices): each for each in runs}.values())
        kept = self._handle_outdated(distinct, stage)
        if distinct:
            keys = [key for each in self.plan.methods for key in (*each.settings, *each.grid)]
            if any(folds[0] is not None for folds in self.plan.folds.values()):
                keys.append("data.fold")
            keys += [*(key for each in self.study.scenarios.values() for key in each.settings), *self.study.vary]
            self.launch(distinct, self.folder / stage, list(dict.fromkeys(key.lstrip("+") for key in keys)))
        complete = complete_runs(runs, self.folder / stage)
        self.failed += [f"{stage}/{each.name}" for each in distinct if each.name not in complete]
        if late := {
            path: files for path, files in outdated_runs(distinct, self.folder / stage).items() if path not in kept
        }:
            self._warn(
                f"{stage}: {describe(late)}, which changed during the study or differs on another machine; run the "
                "study again"
            )
        if older := [run for run in complete.values() if has_other_fedsim(run)]:
            versions = ", ".join(sorted({str(run.manifest.get("fedsim")) for run in older}))
            unknown = any("own_code" not in run.manifest for run in older)
            self._warn(
                f"{stage}: {len(older)} of {len(complete)} runs were made with other code of fedsim ({versions})"
                f"{', and changes to your files cannot be detected' if unknown else ''}; "
                "to repeat all runs, add overwrite=true"
            )
        return complete

    def _handle_outdated(self, runs: Sequence[PlannedRun], stage: str) -> Collection[Path]:
        """Set aside the runs of a stage whose files have changed, or with ``allow_changes`` warn and return them."""
        outdated = outdated_runs([each for each in runs if not each.config["overwrite"]], self.folder / stage)
        if outdated and self.allow_changes:
            self._warn(f"{stage}: {describe(outdated)}; to use the present files, leave out --allow-changes")
            return outdated
        set_aside(outdated, self.folder / stage, self.folder)
        return ()
