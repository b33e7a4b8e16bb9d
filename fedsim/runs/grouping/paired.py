"""Statistics of one number per seed: means, paired comparisons of two methods, and Holm's correction.

Costs are compared *relatively*: by their logarithms, so that means are geometric and differences become ratios. A seed
with slow clients multiplies the times of all methods. A run that has missed its target has no cost, only a *bound*: its
cost would have been larger than its budget. The bound takes the place of the cost, and the result is marked.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np
from scipy.special import stdtr, stdtrit

ALPHA = 0.05
"""The largest probability with which a comparison of equal methods claims any difference."""

POWER = 0.8
"""The probability with which the seeds of :func:`seeds_needed` decide a pair."""

FEWEST_SEEDS = 5
"""From fewer seeds, an estimate of the seeds that are needed delivers about half of ``POWER``."""

MOST_SEEDS = 1000


class Value(NamedTuple):
    """The number of one run."""

    value: float
    missed: bool = False
    """Whether the run has missed its target, so that the true number is larger than ``value``."""
    step: float = 0.0
    """The distance from the evaluation before, within which the target was crossed."""


Sample = Mapping[str, Value]
"""The numbers of one method by seed."""

Bound = Literal["", ">", "<", "~"]
"""How the true number relates to an estimate: equal, larger, smaller, or unknown because both methods have misses."""


class Estimate(NamedTuple):
    """A mean, a ratio or a difference with its 95 % t-interval, whose ends are NaN for one seed."""

    value: float
    low: float
    high: float
    bound: Bound = ""


class Pair(NamedTuple):
    """The comparison of one method with another."""

    estimate: Estimate
    """The ratio of the first method to the second, or their difference; NaN if no seed says anything."""
    wins: int
    """Number of seeds with which the first method is better. A miss never wins."""
    losses: int
    seeds: int
    """Number of common seeds; 0 if the comparison is not paired."""
    p: float
    """The two-sided p-value; 1 without a test. In a ranking it allows for multiple comparisons."""
    effect: float = math.nan
    """The absolute mean difference in standard deviations of one seed; NaN if no test was possible."""


def estimate(sample: Sample, relative: bool) -> Estimate:
    """Return the mean of one method, which is geometric if ``relative``."""
    values = _scaled(list(sample.values()), relative)
    error = float(values.std(ddof=1)) / math.sqrt(len(values)) if len(values) > 1 else math.nan
    bound: Bound = ">" if any(each.missed for each in sample.values()) else ""
    return _estimate(float(values.mean()), error, len(values) - 1, relative, bound)


def compare_pair(ours: Sample, theirs: Sample, *, relative: bool, larger_is_better: bool = False) -> Pair:
    """Compare two methods by a t-test that is paired by seed. A seed with which both have missed says nothing.

    If at most half of the seeds of the smaller sample are common, Welch's test takes all seeds instead.
    """
    common = [seed for seed in ours if seed in theirs]
    is_paired = 2 * len(common) > min(len(ours), len(theirs))
    if is_paired:
        first, second = _telling(ours, theirs, common)
        meetings = list(zip(first, second, strict=True))
        seeds, (wins, losses) = len(common), _wins_and_losses(first, second, larger_is_better)
    else:
        first, second = list(ours.values()), list(theirs.values())
        meetings = [(a, b) for a in first for b in second if not (a.missed and b.missed)]
        seeds = wins = losses = 0
    if not meetings:
        return Pair(Estimate(math.nan, math.nan, math.nan), 0, 0, seeds, 1.0)

    mean_difference = _paired if is_paired else _unpaired
    mean, error, freedom = mean_difference(_scaled(first, relative), _scaled(second, relative))
    count = min(len(first), len(second))
    error = _widened(error, mean, first, second, relative)
    result = _estimate(mean, error, freedom, relative, bound_of(first, second))
    if math.isnan(error) or _only_seems_ahead(meetings, mean):
        return Pair(result, wins, losses, seeds, 1.0)
    t = _t_value(mean, error)
    return Pair(result, wins, losses, seeds, float(2 * stdtr(freedom, -t)), t / math.sqrt(count))


def bound_of(ours: Sequence[Value], theirs: Sequence[Value]) -> Bound:
    """Return how misses make the true ratio or difference of two methods deviate from the computed one."""
    we_miss = any(each.missed for each in ours)
    they_miss = any(each.missed for each in theirs)
    if we_miss and they_miss:
        return "~"
    if we_miss:
        return ">"
    if they_miss:
        return "<"
    return ""


def holm(p_values: Sequence[float], comparisons: int | None = None) -> list[float]:
    """Return p-values with Holm's correction, in the same order. Further ``comparisons`` have the p-value 1."""
    corrected, largest, comparisons = [1.0] * len(p_values), 0.0, comparisons or len(p_values)
    for rank, index in enumerate(sorted(range(len(p_values)), key=p_values.__getitem__)):
        corrected[index] = largest = max(largest, min(1.0, (comparisons - rank) * p_values[index]))
    return corrected


def seeds_needed(effect: float, comparisons: int = 1) -> int | None:
    """Return the seeds with which a new study probably decides a pair; None if ``MOST_SEEDS`` are too few.

    Args:
        effect: see :attr:`Pair.effect`, which is taken to be the true one.
        comparisons: the number of undecided pairs, which share the level ``ALPHA``.
    """
    seeds = np.arange(2, MOST_SEEDS + 1)
    needed = stdtrit(seeds - 1, 1 - ALPHA / (2 * comparisons)) + stdtrit(seeds - 1, POWER)
    enough = seeds[effect * np.sqrt(seeds) >= needed]
    return int(enough[0]) if enough.size else None


def _telling(ours: Sample, theirs: Sample, common: Sequence[str]) -> tuple[list[Value], list[Value]]:
    """Return the numbers of both methods for the ``common`` seeds, except those with which both have missed."""
    seeds = [seed for seed in common if not (ours[seed].missed and theirs[seed].missed)]
    return [ours[seed] for seed in seeds], [theirs[seed] for seed in seeds]


def _scaled(values: Sequence[Value], relative: bool) -> np.typing.NDArray[np.float64]:
    numbers = np.array([each.value for each in values], dtype=np.float64)
    return np.log(numbers) if relative else numbers


def _paired(first: np.typing.NDArray[np.float64], second: np.typing.NDArray[np.float64]) -> tuple[float, float, float]:
    """Return the mean difference, its standard error, and the degrees of freedom."""
    differences, n = first - second, len(first)
    return float(differences.mean()), float(differences.std(ddof=1)) / math.sqrt(n) if n > 1 else math.nan, n - 1


def _unpaired(*samples: np.typing.NDArray[np.float64]) -> tuple[float, float, float]:
    """Return the same as :func:`_paired`, by the formulas of Welch."""
    mean, fewest = float(samples[0].mean() - samples[1].mean()), min(map(len, samples))
    if fewest < 2:
        return mean, math.nan, 0
    variances = [float(each.var(ddof=1)) / len(each) for each in samples]
    total = sum(variances)
    if not total:
        return mean, 0.0, fewest - 1
    shares = sum((variance / total) ** 2 / (len(each) - 1) for variance, each in zip(variances, samples, strict=True))
    return mean, math.sqrt(total), 1 / shares


def neutral_value(relative: bool) -> float:
    """Return the ratio, or else the difference, of two equal numbers."""
    return float(relative)


def _estimate(
    mean: float, error: float, freedom: float, relative: bool, bound: Bound, alpha: float = ALPHA
) -> Estimate:
    half = float(stdtrit(freedom, 1 - alpha / 2)) * error if freedom else math.nan
    ends = np.array([mean, mean - half, mean + half])
    with np.errstate(over="ignore"):  # two seeds may give an infinite end
        value, low, high = map(float, np.exp(ends) if relative else ends)
    return Estimate(value, low, high, bound)


def _t_value(mean: float, error: float) -> float:
    if error:
        return abs(mean) / error
    return math.inf if mean else 0.0


def _only_seems_ahead(meetings: Sequence[tuple[Value, Value]], mean: float) -> bool:
    """Return whether the cheaper method has missed the target where the other has not. Its true cost has no limit."""
    return any(a.missed if mean < 0 else b.missed for a, b in meetings)


def _wins_and_losses(ours: Sequence[Value], theirs: Sequence[Value], larger_is_better: bool) -> tuple[int, int]:
    """Return with how many seeds the first method is better, and with how many the second."""
    wins = sum(_beats(a, b, larger_is_better) for a, b in zip(ours, theirs, strict=True))
    losses = sum(_beats(b, a, larger_is_better) for a, b in zip(ours, theirs, strict=True))
    return wins, losses


def _beats(ours: Value, theirs: Value, larger_is_better: bool) -> bool:
    if ours.missed or theirs.missed:
        return not ours.missed and ours.value <= theirs.value
    return ours.value > theirs.value if larger_is_better else ours.value < theirs.value


def _widened(error: float, mean: float, first: Sequence[Value], second: Sequence[Value], relative: bool) -> float:
    """Return the standard error for a test and its interval, given that of the sample; NaN if there is no test."""
    count = min(len(first), len(second))
    error = max(error, _rounding(first, second, relative) / math.sqrt(count))
    # Equal methods with coarse numbers have the same gap twice in up to 6 % of studies, and three times in under 2 %.
    if count == 2 and mean and error <= 1e-9 * abs(mean):
        return math.nan
    return error


def _rounding(first: Sequence[Value], second: Sequence[Value], relative: bool) -> float:
    """Return the standard deviation that the spacing of evaluations hides, if all seeds have the same gap or ratio.

    Equal methods often lie one evaluation apart with each of a few seeds. The t-test would take this for certainty.
    """
    count = min(len(first), len(second))
    gaps = (_scaled(first[:count], each) - _scaled(second[:count], each) for each in {False, relative})
    if not any(np.ptp(each) <= 1e-9 * abs(each[0]) for each in gaps):
        return 0.0
    steps = [[each.step / each.value if relative else each.step for each in values] for values in (first, second)]
    return math.sqrt(sum(float(np.mean(np.square(each))) for each in steps) / 12)  # of a uniform distribution
