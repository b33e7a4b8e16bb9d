"""The tuning of one method in one case and fold: which combinations go on after the pause, and which are added.

*Pruning.* Each run starts with the full budget, and pauses at its first evaluation at or after a quarter of it. The
combinations are ranked by the criterion on their curves so far. The best go on, with all that tie with the last of
them; if all of these fail or diverge, the next best go on. Then the pruned neighbours of the best combination go on,
which differ from it by one step in one numeric key, until it has none left. A paused run starts again if code or the
kind of machine has changed. Runs whose state cannot be saved are not pruned.

*Extending.* Combinations are added one at a time, in the order of the grid's keys, with the best values of the other
keys and the full budget. The grid ends at a smallest value of 0, which turns a setting off, and where its end *ties*
with the next inner value: both have an equal score and an equal final value, and neither has diverged. If all
combinations have diverged, it grows below its smallest values.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from fedsim.configuration.constructors import takes_fractions
from fedsim.core.errors import ConfigError
from fedsim.core.messages.warning_kinds import WithTopics
from fedsim.report.choosing import choose
from fedsim.report.computed.choice import Candidate, Choice, Criterion, edge_of, is_number, numbers_of, values_text
from fedsim.runs import Run
from fedsim.runs.loading import Warn
from fedsim.studies.definition.study import Method, Study, in_fold, point_key
from fedsim.studies.planning.plan import Plan, PlannedRun

KEPT_SHARE = 0.25
"""The share of a grid's combinations that go on after the pause, rounded up."""

FEWEST_KEPT = 2


@dataclass(eq=False)
class Trial:
    """One combination of hyperparameters, with a run for each tuning seed."""

    values: Mapping[str, Any]
    planned: Sequence[PlannedRun]
    is_added: bool = False
    """Whether an extension has made it."""
    at_pause: Candidate | None = None
    result: Candidate | None = None
    """Its complete runs; None if it was not given the whole budget."""
    is_pruned: bool = False

    @property
    def is_open(self) -> bool:
        """Whether it is to get the whole budget next."""
        return self.result is None and not self.is_pruned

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
        self._trials: dict[frozenset[tuple[str, str]], Trial] = {}
        self.grids = [
            GridSearch([self._trial(point) for point in points], plan.study, self._added_trial)
            for points in plan.grids[method.name]
        ]

    @property
    def trials(self) -> list[Trial]:
        """The trials of all grids. Grids that have the same combination share its trial."""
        return list(self._trials.values())

    def _trial(self, values: Mapping[str, Any], is_added: bool = False) -> Trial:
        if (key := point_key(values)) not in self._trials:
            planned = self._plan.runs(self.method, values, self._plan.study.tuning_seeds, self._fold)
            self._trials[key] = Trial(values, planned, is_added)
        return self._trials[key]

    def _added_trial(self, values: Mapping[str, Any]) -> Trial:
        self._plan.add(self.method, values)
        return self._trial(values, is_added=True)

    def open_trials(self) -> list[Trial]:
        """Return the trials that are to get the whole budget next."""
        return [each for each in self.trials if each.is_open]

    def prunable_trials(self) -> list[Trial]:
        """Return the trials that belong only to grids which are large enough for pruning."""
        spared = {each for grid in self.grids if len(grid.trials) <= FEWEST_KEPT for each in grid.trials}
        return [each for each in self.trials if each not in spared]

    def prune(self, criterion: Criterion) -> None:
        """Prune the paused trials that are among the best of no grid. Those that have ended by then cost no more."""
        paused = {each: each.at_pause for each in self.trials if each.at_pause and not each.at_pause.failed}
        kept = {trial for grid in self.grids for trial in grid.best_at_pause(grid.trials, criterion)}
        for trial, candidate in paused.items():
            trial.is_pruned = trial not in kept and not all(run.finished for run in candidate.runs)

    def advance(self, criterion: Criterion) -> None:
        """Open further trials, if the results so far call for any."""
        criterion = criterion.for_candidates(each.result for each in self.trials if each.result)
        for grid in self.grids:
            grid.advance(criterion)

    def choice(self, criterion: Criterion, warn: Warn = lambda _: None) -> Choice:
        """Return the choice among the trials that had the whole budget. Pruned ones are candidates without runs."""
        candidates = [each.result or Candidate(each.values, []) for each in self.trials]
        grids = [[each.values for each in grid.trials] for grid in self.grids]
        return replace(
            choose(self.method.name, candidates, criterion, WithTopics(warn), self._edge_remedy, grids),
            added=[each.values for each in self.trials if each.is_added],
            pruned=[each.values for each in self.trials if each.is_pruned],
            at_pause={values_text(each.values): each.at_pause.runs for each in self.trials if each.at_pause},
            method=self.method.label,
            case=self.method.case,
            fold=self._fold,
        )

    def _edge_remedy(self, key: str, value: float, side: str) -> str:
        for grid in self.grids:
            if reason := grid.ends.get((key, value)):
                return f"tuning.extend has stopped there ({reason})"
        if self._plan.study.extensions(key):
            return f"add a {side} value, or raise tuning.extend"
        if self._plan.study.extend:
            return f"add a {side} value, or name this key under tuning.extend"
        return f"add a {side} value, or let the study do so with tuning.extend=3"


class GridSearch:
    """The decisions within one grid.

    Args:
        trials: its combinations.
        study: says how far each key may be extended.
        trial_for: returns the trial of a further combination, or raises a ConfigError if that cannot run.
    """

    def __init__(self, trials: Sequence[Trial], study: Study, trial_for: Callable[[Mapping[str, Any]], Trial]) -> None:
        self.trials = list(trials)
        self.ends: dict[tuple[str, float], str] = {}
        """Why no value was added, by key and outermost value."""
        self._study = study
        self._trial_for = trial_for
        self._kept = max(FEWEST_KEPT, math.ceil(KEPT_SHARE * len(trials)))
        self._extensions: Counter[str] = Counter()

    @property
    def room(self) -> int:
        """The most trials that extensions may still add."""
        keys = {key for each in self.trials for key in each.values}
        return sum(self._study.extensions(key) - self._extensions[key] for key in keys if len(self._numbers(key)) > 1)

    def best_at_pause(self, trials: Sequence[Trial], criterion: Criterion) -> list[Trial]:
        """Return those of some trials that go on: the best at the pause, and all that tie with the last of them."""
        paused = {each: each.at_pause for each in trials if each.at_pause and not each.at_pause.failed}
        criterion = criterion.for_candidates(paused.values())
        ranks = {each: criterion.rank(candidate) for each, candidate in paused.items()}
        ranked = sorted(ranks, key=ranks.__getitem__)
        best, others = ranked[: self._kept], ranked[self._kept :]
        return best + [each for each in others if ranks[each].ties_with(ranks[best[-1]])]

    def advance(self, criterion: Criterion) -> None:
        """Open further trials, if the results so far call for any."""
        # An added combination may have its result from another grid. Then the next step follows at once.
        while not any(each.is_open for each in self.trials):
            best = next(iter(self._ranked(criterion)), None)
            if going_on := self._going_on(best, criterion):
                for trial in going_on:
                    trial.is_pruned = False
            elif best is None or not self._extend(best, criterion):
                return

    def _ranked(self, criterion: Criterion) -> list[Candidate]:
        """Return the results without a failed run, the best first."""
        results = (each.result for each in self.trials if each.result and not each.result.failed)
        return sorted(results, key=criterion.rank)

    def _going_on(self, best: Candidate | None, criterion: Criterion) -> list[Trial]:
        """Return the pruned trials that get the whole budget after all."""
        pruned = [each for each in self.trials if each.is_pruned]
        if best is None or criterion.rank(best).has_diverged:  # pruning must not leave only the unstable settings
            stable = [each for each in pruned if each.at_pause and not criterion.rank(each.at_pause).has_diverged]
            if stable or best is None:
                return self.best_at_pause(stable, criterion)
        neighbours = [each for key in best.values for each in self._neighbours(best.values, key)]
        return [each for each in pruned if each.values in neighbours]

    def _numbers(self, key: str) -> list[float]:
        return numbers_of(key, [each.values for each in self.trials])

    def _neighbours(self, values: Mapping[str, Any], key: str) -> list[dict[str, Any]]:
        """Return the combinations that are one step away in a key; they need not have a trial."""
        if not is_number(values[key]):
            return []
        numbers = self._numbers(key)
        smaller = [each for each in numbers if each < values[key]]
        larger = [each for each in numbers if each > values[key]]
        return [{**values, key: each} for each in (*smaller[-1:], *larger[:1])]

    def _extend(self, best: Candidate, criterion: Criterion) -> bool:
        """Add at most one trial, and return whether there is one. Of two, neither would have the other's best value."""
        values = dict(best.values)
        if criterion.rank(best).has_diverged:  # the scores of diverged runs are noise
            values |= {key: self._numbers(key)[0] for key in values if is_number(values[key])}
        for key, value in values.items():
            numbers = self._numbers(key)
            side = edge_of(value, numbers)
            if side is None or not self._study.extensions(key):
                continue
            if side == "smaller":
                numbers.reverse()
            if self._is_flat(key, value, numbers[-2], criterion):
                self.ends[key, value] = f"it ties with {numbers[-2]}"
                continue
            if self._extensions[key] == self._study.extensions(key):
                continue
            config = next(each for each in self.trials if each.result is best).planned[0].config
            try:
                trial = self._trial_for({**values, key: next_value(numbers, takes_fractions(config, key))})
            except ConfigError as error:
                self.ends[key, value] = str(error)
            else:
                self.trials.append(trial)
                self._extensions[key] += 1
                return True
        return False

    def _is_flat(self, key: str, end: float, inner: float, criterion: Criterion) -> bool:
        """Return whether the end of a key ties with the next inner value.

        The best combination that was tried with both decides, because one that another key has added has no such twin.
        """
        results = self._ranked(criterion)
        for outer in (each for each in results if each.values.get(key) == end):
            for twin in (each for each in results if each.values == {**outer.values, key: inner}):
                return criterion.rank(outer).ties_with(criterion.rank(twin))
        return False


def next_value(numbers: Sequence[float], has_fractions: bool = False) -> float:
    """Return the value after the last of some rising or falling numbers.

    It has six digits, and is rounded to an integer if all numbers are integers.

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
