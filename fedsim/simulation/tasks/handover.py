"""Decides when running tasks go to the pool. On a CPU this never changes a result, only the time that a run takes."""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection

from fedsim.core.event_queue import to_ns
from fedsim.simulation.network.transfers import ServerLink
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.simulation.state.run_state import RunState
from fedsim.strategy.base import Cutoff

GROUPS_AHEAD = 4
"""The results of a large model that a GPU keeps before they are due, in full groups. Only stragglers reach this."""


class Handover:
    """The running tasks that the pool does not have yet.

    A pool that trains in this process gets them when the first is due, so that it can train many together. A pool with
    workers gets them as soon as the run goes on after their start. Tasks of a large model go a few at a time.

    A task that is planned to end after a deadline, after its round or after the run is held back. If its update arrives
    nevertheless, it is trained then.

    A GPU's last bits depend on its groups. So it gets all tasks, and those of a small model only when the first is due.
    In this process, it gets a full group of a large model whenever an untrained task is due.

    Args:
        large_bytes: size of the model's vector if the model is large, otherwise 0.
    """

    def __init__(self, large_bytes: int) -> None:
        self._large_bytes = large_bytes
        self.waiting: dict[int, LiveTask] = {}
        """The tasks by id."""
        self.plans_changed = True
        """Whether a task has started, stopped or been continued since tasks were last chosen."""

    def choose(self, sim: RunState, running: Collection[LiveTask], link: ServerLink, due: LiveTask) -> list[LiveTask]:
        """Return the tasks to give to the pool now.

        Args:
            sim: the run.
            running: all tasks whose updates have not arrived.
            link: the server's link, which may delay them.
            due: the task whose result is needed now.
        """
        pool = sim.pool
        is_needed = due.id in self.waiting
        if not is_needed and not (pool.trains_in_background and self.waiting):
            return []
        limit = pool.tasks_at_once(self._large_bytes) if self._large_bytes else None
        if limit is None and not is_needed and not (self.plans_changed and pool.device == "cpu"):
            return []
        self.plans_changed = False
        tasks = self._wanted(sim, running, link, due) if pool.device == "cpu" else list(self.waiting.values())
        if limit is None:
            return tasks
        ahead = sum(task.result is not None or self.is_at_pool(task) for task in running)
        room = limit - ahead
        if pool.device != "cpu" and not pool.trains_in_background:
            room = min(limit, GROUPS_AHEAD * limit - ahead)
        return heapq.nsmallest(
            max(room, int(is_needed)),
            tasks,
            key=lambda task: (task is not due, task.paused_at is not None, task.arrives_at, task.client),
        )

    def is_at_pool(self, task: LiveTask) -> bool:
        """Return whether the pool has the task, and its result has not been fetched yet."""
        return task.input is not None and task.id not in self.waiting

    def due_times(self, sim: RunState, tasks: Collection[LiveTask]) -> dict[int, int]:
        """Return the times (ns) by id in whose order the pool should train tasks; none if the order does not matter."""
        # A round needs all of its updates. Only those of a large model make room for further tasks before its end.
        if not self._large_bytes and sim.strategy._round_cutoff() is not None:
            return {}
        return {task.id: task.arrives_at for task in tasks}

    def _wanted(self, sim: RunState, running: Collection[LiveTask], link: ServerLink, due: LiveTask) -> list[LiveTask]:
        """Return ``due`` if it is waiting, and the waiting tasks whose updates are planned to arrive in time."""
        cutoff, time_limit = sim.strategy._round_cutoff(), sim.limits.time_limit
        if link.carries_tasks:
            for task in self.waiting.values() if cutoff is None else running:
                link.update_plan(task, sim.queue.now)
        last = math.inf if time_limit is None else to_ns(time_limit)
        if cutoff is not None:
            last = min(last, _end_of_round(cutoff, running))
        return [
            task
            for task in self.waiting.values()
            if task is due or _arrival(task) <= (last if (own := task.arguments.deadline) is None else min(last, own))
        ]


def _arrival(task: LiveTask) -> float:
    """Return when the update of a task is planned to arrive (ns); infinity if it is lost or paused."""
    return task.arrives_at if task.stops_at is None and task.paused_at is None else math.inf


def _end_of_round(cutoff: Cutoff, running: Collection[LiveTask]) -> float:
    """Return when the strategy is expected to cancel the running tasks (ns)."""
    end = math.inf
    if cutoff.seconds is not None:
        start = max((max(task.arguments.dispatched_at, task.ready_at) for task in running), default=0)
        end = start + to_ns(cutoff.seconds)
    if cutoff.updates < len(running):
        end = min(end, sorted(map(_arrival, running))[max(cutoff.updates, 1) - 1])
    return end
