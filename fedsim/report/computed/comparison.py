"""Computes the numbers of a report: metrics of groups of runs, and time, rounds and traffic until they reach a target.

The runs of a *group* differ only in their seed. There are three steps:

1. ``targets`` chooses the *target*, a level of a metric such as an accuracy of 0.8.
2. ``baselines`` finds the *baseline* of each group, another group from which differences are computed.
3. :func:`compare` computes everything else: means over the seeds of each group, with 95 % t-intervals, and differences
   between each run and the baseline's run of the same seed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from fedsim.core.records.costs import BACKHAUL
from fedsim.report.computed.run_metrics import how_diverged
from fedsim.report.computed.summaries import Summary, Totals, difference, mean_cost, summarise, totals
from fedsim.report.computed.targets import Target
from fedsim.runs import Run
from fedsim.runs.grouping.folds import run_key
from fedsim.runs.grouping.groups import Groups, Interval, over_seeds, without_references
from fedsim.runs.guarantee import Guarantee


def backhaul_of(comparison: Comparison, label: str, target: Target) -> dict[str, Interval]:
    """Return a group's bytes on the backhaul until the target and in whole runs; nothing if no run has edge servers."""
    if not any(BACKHAUL in run.totals for runs in comparison.groups.values() for run in runs):
        return {}
    runs = [run for run in comparison.groups[label] if BACKHAUL in run.totals]
    total = over_seeds([run.totals[BACKHAUL] for run in runs])
    return {BACKHAUL: mean_cost(runs, target, BACKHAUL), f"total_{BACKHAUL}": total}


@dataclass(frozen=True, repr=False)
class Comparison:
    """All numbers of a report."""

    groups: Groups
    targets: Sequence[Target]
    """One or several levels of the same metric."""
    summaries: Sequence[Mapping[str, Summary]]
    """For each target, the summary of each group."""
    baselines: Mapping[str, str]
    """The label of the baseline for each group that has one."""
    differences: Sequence[Mapping[str, Summary]]
    """For each target, the difference of each group from its baseline, if it has one."""
    totals: Mapping[str, Totals]
    worst: Mapping[str, Interval]
    """The final metric, averaged over the worst tenth of the clients, for groups with this metric."""
    diverged: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """For groups with runs whose loss has exploded: the result of ``how_diverged`` by seed."""
    guarantees: Mapping[str, Guarantee] = field(default_factory=dict)
    """For groups with privacy: the guarantee of the run with the largest epsilon."""

    @property
    def target(self) -> Target:
        """The first target."""
        return self.targets[0]

    @property
    def time_unit(self) -> str:
        """The unit of times: ``virtual s`` for simulations, ``wall s`` for deployments, and ``s`` for both together."""
        clocks = {run.clock for runs in self.groups.values() for run in runs}
        return f"{clocks.pop()} s" if len(clocks) == 1 else "s"

    def __repr__(self) -> str:
        finals = (f"{label!r}: {each.final.mean:.4g}" for label, each in self.summaries[0].items())
        return f"Comparison(final {self.target.metric}: {{{', '.join(finals)}}})"


def compare(groups: Groups, targets: Sequence[Target], baselines: Mapping[str, str]) -> Comparison:
    """Compute all numbers of a report.

    Args:
        groups: runs by label.
        targets: one or several levels of the same metric.
        baselines: the result of :func:`~fedsim.report.computed.baselines.find_baselines`.
    """
    worst = {label: _worst_tenth(runs, targets[0]) for label, runs in without_references(groups).items()}
    diverged = {
        label: {run_key(run): how for run in runs if (how := how_diverged(run))} for label, runs in groups.items()
    }
    return Comparison(
        groups,
        targets,
        summaries=[{label: summarise(runs, target) for label, runs in groups.items()} for target in targets],
        baselines=baselines,
        differences=[
            {label: difference(groups[label], groups[baseline], target) for label, baseline in baselines.items()}
            for target in targets
        ],
        totals={label: totals(runs) for label, runs in groups.items()},
        worst={label: interval for label, interval in worst.items() if interval.n},
        diverged={label: seeds for label, seeds in diverged.items() if seeds},
        guarantees={label: weakest for label, runs in groups.items() if (weakest := _weakest_guarantee(runs))},
    )


def _weakest_guarantee(runs: Sequence[Run]) -> Guarantee | None:
    """Return the guarantee with the largest epsilon, or one whose epsilon does not hold; None without privacy."""
    guarantees = [each for run in runs if (each := run.guarantee)]
    if not guarantees:
        return None
    weakest = max(guarantees, key=lambda each: (each.neighbours is None, each.epsilon))
    gaps = dict.fromkeys(name for each in guarantees for name in each.not_covered)  # they may differ between seeds
    return replace(weakest, not_covered=tuple(gaps))


def _worst_tenth(runs: Sequence[Run], target: Target) -> Interval:
    """Return the final metric, averaged over the worst tenth of the clients; over 0 seeds if no run has this metric."""
    name, sign = f"{target.metric}_worst", 1 if target.larger_is_better else -1
    ends = [(run.column(name)[-1], run.column(target.metric)[-1]) for run in runs if run.has_metric(name)]
    # A run that has assumed the other direction has stored the best tenth.
    if any(sign * (worst - mean) > 0 and not math.isclose(worst, mean, rel_tol=1e-6) for worst, mean in ends):
        return over_seeds([])
    return over_seeds([float(worst) for worst, _ in ends])
