"""Judges the comparisons that a claim has planned before its runs, given one number per seed.

Their intervals have Bonferroni's correction, because Holm's has no intervals that agree with its decisions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from fedsim.runs.grouping.paired import (
    ALPHA,
    Estimate,
    Sample,
    Value,
    _estimate,
    _paired,
    _scaled,
    _telling,
    _widened,
    _wins_and_losses,
    bound_of,
    neutral_value,
)

Finding = Literal["confirmed", "contradicted", "undecided"]


class Judgement(NamedTuple):
    """The result of one planned comparison of a method with a rival."""

    outcome: Finding
    """It is decided if and only if the interval of ``effect`` excludes a ratio of 1, or a difference of 0."""
    effect: Estimate
    """The lead of the method, so that larger is better. An end that the runs cannot limit is infinite, or 0 for a
    ratio. Both ends are NaN with too few seeds."""
    relative: bool
    """Whether the lead is a ratio, and not a difference."""
    confidence: float
    """The level of the interval, such as 0.975 for one of two comparisons."""
    wins: int
    losses: int
    seeds: int
    """Number of seeds with which both methods have a number."""
    both_missed: int
    """Number of these with which both have missed the target. They are left out."""


def judge(
    method: Sample | Iterable[float | Value],
    rival: Sample | Iterable[float | Value],
    *,
    relative: bool,
    larger_is_better: bool = False,
    comparisons: int = 1,
    flawed: tuple[bool, bool] = (False, False),
) -> Judgement:
    """Test whether a method is better than a rival, by a t-interval that is paired by seed.

    A side cannot win if it misses the target or lacks a number where the other has one, because its true result may be
    arbitrarily bad.

    Args:
        method: its numbers by seed, or in the order of the seeds. A miss is ``Value(budget, missed=True)``, and a
            failed run is NaN.
        rival: the same for the rival.
        relative: compare by ratios, as for costs. With a number that is not positive, differences are taken instead.
        larger_is_better: which numbers are better.
        comparisons: the number of tests that share the level ``ALPHA``.
        flawed: whether the method, and the rival, cannot win for another reason, such as a diverged run.
    """
    ours, theirs = _finite(method), _finite(rival)
    common = [seed for seed in ours if seed in theirs]
    first, second = _telling(ours, theirs, common)
    relative, alpha = relative and all(each.value > 0 for each in (*first, *second)), ALPHA / comparisons
    effect = _lead(first, second, relative, alpha) if larger_is_better else _lead(second, first, relative, alpha)
    if not math.isnan(effect.low):
        if flawed[0] or len(theirs) > len(common) or any(each.missed for each in first):
            effect = effect._replace(low=0.0 if relative else -math.inf)
        if flawed[1] or len(ours) > len(common) or any(each.missed for each in second):
            effect = effect._replace(high=math.inf)
    wins, losses = _wins_and_losses(first, second, larger_is_better)
    both_missed = len(common) - len(first)
    return Judgement(_finding(effect, relative), effect, relative, 1 - alpha, wins, losses, len(common), both_missed)


def claim_outcome(judgements: Iterable[Judgement]) -> Finding:
    """Return ``confirmed`` if all comparisons of a claim are, ``contradicted`` if one is, and else ``undecided``."""
    outcomes = {each.outcome for each in judgements}
    return "contradicted" if "contradicted" in outcomes else "confirmed" if outcomes == {"confirmed"} else "undecided"


def _finding(lead: Estimate, relative: bool) -> Finding:
    tie = neutral_value(relative)
    if lead.low > tie:
        return "confirmed"
    if lead.high < tie:
        return "contradicted"
    return "undecided"


def _finite(numbers: Sample | Iterable[float | Value]) -> dict[str, Value]:
    items = numbers.items() if isinstance(numbers, Mapping) else enumerate(numbers)
    values = {str(seed): each if isinstance(each, Value) else Value(float(each)) for seed, each in items}
    return {seed: each for seed, each in values.items() if math.isfinite(each.value)}


def _lead(first: list[Value], second: list[Value], relative: bool, alpha: float) -> Estimate:
    """Return ``first`` over or less ``second``, with an interval at the level ``1 - alpha``."""
    if not first:
        return Estimate(math.nan, math.nan, math.nan)
    mean, error, freedom = _paired(_scaled(first, relative), _scaled(second, relative))
    error = _widened(error, mean, first, second, relative)
    return _estimate(mean, error, freedom, relative, bound_of(first, second), alpha)
