"""Follows which updates a strategy rejects and which it combines, so that a defence does what it says."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import wraps
from typing import Any

from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.federation import Federation, Reply


class DefenceError(ConfigError):
    """The model would include an update that the strategy has rejected or left out."""


class Verdicts:
    """What the strategy of one run has done with its updates. All sets have ids of tasks.

    Args:
        if_left_out: what an update does that is neither combined nor rejected; empty if this does no harm.
    """

    def __init__(self, if_left_out: str = "") -> None:
        self._if_left_out = if_left_out
        self.rejected: set[int] = set()
        self.begin_aggregate([])

    def begin_aggregate(self, replies: Sequence[Reply]) -> None:
        """Follow the updates that a synchronous ``aggregate`` gets now; none after its end."""
        self.jobs = {reply.task.id: reply.task.job for reply in replies}
        self.accepted: set[int] = set()
        self.weighted: list[set[int]] = []
        """The updates in each call of ``reply_weights``."""
        self.aggregated: list[tuple[set[int], weakref.ref[Tensor]]] = []
        """The updates and the result of each call of an included ``aggregate``."""

    def allowed(self, replies: Sequence[Reply], user: str) -> set[int]:
        """Return the tasks of updates that the function ``user`` combines; raise an error if one is rejected."""
        tasks = {reply.task.id for reply in replies}
        if rejected := tasks & self.rejected:
            raise DefenceError(f"{user} got the update of task {min(rejected)} after fed.reject; pass only the others")
        return tasks

    def check_result(self, name: str, model: Tensor) -> None:
        """Raise an error if ``model``, which the method ``name`` returns, includes an update that it should not."""
        if any(result() is model and tasks & self.rejected for tasks, result in self.aggregated):
            raise DefenceError(f"{name} returns a model with a rejected update; aggregate the others after fed.reject")
        aggregated = set().union(*(tasks for tasks, _ in self.aggregated))
        # A defence may compare each update with the mean of all, and then aggregate some.
        used = aggregated.union(*(tasks for tasks in self.weighted if tasks.isdisjoint(aggregated)))
        used_jobs = {job for task, job in self.jobs.items() if task in used}
        left_out = {task for task, job in self.jobs.items() if job in used_jobs} - used - self.rejected - self.accepted
        if left_out and self._if_left_out:
            raise DefenceError(
                f"{name} leaves out the update of task {min(left_out)}, {self._if_left_out}; pass it to fed.reject, or "
                "to fed.accept after you have used it yourself"
            )


OF_RUN: ContextVar[Verdicts | None] = ContextVar("verdicts", default=None)
"""The verdicts of the present run, for ``reply_weights``, which gets no federation."""


def note_weighted(replies: Sequence[Reply]) -> None:
    """Record a call of ``reply_weights``, and raise an error if it has a rejected update."""
    if (verdicts := OF_RUN.get()) is not None:
        tasks = verdicts.allowed(replies, "reply_weights()")
        if verdicts.jobs:
            verdicts.weighted.append(tasks)


def noting_updates(aggregate: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Decorate an included ``aggregate``, so that it records its calls and takes no rejected update."""

    @wraps(aggregate)
    def call(self: Any, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        if (verdicts := OF_RUN.get()) is None:
            return aggregate(self, fed, replies)
        tasks = verdicts.allowed(replies, f"{aggregate.__qualname__}()")
        model = aggregate(self, fed, replies)
        verdicts.aggregated.append((tasks, weakref.ref(model)))
        return model

    return call
