"""The Ray pool: trains tasks in worker processes, on this machine or on a cluster.

The **driver** is the process of the simulation. A task passes through the pool in these steps:

1. :meth:`RayPool.submit` puts it into a queue, in the order in which tasks are due (:mod:`~fedsim.pool.ray_queue`).
2. A free worker (:mod:`~fedsim.pool.ray_actors`) gets a group of the first tasks (:mod:`~fedsim.pool.ray_calls`).
3. :meth:`RayPool.result` and :meth:`RayPool.ready` handle the reports of the workers: that a worker has started, has
   trained a group, or has failed. The results of the tasks are stored until the simulation collects them.

Tasks whose total time is a few milliseconds stay in the queue. If one of them is due before there are more, the driver
trains them, because sending them would take longer. If Ray itself exits, the pool sets ``why_no_workers``, and the
driver trains the tasks until the run can stop; with GPUs the run ends.
"""

from __future__ import annotations

import atexit
import logging
import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, ClassVar

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.checks import check_bool, check_optional_int, check_optional_number
from fedsim.core.errors import ConfigError, PoolLostError, SimulationError
from fedsim.core.process import cores
from fedsim.core.process.gpus import gpus_of_sweep, visible_gpus
from fedsim.core.randomness import Randomness
from fedsim.pool.base import BYTES_AT_ONCE, Pool, WorkerTimes, no_result
from fedsim.pool.connection import WORKERS_PER_CORE, can_grow, can_leave_failed_node, connect, import_ray
from fedsim.pool.inline import InlinePool
from fedsim.pool.job import job_address
from fedsim.pool.ray_actors import Actors, WorkerHandle
from fedsim.pool.ray_calls import TrainingCalls
from fedsim.pool.ray_evaluation import SharedEvaluation
from fedsim.pool.ray_gpus import (
    STEPS_PER_GPU,
    Placement,
    Resources,
    gpus_for,
    resources_of_nodes,
    room_for_workers,
    share_for,
    usable_gpus,
    workers_on,
)
from fedsim.pool.ray_queue import GROUPS_PER_WORKER, TaskQueue
from fedsim.problems import Problem
from fedsim.problems.evaluating.evaluator import Assistance
from fedsim.training import TaskInput, TaskResult

logger = logging.getLogger("fedsim")

POLL_SECONDS = 0.008
"""A driver that does not have to wait handles the workers' reports at this interval. Each poll takes time, and the
tasks of an interval can share a group."""


class RayPool(Pool):
    """Trains tasks in Ray workers: single-threaded processes that run until the end of the simulation.

    Args:
        workers: number of workers; None starts a worker for each core that this process may use, or for each core
            that a cluster has at the start; with GPUs, see ``gpus_per_worker``. An autoscaler adds nodes for more.
        address: a running cluster to join from one of its nodes (``"auto"`` finds it). None joins the cluster of a Ray
            job, and otherwise starts a private Ray and stops it at the end.
        gpus_per_worker: number of GPUs that each worker reserves, for example 0.5. Without ``workers``, as many workers
            start as fit on the GPUs. None reserves no GPU with ``device="cpu"``. With ``device="cuda"`` None divides
            all GPUs evenly among ``workers``, or starts a worker for each GPU if ``workers`` is None, too.
        group: largest number of tasks to train together; ``"auto"`` divides the tasks evenly among the workers. On a
            CPU this never changes results.
        device: ``cpu``; ``cuda`` for the GPUs that Ray assigns; or one GPU such as ``cuda:1`` for all workers, of
            which there is then one by default.
        kernel: the code for linear layers on a CPU: ``native``, ``torch``, or ``auto`` for native where it is built.
        mixed: whether to use workers whose results differ in the last bits from those of this process, because they
            have another processor, GPU or other libraries. Results then depend on which worker trains which task.
            The manifest lists all kinds of workers.
        fused_attention: whether a GPU may train attention by fused kernels. They need far less memory for long texts.
            The run stays deterministic if all operations of the model are.
        deterministic: False leaves torch's flags for a GPU as they are, such as cuDNN's autotuning.
        thread_safe: states that your module, loss and local rule keep nothing from one call to the next. Without it,
            your code runs as a CUDA graph only if a check finds no side effects.
        graphs: whether a GPU replays gradients as CUDA graphs, for several clients at once, where the model allows it.

    Raises:
        ConfigError: if a setting is wrong, or the kernel is not built.
    """

    name = "ray"
    trains_in_background: ClassVar[bool] = True

    def __init__(
        self,
        workers: int | None = None,
        address: str | None = None,
        gpus_per_worker: float | None = None,
        group: int | str = "auto",
        device: str = "cpu",
        kernel: str = "auto",
        mixed: bool = False,
        fused_attention: bool = False,
        deterministic: bool = True,
        thread_safe: bool = False,
        graphs: bool = False,
    ) -> None:
        super().__init__(group, device, kernel, fused_attention, deterministic, thread_safe, graphs)
        if self.thread_safe and self.device == "cpu":
            raise ConfigError("thread_safe=true: has no effect on a CPU, where a worker has one thread; leave it out")
        if self.thread_safe and not self.graphs:
            raise ConfigError(
                f"thread_safe=true: has no effect with device={self.device} unless graphs=true; leave it out"
            )
        self.mixed = check_bool("mixed", mixed)
        self.workers = check_optional_int("workers", workers, minimum=1, maximum=4096)
        self.address = address
        self.gpus_per_worker = gpus = check_optional_number("gpus_per_worker", gpus_per_worker, minimum=0, maximum=8)
        if self.device == "cuda" and gpus == 0:
            raise ConfigError(f"gpus_per_worker={gpus_per_worker}: must be > 0 with device=cuda, or null")
        if ":" in self.device and gpus:
            raise ConfigError(f"gpus_per_worker={gpus_per_worker}: lets Ray choose the GPUs; use device=cuda, or null")
        if gpus is not None and gpus > 1 and not gpus.is_integer():
            raise ConfigError(f"gpus_per_worker={gpus_per_worker}: must be a fraction of one GPU or a whole number")
        if gpus and gpus * STEPS_PER_GPU < 1:
            raise ConfigError(f"gpus_per_worker={gpus_per_worker}: must be at least {1 / STEPS_PER_GPU:g}, or null")
        self.restarts = 0
        """How many workers have been replaced because they died."""
        self._connection = ExitStack()
        self._actors: Actors | None = None
        """The workers, while the pool is open. So long, the next three attributes exist, too."""
        self._queue: TaskQueue
        self._calls: TrainingCalls
        self._evaluation: SharedEvaluation
        self._used_workers: dict[tuple[tuple[str, str], ...], set[int]] = {}
        """The numbers of all workers used so far, by their arithmetic."""
        self._planned_workers = 1
        """For how many workers the groups of a GPU are formed. Workers that are missing must not change the bits."""
        self._last_poll = 0.0
        self._due: Mapping[int, int] = {}
        """When the tasks of the next call of :meth:`submit` are due, by id."""
        self._unfinished: dict[int, TaskInput] = {}
        """Submitted tasks without a result, by id. :meth:`forget` removes a task."""
        self._results: dict[int, TaskResult] = {}
        """Results that the simulation has not collected yet, by task id."""
        self._inline = InlinePool(group, kernel=kernel, threads=1)
        """Trains tasks in the driver."""

    @property
    def _handles(self) -> list[WorkerHandle]:
        return [] if self._actors is None else self._actors.handles

    @override
    def identity(self) -> dict[str, Any]:
        identity = super().identity() | ({"mixed": True} if self.mixed else {})
        if self.device == "cpu":
            return identity
        identity["workers"] = self.workers
        if self.workers is None and self.gpus_per_worker:  # it decides their number
            identity["gpus_per_worker"] = self.gpus_per_worker
        return identity

    @override
    def description(self) -> dict[str, Any]:
        used = [{"workers": sorted(numbers), **dict(kind)} for kind, numbers in self._used_workers.items()]
        return super().description() | {"workers": used}

    @override
    def _worker_times(self) -> WorkerTimes:
        assert self._actors is not None
        return WorkerTimes(len(self._handles), self._calls.seconds, self._evaluation.delay, self._actors.start_delay)

    # ---- start and end ---------------------------------------------------------------------------

    @override
    def open(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None:
        if self._actors is not None:
            raise ConfigError("pool: this pool is in use by another run; create a pool for each run")
        ray = import_ray()
        actors = Actors(ray, self, self.mixed)
        actors.prepare(problem, jobs, randomness)
        self._connection = self._connect(ray)
        self._actors, actors.used, self.why_no_workers = actors, self._used_workers, ""
        try:
            placement = self._placement(ray)
            actors.start(placement)
            if self.device == "cpu":
                # A resumed run may have changed both.
                self._inline.kernel, self._inline._given_library = self.kernel, self._library
                self._inline.open(problem, jobs, randomness)
                self.how_trained = self._inline.how_trained  # workers train in the same way
        except BaseException:
            self.close()
            raise
        self._planned_workers = placement.workers
        if gpus_of_sweep() and self._fills_gpus:  # its share depends on the other runs
            self._planned_workers = self._workers_of_machine(gpus_of_sweep())
        self._queue = TaskQueue(self.group, self._inline._trains_in_stacks)
        self._calls = TrainingCalls(actors, self._queue, self._count_restart)
        self._evaluation = SharedEvaluation(actors, self._calls.memory.release)

    def _count_restart(self) -> None:
        self.restarts += 1

    @property
    def _reserves_gpus(self) -> bool:
        return self.device == "cuda" or bool(self.gpus_per_worker)

    @property
    def _fills_gpus(self) -> bool:
        """Whether the number of workers follows from the number of GPUs."""
        return self.workers is None and self._reserves_gpus

    def _workers_of_machine(self, gpus: int) -> int:
        """Return how many workers fill the GPUs of a private Ray."""
        return min(workers_on(gpus, self.gpus_per_worker or 1.0), WORKERS_PER_CORE * cores())

    def _connect(self, ray: Any) -> ExitStack:
        is_private = not ray.is_initialized() and self.address is None and job_address() is None
        # Ray itself would count a GPU with several MIG slices once.
        gpus = len(visible_gpus()) if is_private and self._reserves_gpus else 0
        if not gpus:
            return connect(ray, self.address, self.workers)
        return connect(ray, None, self.workers or self._workers_of_machine(gpus), gpus)

    def _placement(self, ray: Any) -> Placement:
        """Return the number of workers and their places in the connected Ray.

        Raises:
            ConfigError: if the workers do not fit. A cluster may be too small, because an autoscaler adds nodes for
                waiting workers.
        """
        nodes = resources_of_nodes(ray)
        total = {name: sum(node.get(name, 0) for node in nodes) for name in ("CPU", "GPU")}
        try:
            placement = Placement(ray, *self.worker_resources(total, nodes))
        except ConfigError:
            if ":" in self.device or not can_grow():
                raise
            return Placement(ray, *self._request_for_autoscaler(nodes))
        if ":" in self.device:
            placement.use_named_gpu(self.device)
        elif self._reserves_gpus and None in (self.workers, self.gpus_per_worker):  # with both, the rest stays free
            placement.spread_over(usable_gpus(nodes))
        return placement

    def worker_resources(self, total: Resources, nodes: Sequence[Resources] = ()) -> tuple[int, float]:
        """Return the number of workers, and how many GPUs each worker reserves.

        Args:
            total: the resources of all nodes together, such as ``{"CPU": 8, "GPU": 1}``.
            nodes: the resources of each node; default: one node has all.

        Raises:
            ConfigError: if the workers do not fit on Ray's cores and GPUs.
        """
        all_cores, gpus = int(total.get("CPU", 0)), int(total.get("GPU", 0))
        if self.device == "cuda" and not gpus:
            raise ConfigError("pool.device=cuda: Ray has no GPU; use device=cpu")
        nodes = nodes or [total]
        reserved = self._reserved_gpus(nodes)
        room = room_for_workers(nodes, reserved)
        count = self.workers or (1 if ":" in self.device else max(1, room))
        if count > all_cores:
            raise ConfigError(f"pool.workers={count}: each needs a core, Ray has {all_cores}")
        if count <= room:
            return count, reserved
        remedy = f"use at most pool.workers={room}, or a smaller share" if room else "reserve fewer GPUs"
        if (needed := gpus_for(count, reserved)) > gpus:
            fault = f"{count} workers need {needed} GPUs" if count > 1 else "one worker does not fit"
            raise ConfigError(f"pool.gpus_per_worker={reserved:g}: {fault}, Ray has {gpus}; {remedy}")
        raise ConfigError(
            f"pool.workers={count}: each needs a core and {reserved:g} GPU on one node, and Ray has room for {room}; "
            f"{remedy}"
        )

    def _reserved_gpus(self, nodes: Sequence[Resources]) -> float:
        """Return how many GPUs each worker reserves."""
        if self.gpus_per_worker is not None or self.device != "cuda":
            return self.gpus_per_worker or 0.0
        return share_for(math.ceil((self.workers or 1) / max(usable_gpus(nodes), 1)))

    def _request_for_autoscaler(self, nodes: Sequence[Resources]) -> tuple[int, float]:
        """As :meth:`worker_resources`, for a cluster that is too small so far."""
        reserved = self.gpus_per_worker or float(self.device == "cuda")
        count = self.workers or 1
        logger.warning(
            "pool.workers=%d: needs %d CPU and %d GPU, and the Ray cluster has room for %d workers so far; training "
            "begins with the first worker", count, count, gpus_for(count, reserved), room_for_workers(nodes, reserved),
        )  # fmt: skip
        return count, reserved

    @override
    def close(self) -> None:
        actors, self._actors = self._actors, None
        if actors is None:
            return
        actors.stop()
        for name in ("_queue", "_calls", "_evaluation"):  # they have tasks, the problem and references of Ray
            vars(self).pop(name, None)
        if actors.raylet.has_exited() and not can_leave_failed_node():
            atexit.register(self._connection.pop_all().close)
        actors.raylet.close()
        self._connection.close()
        if sys.exception() is None and actors.are_outdated():
            logger.warning(
                "pool=ray: the model, the loss or a value that they read has changed during the run, but not in the "
                "workers; send such values in the messages of the strategy, or use pool=inline"
            )
        self._unfinished.clear()
        self._results.clear()
        self._inline.close()

    # ---- from submitted tasks to results ---------------------------------------------------------

    @override
    def tasks_at_once(self, model_bytes: int) -> int | None:
        if self.device != "cpu":  # there the groups change the last bits
            return None
        return max(len(self._handles), 1) * max(GROUPS_PER_WORKER, BYTES_AT_ONCE // model_bytes)

    @override
    def _expect_due_times(self, due: Mapping[int, int]) -> None:
        self._due = due

    @override
    def submit(self, tasks: Sequence[TaskInput]) -> None:
        if not tasks:
            return
        self._unfinished.update((task.id, task) for task in tasks)
        if self.device == "cpu":
            self._queue.add(tasks, self._due)
        else:
            self._queue.add_as_groups(tasks, self._planned_workers)
        self._poll()

    @override
    def ready(self, task_ids: Sequence[int]) -> dict[int, TaskResult]:
        missing = [task_id for task_id in task_ids if task_id in self._unfinished]
        if not missing:
            self._poll()
        elif self._is_for_driver(missing):
            self._train_inline()
        else:
            self._handle_reports(blocks=False)
        return {task_id: self._results.pop(task_id) for task_id in task_ids if task_id in self._results}

    @override
    def result(self, task_id: int) -> TaskResult:
        if self._actors is not None:
            # Workers without tasks report nothing, so the time without a report only counts from now.
            self._actors.last_report = time.monotonic()
        while task_id not in self._results:
            if task_id not in self._unfinished:
                raise no_result(task_id)
            if self._is_for_driver([task_id]):
                self._train_inline()
            else:
                self._handle_reports(blocks=True)
        return self._results.pop(task_id)

    @override
    def forget(self, task_id: int) -> None:
        self._results.pop(task_id, None)
        if self._unfinished.pop(task_id, None) is not None and self._queue.discard(task_id) is None:
            for group in list(self._queue.formed):  # a group stays whole, because a GPU's last bits depend on it
                if not any(task.id in self._unfinished for task in group.tasks):
                    self._queue.formed.remove(group)

    def _is_for_driver(self, task_ids: Sequence[int]) -> bool:
        """Return whether the driver trains the queue now, because it needs one of these tasks."""
        return any(each in self._queue for each in task_ids) and (bool(self.why_no_workers) or self._queue.is_short())

    def _train_inline(self) -> None:
        """Train all tasks of the queue in the driver, and store their results."""
        tasks, started = self._queue.take(), time.perf_counter()
        self._inline.submit(tasks)
        self._queue.measure(tasks, time.perf_counter() - started)
        self._store(self._inline.ready([task.id for task in tasks]))

    def _store(self, results: Mapping[int, TaskResult]) -> None:
        for task_id, result in results.items():
            if self._unfinished.pop(task_id, None) is not None:  # otherwise `forget` was called for this task
                self._results[task_id] = result

    def _poll(self) -> None:
        """Keep the workers busy while the driver has other work."""
        if self._unfinished and time.monotonic() - self._last_poll >= POLL_SECONDS:
            self._handle_reports(blocks=False)

    def _handle_reports(self, blocks: bool) -> None:
        """Do :meth:`_exchange`, or :meth:`_leave_ray` if Ray has exited.

        Raises:
            SimulationError: if a task cannot be trained, or no worker can be started.
        """
        assert self._actors is not None
        if self.why_no_workers:
            return
        try:
            self._exchange(blocks=blocks)
        except PoolLostError as error:
            self._leave_ray(error)

    def _leave_ray(self, error: PoolLostError) -> None:
        """Let the driver train all tasks from now on. With GPUs, raise a :class:`SimulationError`."""
        assert self._actors is not None
        if self.device != "cpu":
            raise SimulationError(f"{error}; fedsim resume goes on from the last checkpoint") from None
        logger.warning("%s: this process trains alone until the run is saved or has ended", error)
        self.why_no_workers = str(error)
        self._actors.stop()
        self._queue.add([task for task in self._unfinished.values() if task.id not in self._queue], {})
        self._queue.formed.clear()
        self._calls.clear()
        if can_leave_failed_node():
            self._connection.close()

    def _exchange(self, others: Sequence[Any] = (), blocks: bool = True) -> list[Any]:
        """Handle the reports of the workers, and send them the next groups.

        Args:
            others: Ray's references to further calls, such as those of an evaluation.
            blocks: whether to wait for one report.

        Returns:
            Those of ``others`` that have ended.
        """
        assert self._actors is not None
        if blocks:  # the queue may have grown since the last poll
            self._calls.send_groups()
        ended = self._actors.wait([*self._calls.sent, *others], blocks)
        for reference in ended:
            if reference not in others:
                self._store(self._calls.receive(reference))
        self._calls.send_groups()
        self._last_poll = time.monotonic()
        return [reference for reference in ended if reference in others]

    # ---- evaluation ------------------------------------------------------------------------------

    @override
    def _assistance(self) -> Assistance:
        if self.device != "cpu" and not torch.cuda.is_available():  # only other nodes have GPUs
            return Assistance()
        is_exact = self.device == "cpu" and not self.mixed
        return replace(super()._assistance(), workers=self._evaluate if is_exact else None)

    def _evaluate(self, model: Tensor, in_driver: Callable[[], Any]) -> list[Any]:
        """Return the shares of an evaluation: one of each worker, or all as one by the driver."""
        if self._actors is not None:
            try:
                return self._evaluation.shares(model, in_driver, self._exchange)
            except PoolLostError as error:
                self._leave_ray(error)
        return [in_driver()]
