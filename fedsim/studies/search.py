"""The tuning of one method in one case and fold: which combinations go on after the pause, and which are added."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from fedsim.configuration.constructors import takes_fractions
from fedsim.core.errors import ConfigError
from fedsim.report.choice import Candidate, Choice, Criterion, choose, is_number, values_text
from fedsim.runs import Run
from fedsim.runs.loading import Warn
from fedsim.studies.plan import Plan, PlannedRun
from fedsim.studies.study import Method, in_fold

KEPT_SHARE = 0.25
"""The share of a grid's combinations that go on after the pause, rounded up."""

FEWEST_KEPT = 2


@dataclass(eq=False)
class Trial:
    """One combination of hyperparameters, with a run for each tuning seed."""

    values: Mapping[str, Any]
    planned: Sequence[PlannedRun]
    extends: str | None = None
    """The key whose new value it tries; None for a combination of the grid."""
    at_pause: Candidate | None = None
    result: Candidate | None = None
    """Its complete runs; None if it was not given the whole budget."""
    is_pruned: bool = False

    def candidate(self, runs: Mapping[str, Run]) -> Candidate:
        """Return the trial with its own runs of those given by name. The missing ones have failed."""
        own = [runs[each.name] for each in self.planned if each.name in runs]
        return Candidate(self.values, own, failed=len(self.planned) - len(own))


class Search:
    """The trials of one method in one case and fold. All decisions depend on their validation metrics alone."""

    def __init__(self, plan: Plan, method: Method, fold: int | None) -> None:
        self.method = method
        self.name = in_fold(method.name, fold)
        self._plan = plan
        self._fold = fold
        self.trials = [self._trial(point) for point in method.points]
        self._kept = max(FEWEST_KEPT, math.ceil(KEPT_SHARE * len(self.trials)))
        self._next_best: list[Trial] = []
        """The pruned trials that had not diverged at the pause, the best first."""
        self._rejected: dict[tuple[str, float], str] = {}
        """Why no value could be added, by key and outermost value."""

    def _trial(self, values: Mapping[str, Any], extends: str | None = None) -> Trial:
        return Trial(values, self._plan.runs(self.method, values, self._plan.study.tuning_seeds, self._fold), extends)

    @property
    def has_numbers(self) -> bool:
        """Whether the grid has a key that can be extended."""
        return any(len(self._numbers(key)) > 1 for key in self.method.grid)

    def open_trials(self) -> list[Trial]:
        """Return the trials that are to get the whole budget next."""
        return [each for each in self.trials if each.result is None and not each.is_pruned]

    def prune(self, criterion: Criterion) -> None:
        """Prune the paused trials that are not among the best. Those that have ended by the pause cost no more."""
        paused = {each: each.at_pause for each in self.trials if each.at_pause and not each.at_pause.failed}
        criterion = criterion.for_candidates(paused.values())
        ranks = {trial: criterion.rank(candidate) for trial, candidate in paused.items()}
        for trial in sorted(ranks, key=ranks.__getitem__)[self._kept :]:
            trial.is_pruned = not all(run.finished for run in paused[trial].runs)
            if trial.is_pruned and not ranks[trial].has_diverged:
                self._next_best.append(trial)

    def advance(self, criterion: Criterion) -> None:
        """Open further trials, if the results so far call for any."""
        best = self.choice(criterion).best
        is_usable = best is not None and not criterion.rank(best).has_diverged
        if not is_usable and self._next_best:  # pruning must not leave a method with only its unstable settings
            for trial in self._next_best[: self._kept]:
                trial.is_pruned = False
            del self._next_best[: self._kept]
        elif best is not None:
            values = dict(best.values)
            if not is_usable:  # the scores of diverged runs are noise, and a tie goes to the smaller values
                values |= {key: self._numbers(key)[0] for key in values if is_number(values[key])}
            self._extend(values)

    def _numbers(self, key: str) -> list[float]:
        return sorted({each.values[key] for each in self.trials if is_number(each.values[key])})

    def _extend(self, best: Mapping[str, Any]) -> None:
        """Add one trial beyond an end. With two at once, neither would have the best value of the other's key."""
        for key, value in best.items():
            numbers = self._numbers(key)
            if not is_number(value) or len(numbers) < 2 or value not in (numbers[0], numbers[-1]):
                continue
            if sum(each.extends == key for each in self.trials) >= self._plan.study.extend:
                continue
            if value == numbers[0]:
                numbers.reverse()
            try:
                values = {**best, key: next_value(numbers, takes_fractions(self.trials[0].planned[0].config, key))}
                self._plan.add(self.method, values)
            except ConfigError as error:
                self._rejected[key, value] = str(error)
            else:
                self.trials.append(self._trial(values, key))
                return

    def choice(self, criterion: Criterion, warn: Warn = lambda _: None) -> Choice:
        """Return the choice among the trials that had the whole budget. Pruned ones are candidates without runs."""
        candidates = [each.result or Candidate(each.values, []) for each in self.trials]
        return replace(
            choose(self.method.name, candidates, criterion, warn, self._edge_remedy),
            added=[each.values for each in self.trials if each.extends],
            pruned=[each.values for each in self.trials if each.is_pruned],
            at_pause={values_text(each.values): each.at_pause.runs for each in self.trials if each.at_pause},
        )

    def _edge_remedy(self, key: str, value: float, side: str) -> str:
        if reason := self._rejected.get((key, value)):
            return f"tuning.extend has stopped there ({reason})"
        if self._plan.study.extend:
            return f"add a {side} value, or raise tuning.extend"
        return f"add a {side} value, or let the study do so with tuning.extend=3"


def next_value(numbers: Sequence[float], has_fractions: bool = False) -> float:
    """Return the value after the last of some rising or falling numbers.

    Args:
        numbers: the ratio of the last two is continued, or their difference if one is not positive.
        has_fractions: whether the setting is a real number, so that 4, 2, 1 go on with 0.5.

    Raises:
        ConfigError: if there is no such value.
    """
    inner, outer = numbers[-2:]
    are_whole = all(isinstance(each, int) for each in numbers)
    if inner <= 0 or outer <= 0:
        value = outer + (outer - inner)
    else:
        value = outer * (outer / inner)
        if are_whole and outer > 1:
            value = max(1, round(value))
        elif are_whole and not has_fractions:
            raise ConfigError("whole numbers end at 1")
    if not (math.isfinite(value) and math.isfinite(inner)):
        raise ConfigError("the grid has no finite next value")
    if are_whole and isinstance(value, int):
        return value
    short = float(f"{value:.6g}")  # 0.9, and not 0.8999999999999999
    return short if abs(short - value) < abs(outer - value) / 2 else float(value)
