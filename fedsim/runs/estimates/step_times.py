"""Decides how much of each group of tasks a pilot trains, and computes the time of a local step from these passes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

WARM_UP_PASSES = 2
"""The first passes load libraries, try out the local rule, start workers and capture CUDA graphs."""

PASSES = 3
"""Groups that are too long are shortened so that about so many passes fill the time for measuring."""


class Pass(NamedTuple):
    """The training of one group of tasks."""

    tasks: int
    planned: int
    """The local steps that its tasks have in the real run."""
    steps: int
    """Those that the pilot has made."""
    seconds: float
    ended: float
    """The time of its end."""


class StepTimes:
    """The passes of one local rule, which are measured for about ``seconds`` after their warm-up."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.passes: list[Pass] = []
        self._shortest: Pass | None = None
        """A last pass with one step for each task, which shows the time that a task takes apart from its steps."""

    @property
    def is_warm(self) -> bool:
        """Whether a pass after the warm-up was measured."""
        return len(self.passes) > WARM_UP_PASSES

    @property
    def is_complete(self) -> bool:
        """Whether no further pass is needed."""
        return self._is_time_up() and not self._needs_shortest()

    @property
    def steps(self) -> int:
        """The local steps of all passes."""
        return sum(each.steps for each in (*self.passes, self._shortest) if each)

    def share_of(self, steps: int) -> float:
        """Return the share of a group's ``steps`` that the next pass makes; 0 for one step of each task."""
        if not self.passes or self._is_time_up():
            return 0.0
        last, seconds = self.passes[-1], self._seconds / PASSES
        if len(self.passes) < WARM_UP_PASSES:
            seconds /= 2
        expected = steps * last.seconds / max(last.steps, 1)
        return 1.0 if expected <= seconds else seconds / expected

    def add(self, made: Pass) -> None:
        """Record a pass."""
        if self._is_time_up():
            self._shortest = made
        else:
            self.passes.append(made)

    def seconds_per_step(self) -> float:
        """Return the time of a step in a warm run whose tasks have their full length."""
        total = _sum(self._measured())
        if not total.steps:
            return 0.0
        per_task = 0.0
        if self._shortest is not None and total.steps > total.tasks:
            of_first_step = self._shortest.seconds / self._shortest.tasks
            of_further_step = (total.seconds - total.tasks * of_first_step) / (total.steps - total.tasks)
            if 0 < of_further_step < of_first_step:  # otherwise the noise is larger than the difference
                per_task = of_first_step - of_further_step
        of_tasks = total.tasks * per_task
        return (total.seconds - of_tasks) / total.steps + of_tasks / max(total.planned, total.steps)

    def _measured(self) -> list[Pass]:
        """Return the later passes. A GPU also captures graphs after its warm-up, for batches of rarer sizes."""
        warm = self.passes[WARM_UP_PASSES:] or self.passes[-1:]
        return warm[len(warm) // 3 :]

    def _is_time_up(self) -> bool:
        if not self.is_warm:
            return False
        first, last = self.passes[WARM_UP_PASSES], self.passes[-1]
        if first is last:  # the time between two passes may have been that of a slow server
            return first.seconds >= self._seconds
        return last.ended - first.ended + first.seconds >= self._seconds

    def _needs_shortest(self) -> bool:
        if self._shortest is not None or self.passes[-1].steps >= self.passes[-1].planned:
            return False
        return self.passes[-1].steps > self.passes[-1].tasks


def _sum(passes: Sequence[Pass]) -> Pass:
    return Pass(
        sum(each.tasks for each in passes),
        sum(each.planned for each in passes),
        sum(each.steps for each in passes),
        sum(each.seconds for each in passes),
        ended=0.0,
    )
