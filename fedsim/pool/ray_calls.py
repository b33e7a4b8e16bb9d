"""The calls by which a Ray pool sends groups of tasks to its workers, and gets their results.

Groups and results are packed into **parts**, a list of byte arrays. A worker on the driver's machine exchanges parts
with the driver through a **region**, a piece of shared memory (:mod:`fedsim.pool.transport`). A large model or
message has a region of its own, which all these workers read (:mod:`fedsim.pool.ray_downloads`).

Workers keep no state from one group to the next. If a worker process dies, a new process is started, and the groups of
the dead one are trained again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from fedsim.core.errors import SimulationError, error_text, warn_once
from fedsim.pool.ray_actors import Actors, WorkerHandle
from fedsim.pool.ray_downloads import SharedDownloads, downloaded_tensors
from fedsim.pool.ray_queue import GROUPS_PER_WORKER, TaskGroup, TaskQueue
from fedsim.pool.recycling import RecycledMemory
from fedsim.pool.transport import STORED_BYTES, new_region, pack, unpack
from fedsim.training import TaskResult, out_of_memory_message

logger = logging.getLogger("fedsim")

MAXIMUM_RETRIES = 5
"""The largest number of times that a group is trained again after failures of its workers."""


class TrainingCalls:
    """The groups that are at the workers.

    Args:
        actors: the workers.
        queue: the source of groups, to which failed groups return.
        on_restart: called when a worker is replaced because it has died.
    """

    def __init__(self, actors: Actors, queue: TaskQueue, on_restart: Callable[[], None]) -> None:
        self._actors, self._ray, self._queue, self._on_restart = actors, actors.ray, queue, on_restart
        self.sent: dict[Any, TaskGroup] = {}
        """Groups that have been sent to a worker, by Ray's reference to their results."""
        self.seconds = 0.0
        """The total time for which workers have trained."""
        self._stored = WeakIdKeyDictionary()
        """References to the large tensors that are stored in Ray. An entry disappears when its tensor is deleted."""
        self._downloads = SharedDownloads()
        self.memory = RecycledMemory()
        """The memory into which results are received."""

    def send_groups(self) -> None:
        """Send groups from the queue to the workers with the smallest load."""
        started, formed = self._actors.started, self._queue.formed
        while formed:
            free = [worker for worker in started if worker.load + formed[0].load <= GROUPS_PER_WORKER]
            if not free:
                return
            self._send(formed.popleft(), min(free, key=lambda each: (each.load, each.number)))
        for load in range(GROUPS_PER_WORKER):
            free = [worker for worker in started if worker.load == load]
            groups = self._queue.take_groups(len(free), len(self._actors.handles), are_idle=not load)
            for group, worker in zip(groups, free, strict=False):
                self._send(group, worker)

    def _send(self, group: TaskGroup, worker: WorkerHandle) -> None:
        worker.load += group.load
        group.worker = worker
        self.sent[self._call(group, worker)] = group

    def _call(self, group: TaskGroup, worker: WorkerHandle) -> Any:
        """Send a group to a worker, and return Ray's reference to its results."""
        if worker.shares_memory:
            group.region = worker.regions.pop() if worker.regions else new_region()
        if group.region is not None:
            in_use = [download for other in self.sent.values() for download in other.downloads]
            tensors, group.downloads = self._downloads.share(group.tasks, in_use)
            try:
                places = group.region.write(pack(group.tasks, tensors))
            except OSError:  # no memory left
                group.region = None
            else:
                separate = [(each.region.address, each.places) for each in group.downloads]
                return worker.actor.train_in_region.remote(group.region.address, places, *separate)
        self._actors.raylet.check()
        large = downloaded_tensors(group.tasks, STORED_BYTES)
        return worker.actor.train.remote(pack(group.tasks, large), *map(self._store, large))

    def _store(self, tensor: Tensor) -> Any:
        """Store a tensor in Ray, unless this was done before, and return Ray's reference to the tensor."""
        if tensor not in self._stored:
            self._stored[tensor] = self._ray.put(pack(tensor))
        return self._stored[tensor]

    def clear(self) -> None:
        """Drop all groups that have been sent, and the memory that is kept for them and their results."""
        self.sent.clear()
        self._stored.clear()
        self._downloads = SharedDownloads()
        self.memory.release()

    def receive(self, reference: Any) -> dict[int, TaskResult]:
        """Return the results of a call that has ended, by task id. If they were lost, the group is trained again."""
        group = self.sent.get(reference)
        if group is None:  # it has just returned to the queue with the other group of its worker
            return {}
        worker = group.worker
        assert worker is not None
        self._actors.raylet.check()
        try:
            answer: Any = self._ray.get(reference)
        except self._ray.exceptions.RayError as error:
            if self._actors.sends_module(worker, error):
                worker.load, group.region = worker.load - group.load, None
                self._queue.formed.appendleft(self.sent.pop(reference))
            else:
                self._on_failed(reference, worker, error)
            return {}
        if group.region is not None:
            if isinstance(answer[0], tuple):  # places in the region; otherwise `answer` has the results themselves
                answer = group.region.read(answer)
            worker.regions.append(group.region)
        results, seconds = unpack(answer, allocate=self.memory.take)
        for text in results[0].logged:
            warn_once(text)
        del self.sent[reference]
        worker.load -= group.load
        self.seconds += seconds
        self._queue.measure(group.tasks, seconds)
        return {task.id: result for task, result in zip(group.tasks, results, strict=True)}

    def _on_failed(self, reference: Any, worker: WorkerHandle, error: Exception) -> None:
        """Put a group back into the queue, or all groups of its worker if the worker has died.

        Raises:
            SimulationError: if the group would fail again.
        """
        self._actors.check_ray()
        group = self.sent[reference]
        reason = self._failure_reason(group, worker, error)
        logger.warning("Ray worker %d failed on %s; they are trained again: %s", worker.number, group, reason)
        affected = [reference]
        if isinstance(error, self._ray.exceptions.RayActorError):
            affected = [each for each, other in self.sent.items() if other.worker is worker]
            self._on_restart()
            self._actors.restart(worker)
        else:
            worker.load -= group.load
        groups = [self.sent.pop(each) for each in affected]
        for group in groups:
            group.failures += 1
            group.region = None  # the old process may still write to it
        self._queue.formed.extendleft(reversed(groups))

    def _failure_reason(self, group: TaskGroup, worker: WorkerHandle, error: Exception) -> str:
        """Return why a group has failed, if another attempt may succeed.

        Raises:
            SimulationError: if memory ran out, if code in the worker raised an exception, or after too many failures.
        """
        errors, name = self._ray.exceptions, f"Ray worker {worker.number}"
        if isinstance(error, (errors.OutOfMemoryError, MemoryError)):
            raise SimulationError(f"{name}: {out_of_memory_message(len(group.tasks))} ({group})") from error
        # A RayTaskError wraps an exception that was raised in the worker, or an error of Ray.
        cause = getattr(error, "cause", None)
        is_from_worker = isinstance(error, errors.RayTaskError) and not isinstance(cause, errors.RayError)
        reason = cause if is_from_worker and cause is not None else error
        text = f"{type(reason).__name__}: {error_text(reason)}"
        if is_from_worker or group.failures >= MAXIMUM_RETRIES:
            raise SimulationError(f"{name} failed on {group}: {text}") from error
        return text
