"""Reads from runs the numbers by which methods are ranked: their costs to a target, and the values of a metric."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from fedsim.core.records import costs
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.late import late_mean
from fedsim.report.computed.summaries import by_seed, final_and_best
from fedsim.report.computed.targets import Target, cost_to_target, first_reaching
from fedsim.runs import Run
from fedsim.runs.grouping.cases import CLAIM_COSTS
from fedsim.runs.grouping.folds import of_each_seed
from fedsim.runs.grouping.groups import Groups, prefer_finished, without_references
from fedsim.runs.grouping.paired import Sample, Value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.own_rows import is_judged_on_other_sites, own_means

COSTS = {cost.ranked.key: cost for cost in costs.COSTS if cost.ranked}
"""The costs by which methods are ranked, by the key of the ranking."""

WORDS = {cost.ranked.key: cost.ranked for cost in costs.COSTS if cost.ranked}
"""Their words and units."""

OWN = "own_rows"
"""The key of the ranking by the final metric on each site's own test rows, as a mean over sites."""

STEADY = 3
"""A verdict says if another method would lead with this ``in_a_row``."""

RunValues = Mapping[str, Mapping[str, Value | None]]
"""A number by label, and by seed and fold; None if a run lacks it."""

_SPAN_DECADES = ("distance", "gap", "residual")
"""The last words of metrics that fall by orders of magnitude, and are therefore compared as ratios."""


def rankings(comparison: Comparison, target: Target | None = None) -> dict[str, Ranking]:
    """Return the ranking by each measure that the runs have.

    The keys are those of ``COSTS`` if there is a target (default: the first one), and ``late`` and ``final`` for the
    metric. References and unfinished runs do not compete, and neither do diverged groups by their metric.
    Natural clients that train alone are only in ``OWN``, which then has all groups.
    """
    target = target or comparison.target
    result = {cost: cost_ranking(comparison, target, cost) for cost in COSTS}
    outsiders = [*_outsiders(comparison.groups), *comparison.diverged]
    groups, own = comparison.groups, own_means(comparison.groups, target.metric)
    comparable = {label: runs for label, runs in groups.items() if not is_judged_on_other_sites(runs, target.metric)}
    about = target.larger_is_better, outsiders, target.metric
    if target.metric != "round":
        for kind in ("late", "final"):
            samples = finite_samples(run_values(comparable if own and comparable else groups, target, kind))
            relative = spans_decades(target.metric) and _is_positive(samples.values())
            result[kind] = Ranking(samples, f"{kind} {target.metric}", "", relative, *about)
    result[OWN] = Ranking(finite_samples(_own_values(groups, own)), f"{target.metric} on own rows", "", False, *about)
    return {key: each for key, each in result.items() if each.samples}


def all_rankings(comparison: Comparison, first: Mapping[str, Ranking]) -> list[tuple[str, Target, Ranking]]:
    """Return each measure with a target and its ranking; ``first`` has the rankings for the first target."""
    ranked = [(key, comparison.target, each) for key, each in first.items()]
    costs = [key for key in first if key in COSTS]
    return ranked + [
        (key, each, cost_ranking(comparison, each, key)) for each in comparison.targets[1:] for key in costs
    ]


def run_values(groups: Groups, target: Target, measure: str) -> RunValues:
    """Return the number of each run by a measure of a ranking, a claim or a table."""
    if measure == OWN:
        return _own_values(groups, own_means(groups, target.metric))
    if measure in ("late", "final", "best"):
        value_of = partial(metric_value, target=target, kind=measure)
    else:
        column = COSTS[measure].column if measure in COSTS else CLAIM_COSTS[measure]
        value_of = partial(cost_to_target, target=target, column=column)
    return {label: {key: value_of(run) for key, run in by_seed(runs).items()} for label, runs in groups.items()}


def _own_values(groups: Groups, own: Mapping[str, Sequence[float]]) -> RunValues:
    return {label: dict(zip(by_seed(groups[label]), map(Value, means), strict=True)) for label, means in own.items()}


def spans_decades(metric: str) -> bool:
    """Return whether a metric is compared by ratios."""
    return metric.rpartition("_")[2] in _SPAN_DECADES


def cost_ranking(comparison: Comparison, target: Target, cost: str) -> Ranking:
    """Return the ranking by one of ``COSTS``. It has ratios, unless a run needs nothing to reach the target."""
    samples = finite_samples(run_values(comparison.groups, target, cost))
    name, unit = f"{WORDS[cost].word} to target", comparison.time_unit if cost == "time" else WORDS[cost].unit
    relative, outsiders = _is_positive(samples.values()), _outsiders(comparison.groups)
    return Ranking(samples, name, unit, relative, outsiders=outsiders, diverged=tuple(comparison.diverged))


def steadier_leader(comparison: Comparison, ranking: Ranking, cost: str) -> str | None:
    """Return the method that would lead with ``in_a_row=STEADY``, if the leader of a cost loses its target again."""
    target, leader = comparison.target, ranking.order[0]
    if target.in_a_row >= STEADY or not any(_falls_back(run, target) for run in comparison.groups[leader]):
        return None
    steady = cost_ranking(comparison, replace(target, in_a_row=STEADY), cost)
    return steady.order[0] if steady.first and leader not in steady.best else None


def _falls_back(run: Run, target: Target) -> bool:
    if target.level is None or (row := first_reaching(run, target)) is None:
        return False
    later = run.column(target.selection_column)[row:]
    return bool((later < target.level if target.larger_is_better else later > target.level).any())


def deciding_measure(comparison: Comparison, ranked: dict[str, Ranking], declared: str = "") -> str | None:
    """Return the key of the ranking that gives the verdict; None if there is none.

    It is the ``declared`` one, or the cost in which the budget is given. A budget of rounds or updates leaves the time
    to decide, unless all rounds take equally long, or a run has used up its rounds before another one reached the
    target. If there is no target, or no run or every initial model reaches it, the late metric decides. A level that
    was chosen from the results is no target.
    """
    if (comparison.target.is_automatic or declared == "late") and "late" in ranked:
        return "late"
    runs = [run for runs in without_references(comparison.groups).values() for run in runs]
    cost = declared or cost_of_budget(runs)
    if cost not in ranked or not can_decide(ranked[cost]):
        return "late" if "late" in ranked else None
    if not declared and _rounds_are_fairer(runs, ranked, cost):
        return "rounds"
    return cost


def cost_of_budget(runs: Collection[Run]) -> str:
    """Return the cost, other than rounds, whose limit all runs have and most have used up; ``time`` without one."""
    budgets = {key: cost.limit for key, cost in COSTS.items() if cost.limit and key != "rounds"}
    given = [cost for cost, key in budgets.items() if all(run.setting(key) is not None for run in runs)]
    stops = [run.summary.get("stopped") for run in runs]
    return max(given, key=lambda cost: stops.count(budgets[cost]), default="time")


def can_decide(ranking: Ranking) -> bool:
    """Return whether some run reaches the target, and not every initial model does."""
    return bool(ranking.first) and any(each.value for each in _values(ranking.samples.values()))


def _rounds_are_fairer(runs: Collection[Run], ranked: Mapping[str, Ranking], cost: str) -> bool:
    """Return whether a budget of rounds has ended some run, and a cost then misleads or only counts rounds."""
    if not any(run.summary.get("stopped") == "rounds" for run in runs):
        return False
    if "rounds" in ranked and _ends_early(ranked[cost]) and not _ends_early(ranked["rounds"]):
        return True
    return cost == "time" and _time_counts_rounds(runs)


def _time_counts_rounds(runs: Collection[Run]) -> bool:
    """Return whether each round of each run has taken the same time."""
    times, rounds = (np.concatenate([run.column(name) for run in runs]) for name in ("time", "round"))
    return bool(rounds.any()) and np.allclose(times, rounds * times.sum() / rounds.sum(), rtol=1e-6, atol=0)


def _outsiders(groups: Groups) -> list[str]:
    contestants = prefer_finished(without_references(groups))
    return [label for label in groups if label not in contestants]


def finite_samples(found: RunValues) -> dict[str, Sample]:
    """Return the numbers of the groups in which every run has a finite one."""
    samples: dict[str, Sample] = {}
    for label, values in found.items():
        finite = {seed: each for seed, each in values.items() if each is not None and math.isfinite(each.value)}
        if len(finite) == len(values):
            samples[label] = over_folds(finite)
    return samples


def over_folds(values: Sample) -> Sample:
    """Return the mean of the folds of each seed. It is a bound if one of them is."""
    sample = {}
    for seed, folds in of_each_seed(values).items():
        value, missed, step = (sum(each) / len(folds) for each in zip(*folds, strict=True))
        sample[seed] = Value(value, missed > 0, step)
    return sample


def metric_value(run: Run, target: Target, kind: str) -> Value | None:
    """Return a run's ``best``, ``late`` or final metric; None if it lacks the metric."""
    if not run.has_metric(metric := target.metric):
        return None
    if kind == "best":
        return Value(final_and_best(run, target).get("best", math.nan))
    if kind == "late":
        return Value(late_mean(run, metric, target.late_share))
    values = run.column(metric)
    return Value(float(values[~np.isnan(values)][-1]))


def _values(samples: Collection[Sample]) -> list[Value]:
    return [each for sample in samples for each in sample.values()]


def _is_positive(samples: Collection[Sample]) -> bool:
    return all(each.value > 0 for each in _values(samples))


def _ends_early(ranking: Ranking) -> bool:
    """Return whether a run has ended without the target at a smaller cost than another with its seed needed."""
    values = [item for label in ranking.order for item in ranking.samples[label].items()]
    longest = dict(sorted((seed, each.value) for seed, each in values if not each.missed))
    return any(each.missed and each.value < longest.get(seed, 0) for seed, each in values)
