"""Tests the claims of a study on its final runs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import NamedTuple

from fedsim.core.records.directions import largest_difference
from fedsim.report.computed.late import LatePeriod, late_period
from fedsim.report.computed.measures import OWN, metric_value, over_folds, spans_decades
from fedsim.report.computed.run_metrics import how_diverged
from fedsim.report.computed.summaries import by_seed
from fedsim.report.computed.targets import Target, choose_target, cost_to_target
from fedsim.runs.grouping.cases import CLAIM_COSTS, Case, Claim
from fedsim.runs.grouping.folds import seed_of
from fedsim.runs.grouping.groups import Groups, prefer_finished
from fedsim.runs.grouping.paired import Sample, Value
from fedsim.runs.grouping.planned import Finding, Judgement, claim_outcome, judge
from fedsim.runs.own_rows import own_means


class PlannedComparison(NamedTuple):
    """The comparison of a claim's method with one rival in one case."""

    case: str
    """The label of the case; empty without scenarios and ``vary``."""
    against: str
    by: str
    """The measure of the claim, or ``own_rows`` for a metric if natural clients train alone."""
    target: Target | None
    """The metric and the level; None if all runs of the case have failed."""
    judgement: Judgement
    flaws: Mapping[str, str]
    """For each of the two labels that cannot win, the reason, such as ``has diverged``."""
    is_share: bool = False
    """Whether the numbers are a metric between 0 and 1."""
    remarks: Sequence[str] = ()
    """Sentences on unequal concurrency, and on why the general ranking has another result."""
    period: LatePeriod = LatePeriod()
    """The part of the runs that ``late`` covers."""


@dataclass(frozen=True)
class ClaimResult:
    """A claim of a study, with its comparisons."""

    claim: Claim
    comparisons: Sequence[PlannedComparison]

    @property
    def outcome(self) -> Finding:
        """``confirmed`` if all comparisons are, ``contradicted`` if one is, and else ``undecided``."""
        return claim_outcome(each.judgement for each in self.comparisons)


def claim_results(cases: Sequence[Case]) -> list[ClaimResult]:
    """Return the results of a study's claims. They hold for the study's own target, whichever a report shows."""
    claims, found = cases[0].claims, {case.label: case for case in cases}
    planned = {
        (case, frozenset((each.method, rival)), each.by)
        for each in claims
        for case in each.cases
        for rival in each.against
    }
    targets = {label: target_of(found[label]) for label in {case for case, _, _ in planned} if label in found}

    def compared(claim: Claim, case: str, rival: str, tests: int) -> PlannedComparison:
        groups = {label: found[case].groups.get(label, ()) if case in found else () for label in (claim.method, rival)}
        return _compare(groups, claim.by, targets.get(case), tests, cases[0].late_share)._replace(case=case)

    def judged(claim: Claim, tests: int) -> ClaimResult:
        comparisons = [compared(claim, case, rival, tests) for case in claim.cases for rival in claim.against]
        return ClaimResult(claim, comparisons)

    results = []
    for claim in claims:
        # A claim needs all its comparisons, so to confirm it they need no correction (an intersection-union test).
        result = judged(claim, min(len(claims), len(planned)))
        if result.outcome != "confirmed":
            result = judged(claim, len(planned))
        results.append(result)
    return results


def target_of(case: Case) -> Target:
    """Return the metric of a case, with the level that its study states."""
    level = case.targets[0] if case.targets else None
    groups = prefer_finished(case.groups)
    target = choose_target(groups, metric=case.metric, level=level, better=case.better, warn=lambda _: None)
    return replace(target, level=level, in_a_row=case.in_a_row, labels=case.labels, late_share=case.late_share)


def _compare(groups: Groups, by: str, target: Target | None, comparisons: int, share: float) -> PlannedComparison:
    """Compare the first of two groups with the second. ``share`` is the study's ``late_share``."""
    (method, rival), is_cost = groups, by in CLAIM_COSTS
    values, by = _values(groups, by, target) if target else ({label: {} for label in groups}, by)
    samples, flaws = _samples_and_flaws(groups, values)
    metric = "" if is_cost or target is None else target.metric
    judgement = judge(
        *samples,
        relative=is_cost or spans_decades(metric),
        larger_is_better=target is not None and not is_cost and target.larger_is_better,
        comparisons=comparisons,
        flawed=(method in flaws, rival in flaws),
    )
    most = largest_difference(metric, (each.value for sample in samples for each in sample.values()))
    period = late_period(chain.from_iterable(groups.values()), share)
    return PlannedComparison("", rival, by, target, _clipped(judgement, most), flaws, most == 1, period=period)


def _samples_and_flaws(
    groups: Groups, values: Mapping[str, Mapping[str, Value]]
) -> tuple[list[Sample], dict[str, str]]:
    """Return each group's numbers by seed, and by label the reason why a group cannot win."""
    expected = {key for runs in groups.values() for key in by_seed(runs)}
    samples, flaws = [], {}
    for label, own in values.items():
        # The mean of fewer folds would be measured on other rows.
        lacking = {seed_of(key) for key in expected - own.keys()}
        samples.append(over_folds({key: each for key, each in own.items() if seed_of(key) not in lacking}))
        if any(map(how_diverged, groups[label])):
            flaws[label] = "has diverged"
        elif lacking or not own:
            flaws[label] = f"lacks the result of {len(expected) - len(own) if own else 'all'} of its runs"
    return samples, flaws


def _clipped(judgement: Judgement, most: float) -> Judgement:
    """Return a judgement whose interval ends at the largest possible difference."""
    low, high = (min(max(end, -most), most) if math.isfinite(end) else end for end in judgement.effect[1:3])
    return judgement._replace(effect=judgement.effect._replace(low=low, high=high))


def _values(groups: Groups, by: str, target: Target) -> tuple[dict[str, dict[str, Value]], str]:
    """Return the finite numbers of finished runs by label, seed and fold, and the key of their measure."""
    own = own_means(groups, target.metric) if by not in CLAIM_COSTS and all(groups.values()) else {}
    values: dict[str, dict[str, Value]] = {label: {} for label in groups}
    for label, runs in groups.items():
        for at, (key, run) in enumerate(by_seed(runs).items()):
            if by in CLAIM_COSTS:
                value = cost_to_target(run, target, CLAIM_COSTS[by])
            else:
                value = Value(own[label][at]) if own else metric_value(run, target, by)
            if run.finished and value is not None and math.isfinite(value.value):
                values[label][key] = value
    return values, OWN if own else by
