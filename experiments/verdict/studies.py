"""Draws whole studies from a table, and counts how often their verdicts are right.

The *true time* of a method is the geometric mean over all seeds, at the learning rate for which that is shortest.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import permutations
from statistics import geometric_mean

import numpy as np

from experiments.verdict.tables import Table
from fedsim.report.choosing import choose
from fedsim.report.computed.choice import Candidate, criterion_for
from fedsim.report.computed.targets import Target, choose_target, cost_to_target
from fedsim.runs import Run
from fedsim.runs.grouping.paired import Sample, Value
from fedsim.runs.grouping.ranking import Ranking

BEST_RATE = "best rate"
"""Stands for a criterion: each method gets its truly best rate, so that only the tests can err."""


class Studies:
    """The studies that can be drawn from one table, with one target."""

    def __init__(self, table: Table, column: str, level: float) -> None:
        self._table = table
        runs = [run for rates in table.values() for seeds in rates.values() for run in seeds.values()]
        self._seeds = sorted({run.seed for run in runs})
        self._criteria = {by: criterion_for(runs, by, column, None, level, print) for by in ("final", "speed")}
        target = choose_target({"": runs}, metric=column, level=level)
        self._times = {
            (method, rate): {seed: _time_to(target, run) for seed, run in seeds.items()}
            for method, rates in table.items()
            for rate, seeds in rates.items()
        }
        self._means = {key: geometric_mean(each.value for each in times.values()) for key, times in self._times.items()}
        self.best_rates = {method: self._best_rate(method) for method in table}
        self.true_times = {method: self._means[method, rate] for method, rate in self.best_rates.items()}
        self._chosen: dict[tuple[str, str, int], float] = {}

    def _best_rate(self, method: str) -> float:
        return min(self._table[method], key=lambda rate: self._means[method, rate])

    def chosen_rate(self, method: str, by: str, seed: int) -> float:
        """Return the rate that fedsim chooses with one tuning seed, as it does by default."""
        if by == BEST_RATE:
            return self.best_rates[method]
        if (method, by, seed) not in self._chosen:
            candidates = [Candidate({"rate": rate}, [runs[seed]]) for rate, runs in self._table[method].items()]
            best = choose(method, candidates, self._criteria[by], lambda _: None).best
            assert best is not None
            self._chosen[method, by, seed] = best.values["rate"]
        return self._chosen[method, by, seed]

    def sample(self, method: str, rate: float, seeds: Sequence[int]) -> Sample:
        """Return the times of the final runs.

        A mean of n out of N seeds varies less than one of new seeds, by the factor sqrt(1 - n / N). That would flatter
        the tests, so its distance from the mean of all seeds is enlarged accordingly.
        """
        times = {str(seed): self._times[method, rate][seed] for seed in seeds}
        error = geometric_mean(each.value for each in times.values()) / self._means[method, rate]
        return _scaled(times, error ** ((1 - len(seeds) / len(self._seeds)) ** -0.5 - 1))

    def shares(self, by: str, baseline: str, count: int, draws: int) -> dict[str, float]:
        """Return the mean of each outcome over some studies with ``count`` final seeds. All criteria get the same."""
        rng, totals = np.random.default_rng(count), Counter[str]()
        for _ in range(draws):
            tuning_seed, *seeds = rng.choice(self._seeds, 1 + count, replace=False).tolist()
            rates = {method: self.chosen_rate(method, by, tuning_seed) for method in self._table}
            samples = {method: self.sample(method, rate, seeds) for method, rate in rates.items()}
            lost = [math.log(self._means[method, rate] / self.true_times[method]) for method, rate in rates.items()]
            totals.update(outcomes(samples, self.true_times, baseline) | {"time_lost": float(np.mean(lost))})
        means = {name: total / draws for name, total in totals.items()}
        return means | {"time_lost": math.expm1(means["time_lost"])}


def outcomes(samples: Mapping[str, Sample], truth: Mapping[str, float], baseline: str) -> dict[str, float]:
    """Return what the verdict on some times to the target gets right or wrong, given the true times."""
    ranking = Ranking(samples, relative=True)
    winners = ranking.first if len(ranking.first) == 1 else []
    fastest = min(truth, key=truth.__getitem__)
    wrong_pairs = [(one, other) for one, other in permutations(truth, 2) if truth[one] >= truth[other]]
    contained = []
    for method in (each for each in truth if each != baseline):
        speed_up = ranking.pair(baseline, method).estimate
        contained.append(speed_up.low <= truth[baseline] / truth[method] <= speed_up.high)
    # Real methods never tie. So each gets a clock on which its true time is 1, and any difference is false.
    equal = Ranking({method: _scaled(each, 1 / truth[method]) for method, each in samples.items()}, relative=True)
    return {
        "true_winner": winners == [fastest],
        "false_winner": winners not in ([], [fastest]),
        "false_difference": any(ranking.beats(*each) for each in wrong_pairs),
        "winner_if_equal": len(equal.first) == 1,
        "difference_if_equal": any(equal.beats(*each) for each in permutations(truth, 2)),
        "contained": float(np.mean(contained)),
    }


def _time_to(target: Target, run: Run) -> Value:
    time = cost_to_target(run, target, "time")
    assert time is not None
    return time


def _scaled(sample: Sample, factor: float) -> Sample:
    return {seed: Value(factor * each.value, each.missed, factor * each.step) for seed, each in sample.items()}
