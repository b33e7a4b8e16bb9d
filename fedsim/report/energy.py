"""The energy of groups of runs: joules to the target, the share that was wasted, and the largest use of one client."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.report.comparison import Comparison, Target, first_reaching
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Interval, over_seeds
from fedsim.runs.reference import is_reference

ENERGY_FIELDS = ("joules", "total_joules", "wasted_share", "largest_client_joules", "joules_difference")
"""Joules until the target was first reached; three numbers of whole runs; and the difference of the first number from
the baseline, paired by seed."""


def has_energy(comparison: Comparison) -> bool:
    """Return whether any run has counted its energy."""
    return any(_counts(run) for runs in comparison.groups.values() for run in runs)


def energy_of(comparison: Comparison, label: str, target: Target) -> dict[str, Interval]:
    """Return the means over the seeds of a group, by the names in ``ENERGY_FIELDS``."""
    runs = [run for run in comparison.groups[label] if _counts(run)]
    totals = [run.totals for run in runs]
    own = _to_target(runs, target)
    baseline = (
        _to_target(comparison.groups[comparison.baselines[label]], target) if label in comparison.baselines else {}
    )
    values = (
        list(own.values()),
        [each["joules"] for each in totals],
        [each["wasted_joules"] / each["joules"] for each in totals if each["joules"]],
        [each["largest_client_joules"] for each in totals],
        [joules - baseline[seed] for seed, joules in own.items() if seed in baseline],
    )
    return dict(zip(ENERGY_FIELDS, map(over_seeds, values), strict=True))


def _counts(run: Run) -> bool:
    """Return whether a run has joules that mean something. Like its time, those of a reference do not."""
    return {"joules", "wasted_joules", "largest_client_joules"} <= run.totals.keys() and not is_reference(run)


def _to_target(runs: Sequence[Run], target: Target) -> dict[str, float]:
    """Return the joules until the target was first reached, by the seeds that have reached it."""
    measured = [run for run in runs if _counts(run) and all(map(run.has_metric, ("joules", target.selection_column)))]
    rows = {run: first_reaching(run, target) for run in measured}
    return {str(run.seed): float(run.column("joules")[row]) for run, row in rows.items() if row is not None}
