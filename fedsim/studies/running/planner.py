"""Makes the plan that a study stores, by repeating the decisions of its tuning on the runs that it has so far."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.report.computed.choice import NO_VALUES, Choice, values_text
from fedsim.runs.grouping.cases import case_list
from fedsim.runs.grouping.study_plan import MethodPlan, StudyPlan
from fedsim.runs.storage.directory import FROM_BASE
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.study import Study, in_fold
from fedsim.studies.folder.edits import with_known_results
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.running.search import Search
from fedsim.studies.running.stage_runs import StageRuns, StoredRuns
from fedsim.studies.running.tuning import Tuning


class Planner:
    """Makes the :class:`StudyPlan` in memory. Only the cache of the stages, which chooses folders, may move runs."""

    def __init__(self, plan: Plan, study: Study, tuning: StageRuns, final: StageRuns, caveats: Sequence[str]) -> None:
        self._plan, self._study, self._tuning, self._final, self._caveats = plan, study, tuning, final, caveats

    def foresee(self) -> StudyPlan:
        """Return the plan as far as the stored runs decide it. All jobs of a study therefore get the same one."""
        tuning = Tuning(self._plan, self._study, StoredRuns(self._tuning), lambda _: None)
        choices = {}
        with contextlib.suppress(FedsimError):  # the real tuning reports it
            choices = tuning.run()
        return self.after(tuning, choices)

    def after(self, tuning: Tuning, choices: Mapping[str, Choice]) -> StudyPlan:
        """Return the plan after a tuning that has made some choices."""
        plan, study = self._plan, self._study
        final = final_runs(plan, chosen_values(plan, choices))
        self._final.place([run for runs in final.values() for run in runs])
        self._tuning.place([run for each in tuning.searches.values() for trial in each.trials for run in trial.planned])
        methods, cases = [], []
        for case, alone in cases_of(self.marked(final)):
            always = [each.text for each in study.limitations if not each.when]
            cases.append(replace(case, groups={each.label: [] for each in alone.methods}, limitations=always))
            for method in alone.methods:
                for name in (in_fold(method.name, fold) for fold in plan.folds[method.name]):
                    runs = _paths(self._final, final.get(name, ()))
                    entry = MethodPlan(method.name, method.label, case.label, case.scenario, final=runs)
                    if name in tuning.searches:
                        entry = self._with_tuning(entry, tuning.searches[name], choices.get(name))
                    methods.append(entry)
        return StudyPlan(
            methods,
            json.loads(case_list(cases))["cases"],
            metric=study.metric or "",
            better=study.better or "",
            tuning_metric=study.tuning_metric or "",
            warnings=[*(line for line in plan.printed if line not in plan.notes), *plan.warnings, *self._caveats],
            caveats=list(self._caveats),
            replaced=self._tuning.replaced | self._final.replaced,
        )

    def marked(self, final: Mapping[str, Sequence[PlannedRun]]) -> Study:
        """Return the study with a mark on the claims about those of its :func:`final_runs` that come from a base."""
        known = set()
        for case, alone in self._plan.cases:
            for method in alone.methods:
                runs = (
                    run for fold in self._plan.folds[method.name] for run in final.get(in_fold(method.name, fold), ())
                )
                if any((self._final.path_of(run) / FROM_BASE).exists() for run in runs):
                    known.add((method.label, case.scenario))
        return with_known_results(self._study, known)

    def _with_tuning(self, entry: MethodPlan, search: Search, choice: Choice | None) -> MethodPlan:
        trials = {_text(each.values): _paths(self._tuning, each.planned) for each in search.trials}
        pruned = [run for each in search.trials if each.is_pruned for run in trials[_text(each.values)]]
        entry = replace(entry, trials=trials, pruned=pruned)
        if search.open_trials():
            possible = sum(grid.room for grid in search.grids) * len(self._study.tuning_seeds)
            return replace(entry, possible=possible, unchosen=len(self._study.seeds))
        return replace(entry, chosen=_text(choice.best.values)) if choice and choice.best else entry


def chosen_values(plan: Plan, choices: Mapping[str, Choice]) -> dict[str, dict[str, Any]]:
    """Return :attr:`StudyResult.chosen`."""
    chosen = {}
    for method in plan.methods:
        if len(points := plan.points(method)) == 1:
            chosen[method.name] = points[0]
        for name in (in_fold(method.name, fold) for fold in plan.folds[method.name]):
            if name in choices and (best := choices[name].best) is not None:
                chosen[name] = dict(best.values)
    return chosen


def final_runs(plan: Plan, chosen: Mapping[str, Mapping[str, Any]]) -> dict[str, list[PlannedRun]]:
    """Return the final runs of each method and fold that has its values, by :func:`in_fold`."""
    return {
        in_fold(method.name, fold): plan.runs(method, point, plan.study.seeds, fold)
        for method in plan.methods
        for fold in plan.folds[method.name]
        if (point := chosen.get(in_fold(method.name, fold), chosen.get(method.name))) is not None
    }


def _text(values: Mapping[str, Any]) -> str:
    return values_text(values) or NO_VALUES


def _paths(stage: StageRuns, runs: Sequence[PlannedRun]) -> list[str]:
    return [f"{stage.folder.name}/{stage.path_of(each).name}" for each in runs]
