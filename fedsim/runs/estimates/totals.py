"""Adds up the costs of the runs that remain, for each method and in all, and lays them out as a table."""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from fedsim.core.errors import one_line
from fedsim.data.summary import counted
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.runs.listing.plan_table import wrapped
from fedsim.runs.results import format_seconds

AT_MOST, AT_LEAST = "at most", "at least"


class Remaining(NamedTuple):
    """A run that has to be made or continued.

    Attributes:
        method: the label of its row.
        cost: that of the whole run.
        share: the share of its budget that is left.
        stage: runs of a later stage wait for all of an earlier one.
        kept: the bytes of a last state that stays on the disk, in addition to ``cost.files``.
    """

    method: str
    cost: RunCost
    share: float = 1.0
    stage: int = 0
    kept: float = 0.0

    @property
    def seconds(self) -> float:
        """The time of its process."""
        return self.cost.start + self.share * (self.cost.seconds - self.cost.start)


class Total(NamedTuple):
    """What some runs will cost.

    Attributes:
        runs: how many remain.
        steps: their local steps.
        seconds: their part of the command's time.
        memory, gpu_memory: the peak in bytes, with as many of them at a time as the command allows.
        disk: the peak in bytes, with the checkpoints of those that run.
    """

    runs: int
    steps: int
    seconds: float
    memory: float
    gpu_memory: float
    disk: float


@dataclass(frozen=True)
class Estimate:
    """What a command will cost on this machine.

    Attributes:
        methods: the costs of each method.
        total: those of all.
        at_once: the number of runs at a time.
        bound: ``at most`` or ``at least`` if the runs may be shorter or longer; otherwise empty.
        notes: sentences that say why, and what else the figures assume.
    """

    methods: Mapping[str, Total]
    total: Total
    at_once: int
    bound: str = ""
    notes: Sequence[str] = ()

    def __str__(self) -> str:
        if not self.total.runs:
            return "estimate: no run remains"
        time = f"{self.bound or 'about'} {format_duration(self.total.seconds)}"
        lines = [f"estimate: {time} on this machine, with {counted(self.at_once, 'run')} at a time", *self.notes]
        return "\n".join([*self._table(), *(each for line in lines for each in wrapped(line))])

    def _table(self) -> list[str]:
        rows = [["method", "runs", "local steps", "time", "memory", "GPU memory", "disk"]]
        for name, each in (*self.methods.items(), ("total", self.total)):
            sizes = map(format_size, (each.memory, each.gpu_memory, each.disk))
            rows.append([one_line(name), str(each.runs), f"{each.steps:,}", format_duration(each.seconds), *sizes])
        if not self.total.gpu_memory:
            rows = [[*row[:-2], row[-1]] for row in rows]
        first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
        return ["  ".join([name.ljust(first), *map(str.rjust, cells, widths)]) for name, *cells in rows]


def add_up(
    runs: Sequence[Remaining], at_once: int, methods: Sequence[str] = (), upper_bounds: Sequence[str] = (),
    notes: Sequence[str] = (), checks: float = 0.0,
) -> Estimate:  # fmt: skip
    """Return the estimate for some runs, in the order in which they start.

    Args:
        runs: the runs that remain.
        at_once: how many of them run at a time.
        methods: labels that get a row even if none of their runs remains.
        upper_bounds: the reasons why fewer or shorter runs may suffice.
        notes: further sentences.
        checks: the seconds that the command takes before its first run.
    """
    stages = sorted({each.stage for each in runs})
    seconds = sum(_makespan([each.seconds for each in runs if each.stage == stage], at_once) for stage in stages)
    total = _total(runs, at_once, seconds + checks if runs else 0.0)
    of_processes, totals = sum(each.seconds for each in runs), {}
    for label in dict.fromkeys([*methods, *(each.method for each in runs)]):
        own = [each for each in runs if each.method == label]
        totals[label] = _total(own, at_once, total.seconds * sum(each.seconds for each in own) / (of_processes or 1))
    ends = dict.fromkeys(f"{each.cost.ends_by} may end runs early" for each in runs if each.cost.ends_by)
    if any(each.cost.is_open for each in runs):
        why = "This is a lower bound, because a run has no budget such as rounds, or its pilot has used none of it."
        return Estimate(totals, total, at_once, AT_LEAST, [why, *notes])
    if reasons := [*upper_bounds, *ends]:
        why = f"This is an upper bound, because {', and '.join(reasons)}."
        return Estimate(totals, total, at_once, AT_MOST, [why, *notes])
    return Estimate(totals, total, at_once, "", notes)


def _makespan(durations: Sequence[float], at_once: int) -> float:
    """Return when the last run ends, if each starts as soon as a process is free."""
    free = [0.0] * at_once
    for seconds in durations:
        heapq.heapreplace(free, free[0] + seconds)
    return max(free)


def _total(runs: Sequence[Remaining], at_once: int, seconds: float) -> Total:
    def peak(field: str) -> float:
        by_stage: dict[int, list[float]] = {}
        for each in runs:
            by_stage.setdefault(each.stage, []).append(getattr(each.cost, field))
        return max((sum(heapq.nlargest(at_once, sizes)) for sizes in by_stage.values()), default=0.0)

    steps = round(sum(each.share * each.cost.steps for each in runs))
    base_models = {round(each.cost.base_model) for each in runs}  # each is stored once
    disk = sum(each.cost.files + each.kept for each in runs) + sum(base_models) + peak("checkpoints")
    return Total(len(runs), steps, seconds, peak("memory"), peak("gpu_memory"), disk)


def format_duration(seconds: float) -> str:
    """Return :func:`format_seconds`, or a number of days for more than three."""
    days = seconds / 86_400
    return f"{days:,.1f} days" if days > 3 else format_seconds(seconds)


def format_size(size: float) -> str:
    """Return a number of bytes in MB or GB."""
    return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{size / 1e6:.1f} MB"
