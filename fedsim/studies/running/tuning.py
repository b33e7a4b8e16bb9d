"""Tunes all methods of a study. Their searches advance together, so that each step is one sweep for all of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from fedsim.core.errors import FedsimError
from fedsim.core.messages.warning_kinds import about
from fedsim.report.computed.choice import Choice, Criterion, criterion_for
from fedsim.runs import Run
from fedsim.runs.grouping.cases import Case
from fedsim.runs.loading import Warn
from fedsim.runs.storage.pause import NOT_RESUMABLE, Pause
from fedsim.studies.definition.study import Study
from fedsim.studies.definition.values import value_text
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.running.search import FEWEST_KEPT, Search, Trial
from fedsim.studies.running.stage_runs import StageRuns, StoredRuns

PAUSE_SHARE = 0.25
"""The share of the budget after which runs are compared for pruning."""


class Tuning:
    """Runs the grids of all cases, with pruning and extensions if the study has them.

    Each fold has its own search, because the validation rows of the other folds include its test rows. No decision is
    read back: a study that is started again makes the same ones from the metrics of its runs.
    """

    def __init__(self, plan: Plan, study: Study, runs: StageRuns | StoredRuns, warn: Warn) -> None:
        self._study = study
        self._runs = runs
        self._warn = warn
        self._cases = [case for case, _ in plan.cases]
        tuned = [each for each in plan.methods if len(plan.points(each)) > 1]
        self._searches = [Search(plan, method, fold) for method in tuned for fold in plan.folds[method.name]]
        self.searches = {each.name: each for each in self._searches}
        """Also those that are given up."""
        self._criteria: dict[str, Criterion] = {}
        """By the label of each case that has results."""

    def run(self) -> dict[str, Choice]:
        """Make all runs, and return the choice of each search by its name. One with a stopped run makes none.

        Raises:
            FedsimError: if all runs have failed.
        """
        if self._study.extend and not any(grid.room for each in self._searches for grid in each.grids):
            extend = value_text(self._study.extend)
            self._warn(f"tuning.extend={extend}: has no effect; give a method a grid of two numbers or more")
        if self._study.prune:
            self._prune([each for each in self._searches if each.prunable_trials()])
        if not self._searches:
            return {}
        while trials := [trial for each in self._searches for trial in each.open_trials()]:
            self._complete(trials)
        self._runs.warn_of_other_code()
        if not (self._has_results() or self._runs.left):
            raise FedsimError(f"{self._runs.folder}: all runs have failed")
        choices: dict[str, Choice] = {}
        for name in dict.fromkeys(each.method.name for each in self._searches if each.method.case in self._criteria):
            choices |= self._choose([each for each in self._searches if each.method.name == name])
        return choices

    def _prune(self, searches: Sequence[Search]) -> None:
        if not searches:
            self._warn(
                f"tuning.prune=true: has no effect; give a method a grid of more than {FEWEST_KEPT} combinations"
            )
            return
        pause = Pause(PAUSE_SHARE, self._study.tuning_metric or self._study.metric)
        paused = self._runs.until(pause, _planned(_prunable(searches)))
        self._drop_stopped()
        searches = [each for each in searches if each in self._searches]
        trials = _prunable(searches)
        for trial in trials:
            trial.at_pause = trial.candidate(paused)
            if trial.at_pause.failed:  # it cannot be chosen, so its other seeds need not go on
                trial.result = trial.at_pause._replace(runs=[])
        for case in self._cases:
            runs = {each: _runs_at_pause(each) for each in self._of(case)}
            if not any(runs.values()):
                continue
            criterion = self._set_criterion(case, [run for each in runs.values() for run in each])
            for search in filter(runs.get, runs):
                if reason := _why_not_pruned(runs[search], criterion):
                    self._warn(about(search.method.label, f"is not pruned, because {reason}"))
                else:
                    search.prune(criterion)
        going_on = {trial for each in searches for trial in each.open_trials()}
        stopped = _planned([trial for trial in trials if trial not in going_on])
        self._runs.mark_pruned([each for each in stopped if each.name in paused])

    def _complete(self, trials: Sequence[Trial]) -> None:
        """Give trials the whole budget, and let their searches open the next ones."""
        complete = self._runs.complete(_planned(trials))
        self._drop_stopped()
        for case in self._cases:
            searches = [each for each in self._of(case) if each.open_trials()]
            for trial in (trial for each in searches for trial in each.open_trials()):
                trial.result = trial.candidate(complete)
            results = [trial.result for each in self._of(case) for trial in each.trials if trial.result]
            if searches and (runs := [run for each in results for run in each.runs]):
                self._set_criterion(case, runs)
            if case.label in self._criteria:
                for search in searches:
                    search.advance(self._criteria[case.label])

    def _has_results(self) -> bool:
        return any(trial.result and trial.result.runs for each in self._searches for trial in each.trials)

    def _drop_stopped(self) -> None:
        """Give up the searches that have a stopped run, because each of their decisions needs its result."""
        self._searches = [each for each in self._searches if not self._runs.has_left(_planned(each.trials))]

    def _of(self, case: Case) -> list[Search]:
        return [each for each in self._searches if each.method.case == case.label]

    def _set_criterion(self, case: Case, runs: Sequence[Run]) -> Criterion:
        self._criteria[case.label] = self._criterion(case, runs)
        return self._criteria[case.label]

    def _criterion(self, case: Case, runs: Sequence[Run]) -> Criterion:
        study, by = self._study, self._study.by
        find = partial(criterion_for, runs, warn=self._warn, in_a_row=study.in_a_row, late_share=study.late_share)
        if study.tuning_metric is not None:
            return find(by, study.tuning_metric, None, None)
        level = case.targets[0] if case.targets else None
        if by == "speed" and level is None:
            by = "late"
        return find(by, study.metric, study.better, level, rank_by=study.rank_by)

    def _choose(self, folds: Sequence[Search]) -> dict[str, Choice]:
        """Return the choices of a method. Single folds often choose the edge of a grid, so all must share a doubt."""
        doubts: list[str] = []
        choices = {each.name: each.choice(self._criteria[each.method.case], doubts.append) for each in folds}
        of_edges = {line for each in choices.values() for line in each.edge_warnings}
        for line in doubts:
            if line not in of_edges or doubts.count(line) == len(folds):
                self._warn(line)
        return choices

    def tuned_by(self, case: Case) -> str:
        """Return :attr:`Case.tuned_by`."""
        if (criterion := self._criteria.get(case.label)) is None:
            return ""
        # Without `rank_by`, the final runs decide whether a report ranks by time or by rounds.
        along_time = criterion.by == "speed" and criterion.cost == "time"
        if along_time and self._chooses_otherwise(case, replace(criterion, cost="rounds")):
            return f"time {criterion.column}"
        return f"{criterion.by} {criterion.column}"

    def _chooses_otherwise(self, case: Case, other: Criterion) -> bool:
        used = self._criteria[case.label]
        return any(each.choice(other).best is not each.choice(used).best for each in self._of(case))

    def trials_text(self, case: Case) -> str:
        """Return :attr:`Case.trials`."""
        if not self._of(case):
            return ""
        texts = []
        for method in self._study.methods:
            folds = [each for each in self._of(case) if each.method.label == method.label]
            trials = [trial for each in folds for trial in each.trials]
            text = f"{method.label} {len(trials) or 'none'}"
            if len(folds) > 1:
                text += f" in {len(folds)} folds"
            counts = {
                "added": sum(each.is_added for each in trials),
                "pruned": sum(each.is_pruned for each in trials),
            }
            if details := ", ".join(f"{count} {word}" for word, count in counts.items() if count):
                text += f" ({details})"
            texts.append(text)
        return "; ".join(texts)


def _prunable(searches: Sequence[Search]) -> list[Trial]:
    return [trial for each in searches for trial in each.prunable_trials()]


def _planned(trials: Sequence[Trial]) -> list[PlannedRun]:
    return [run for each in trials for run in each.planned]


def _runs_at_pause(search: Search) -> list[Run]:
    return [run for each in search.trials if each.at_pause for run in each.at_pause.runs]


def _why_not_pruned(runs: Sequence[Run], criterion: Criterion) -> str | None:
    """Return why all trials of a search get the whole budget, given its runs at the pause; otherwise None."""
    for run in runs:
        if run.summary.get(NOT_RESUMABLE):
            return "its runs cannot be saved; their run.log has the reason"
        if not run.finished and not run.in_memory["metrics"][criterion.column][-1].is_valid:
            return f"{criterion.column} is not part of every evaluation; name it as the metric under tuning"
    if all(run.finished for run in runs):
        return "its runs have no evaluation between a quarter of the budget and their end"
    return None
