"""Estimates the costs of the runs that a dry run has found, from pilots of their settings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from fedsim.configuration.deriving import Composed
from fedsim.core.tensors.gpu import available_device
from fedsim.runs.estimates import pilot
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.runs.estimates.totals import Estimate, Remaining, add_up
from fedsim.runs.storage import final_states
from fedsim.runs.storage.checkpoint import USUAL_SECONDS
from fedsim.sweeps.estimating.pilot_processes import PlannedPilot, run_pilots, runs_at_once
from fedsim.sweeps.estimating.sampling import MOST_PILOTS, Sample, Variant
from fedsim.sweeps.forking.places import device_of

FROM_SIMILAR = f"Some methods have more than {MOST_PILOTS} kinds of runs; the others are estimated from similar ones."

ELSEWHERE = "The runs would be made by a launcher or a cluster, whose machines may be faster or slower."


class Work(NamedTuple):
    """A run that remains.

    Attributes:
        method: the label of its method.
        settings: its settings, or all among which a tuning or a search will choose.
        share: the share of its budget that is left.
        stage: runs of a later stage wait for all of an earlier one.
        keeps_state: whether a study keeps its last state if it is long.
    """

    method: str
    settings: Sequence[Composed]
    share: float = 1.0
    stage: int = 0
    keeps_state: bool = False


class Command(NamedTuple):
    """What the estimate needs of a sweep or a study besides its runs.

    Attributes:
        methods: the labels of all its methods.
        jobs: the number of runs at a time; None for the launcher's default.
        runs_here: whether it would use this machine.
        checks: the seconds that its checks have taken.
        upper_bounds: the reasons why fewer or shorter runs may suffice.
    """

    methods: Sequence[str]
    jobs: int | None
    runs_here: bool
    checks: float
    upper_bounds: Sequence[str] = ()


def estimate_work(work: Sequence[Work], command: Command) -> Estimate:
    """Run the pilots for some runs, and return the costs of all.

    Raises:
        ConfigError: if this machine lacks a GPU that the runs need.
        FedsimError: if a pilot fails.
    """
    if not work:
        return add_up([], 1, command.methods)
    distinct = {(each.method, id(run)): (each.method, run) for each in work for run in each.settings}
    sample = Sample(list(distinct.values()))
    for run in sample.pilots.values():
        available_device("pool.device", device_of(run))
    largest_stage = max(Counter(each.stage for each in work).values())
    at_once = runs_at_once(list(sample.pilots.values()), command.jobs, largest_stage)
    pilots = [
        PlannedPilot(variant.method, run, pilot.PILOT_SECONDS / len(sample.siblings(variant)))
        for variant, run in sample.pilots.items()
    ]
    measured = dict(zip(sample.pilots, run_pilots(pilots, at_once, command.jobs), strict=True))
    costs = {
        key: RunCost.mean([measured[each] for each in sample.nearest(Variant.of(method, run.values))])
        for key, (method, run) in distinct.items()
    }
    remaining, room = [], float(final_states.ALL_STATES)
    for each in work:
        possible = [costs[each.method, id(run)] for run in each.settings]
        cost = max(possible, key=lambda one: one.seconds) if command.upper_bounds else RunCost.mean(possible)
        is_kept = each.keeps_state and cost.seconds >= USUAL_SECONDS
        kept = cost.state if is_kept and cost.state <= min(room, final_states.LARGEST_STATE) else 0.0
        room -= kept
        remaining.append(Remaining(each.method, cost, each.share, each.stage, kept))
    notes = []
    if sample.is_partial:
        notes.append(FROM_SIMILAR)
    if not command.runs_here:
        notes.append(ELSEWHERE)
    return add_up(remaining, at_once, command.methods, command.upper_bounds, notes, command.checks)
