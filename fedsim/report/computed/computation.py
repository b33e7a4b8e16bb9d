"""The computation of groups of runs, in gradients of single examples. It never depends on the simulator's speed."""

from __future__ import annotations

import math
from dataclasses import replace

from fedsim.core.records.costs import COMPUTATION, EXAMPLE_GRADIENTS, GRADIENTS_PER_STEP
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.measures import cost_ranking
from fedsim.report.computed.summaries import mean_cost
from fedsim.report.computed.targets import Target
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Interval, over_seeds
from fedsim.runs.grouping.paired import Estimate
from fedsim.runs.reference import is_reference

COMPUTATION_FIELDS = (GRADIENTS_PER_STEP, COMPUTATION, f"total_{COMPUTATION}")
"""The gradients of a local step, the computation until the target was first reached, and that of whole runs."""


def has_computation(comparison: Comparison) -> bool:
    """Return whether any group has counted its computation."""
    return any(counting_runs(comparison, label) for label in comparison.groups)


def counting_runs(comparison: Comparison, label: str) -> list[Run]:
    """Return the runs of a group if all have counted their computation, otherwise none. References have no costs."""
    runs = comparison.groups[label]
    return list(runs) if all(EXAMPLE_GRADIENTS in run.totals and not is_reference(run) for run in runs) else []


def computation_of(comparison: Comparison, label: str, target: Target) -> dict[str, Interval]:
    """Return the means over the seeds of a group, by the names in ``COMPUTATION_FIELDS``."""
    runs = counting_runs(comparison, label)
    per_step = [run.summary.get(GRADIENTS_PER_STEP) for run in runs]
    means = (
        over_seeds([each for each in per_step if isinstance(each, float)]),
        mean_cost(runs, target, EXAMPLE_GRADIENTS),
        over_seeds([run.totals[EXAMPLE_GRADIENTS] for run in runs]),
    )
    return dict(zip(COMPUTATION_FIELDS, means, strict=True))


def relative_computation(comparison: Comparison, label: str, target: Target) -> Estimate | None:
    """Return the ratio of a group's computation until the target to its baseline's, paired by seed; None if unknown."""
    baseline = comparison.baselines.get(label)
    if baseline is None:
        return None
    pair = {each: comparison.groups[each] for each in (label, baseline)}
    ranking = cost_ranking(replace(comparison, groups=pair, diverged={}), target, COMPUTATION)
    if not ranking.relative or len(ranking.samples) < 2:
        return None
    ratio = ranking.pair(label, baseline).estimate
    return None if math.isnan(ratio.value) else ratio
