"""The queue of a Ray pool: which tasks are trained next, and in which groups.

A **group** is what a worker trains in one call. Groups are formed when workers are free, from the tasks that are due
first. So a task that starts later can overtake others, and a forgotten task is never trained.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedsim.core.messages.name_lists import shortened
from fedsim.training import TaskInput

if TYPE_CHECKING:
    from fedsim.pool.ray_actors import WorkerHandle
    from fedsim.pool.ray_downloads import Download
    from fedsim.pool.transport import Region

GROUPS_PER_WORKER = 2
"""The largest number of groups at a worker: one in training, and one waiting."""

FULL_GROUP = 10
"""The largest number of tasks in a group of large models. Larger groups train no faster."""

FULL_GROUP_BYTES = 2**24
"""Groups of small models are larger, to send fewer messages: the parameters of all tasks in a group may have this
size."""

SHORT_SECONDS = 0.008
"""Tasks whose total time is shorter are not worth a message to a worker."""

LONG_SECONDS = 0.1
"""Beside a group that takes this long, the time of its messages does not matter."""


@dataclass(slots=True, eq=False)
class TaskGroup:
    """Tasks that a worker trains in one call."""

    tasks: list[TaskInput]
    worker: WorkerHandle | None = None
    """The worker to which the group was sent; None while the group is in the queue."""
    region: Region | None = None
    """The region with the tasks, and later with their results; None if both are sent through Ray."""
    failures: int = 0
    downloads: Sequence[Download] = ()
    """The shared tensors that the worker reads, which are not in :attr:`region`."""

    @property
    def load(self) -> int:
        """How many slots of a worker the group takes.

        If a worker dies, either of its two groups may be the reason. So a group whose training has failed takes all
        slots of the next worker.
        """
        return GROUPS_PER_WORKER if self.failures else 1

    def __str__(self) -> str:
        clients, ids = [task.client for task in self.tasks], [task.id for task in self.tasks]
        return f"clients {shortened(clients)}, tasks {shortened(ids)}"


class TaskQueue:
    """The tasks that no worker has yet.

    Args:
        group: the pool's setting ``group``.
        stacks: whether the tasks of a group are trained as a stack, which is faster than one by one.
    """

    def __init__(self, group: int | str | None, stacks: bool) -> None:
        self._group, self._stacks = group, stacks
        self.formed: deque[TaskGroup] = deque()
        """Groups that are sent as they are, before all other tasks: those of GPUs, and those that are repeated."""
        self._tasks: dict[int, TaskInput] = {}
        """The tasks without a group, by id."""
        self._order: list[tuple[int, int, int]] = []
        """A heap with the due time, the negative steps and the id of these tasks, and of discarded ones."""
        self._has_due_times = False
        self._costs: Counter[str] = Counter()
        """The total :func:`_cost_in_steps` of these tasks, by job: the name of a local rule."""
        self._step_seconds: dict[str, float] = {}
        """The last measured duration of a local step, by job."""

    def __contains__(self, task_id: int) -> bool:
        return task_id in self._tasks

    def add(self, tasks: Sequence[TaskInput], due: Mapping[int, int]) -> None:
        """Add tasks with the times at which they are due, by id. Without times, the longest task comes first."""
        self._has_due_times = bool(due)
        for task in tasks:
            self._tasks[task.id] = task
            self._costs[task.job] += _cost_in_steps(task)
            heapq.heappush(self._order, (due.get(task.id, 0), -task.steps, task.id))

    def add_as_groups(self, tasks: Sequence[TaskInput], workers: int) -> None:
        """Add tasks in groups that depend only on the arguments, for a GPU, where groups change the last bits."""
        size = self._group
        if not isinstance(size, int):
            size = min(_largest_group(tasks[0]), math.ceil(len(tasks) / workers))
        self.formed.extend(_deal(tasks, math.ceil(len(tasks) / size)))

    def discard(self, task_id: int) -> TaskInput | None:
        """Remove a task and return it; None if it has a group already."""
        task = self._tasks.pop(task_id, None)
        if task is not None:
            self._costs[task.job] -= _cost_in_steps(task)
            if not self._tasks:
                self._order.clear()
        return task

    def take(self, count: int | None = None) -> list[TaskInput]:
        """Remove and return the ``count`` tasks that are due first; None for all."""
        taken: list[TaskInput] = []
        while self._tasks and len(taken) != count:
            if (task := self.discard(heapq.heappop(self._order)[-1])) is not None:
                taken.append(task)
        return taken

    def take_groups(self, free: int, workers: int, are_idle: bool) -> list[TaskGroup]:
        """Remove and return at most one group for each free worker.

        Args:
            free: number of workers that can take a group.
            workers: number of all workers, including those that are starting.
            are_idle: whether the free workers have no group at all.
        """
        waiting = len(self._tasks)
        # An urgent task cannot overtake those that were sent ahead. In FedCompass, that cost 1 worker in 10.
        keeps_order = self._has_due_times and not self._stacks
        # A second group spares a worker the wait for the driver. But from a short queue it would leave nothing for the
        # worker that finishes first.
        sends_ahead = not keeps_order and waiting >= max(workers, FULL_GROUP)
        if not (free and waiting and (are_idle or sends_ahead)) or self.is_short():
            return []
        if isinstance(self._group, int):
            tasks = self.take(free * self._group)
            return _deal(tasks, math.ceil(len(tasks) / self._group))
        per_second = waiting / (self._expected_seconds() or math.inf)
        least = max(1, int(per_second * SHORT_SECONDS))
        size = max(math.ceil(waiting / workers), FULL_GROUP if self._stacks else 1)
        if keeps_order:
            size = min(size, int(per_second * LONG_SECONDS))
        size = min(max(size, least), _largest_group(next(iter(self._tasks.values()))))
        tasks = self.take(free * size)
        return _deal(tasks, min(free, len(tasks) // min(least, size)))

    def is_short(self) -> bool:
        """Return whether the driver would train all tasks in less time than it takes to send them."""
        return self._expected_seconds() < SHORT_SECONDS

    def _expected_seconds(self) -> float:
        """Return how long one process takes for all tasks (s); infinity if one of their jobs was never measured."""
        return sum(cost * self._step_seconds.get(job, math.inf) for job, cost in self._costs.items() if cost)

    def measure(self, tasks: Sequence[TaskInput], seconds: float) -> None:
        """Store how long a local step takes, given the duration of a whole group."""
        step_seconds = seconds / sum(map(_cost_in_steps, tasks))
        self._step_seconds.update(dict.fromkeys((task.job for task in tasks), step_seconds))


def _deal(tasks: Sequence[TaskInput], count: int) -> list[TaskGroup]:
    """Divide tasks into ``count`` groups that take about equally long."""
    # The longest tasks come first and go to different groups, so that each group gets as many long tasks.
    ordered = sorted(tasks, key=lambda task: (-task.steps, task.id))
    return [TaskGroup(ordered[first::count]) for first in range(count)]


def _largest_group(task: TaskInput) -> int:
    return max(FULL_GROUP, FULL_GROUP_BYTES // max(task.start.nbytes, 1))


def _cost_in_steps(task: TaskInput) -> int:
    """Return the duration of a task in units of a local step. Starting a task takes about as long as one step."""
    return task.steps + 1
