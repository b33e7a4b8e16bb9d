"""The worker processes of a Ray pool, as the driver starts, checks and replaces them.

The **arithmetic** of a process is everything on which the last bits of its results depend, such as the processor and
the version of torch. All workers must have the driver's arithmetic, unless ``mixed`` allows others. Workers get the
driver's settings of torch and the user's modules, and must reproduce one gradient of the driver when they start.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.core.errors import ConfigError, PoolLostError, SimulationError, error_text
from fedsim.core.process.settings import process_settings
from fedsim.core.randomness import Randomness
from fedsim.core.records.gpu_keys import GPU_KEYS
from fedsim.pool.base import Pool
from fedsim.pool.connection import can_grow, endpoints, in_time, is_reachable, own_node
from fedsim.pool.nodes import NodeWait, can_run
from fedsim.pool.ray_gpus import Placement
from fedsim.pool.ray_worker import Worker, WorkerInfo, arithmetic_with, trials_of
from fedsim.pool.raylet import RayletWatch
from fedsim.pool.sigterm import keeping_signal
from fedsim.pool.transport import STORED_BYTES, Region, new_region, pack, pack_with_code, user_modules
from fedsim.pool.user_modules import ModuleWantedError, pack_module
from fedsim.problems import Problem
from fedsim.problems.architectures import architectures_of
from fedsim.problems.gradients.copy_trial import REMEDY, ROUNDING, Trial, difference
from fedsim.problems.torch_modules.modules import global_hook_state
from fedsim.problems.uses.copy_faults import fault_of_copies
from fedsim.training.native import kernel_for

logger = logging.getLogger("fedsim")

EXAMPLES = ("train_x", "val_x", "test_x", "features")
"""Attributes of problems with examples, which training only reads. Workers use these tensors without a copy."""

MAXIMUM_FAILED_STARTS = 3
"""If a worker fails to start this many times in a row, the run ends with an error."""

CHECK_SECONDS = 2.0
"""After this time without a report of a worker, the pool checks that Ray still runs."""

NO_ROOM_SECONDS = 60.0
"""After this time without any worker, and without a node that could run one, a run on a Ray of its own ends."""

QUIET_SECONDS = 120.0
"""After this time without a report of a worker, a warning says what the pool waits for."""

OTHER_ROUNDING = 0.1
"""A gradient of a worker with another arithmetic may differ by this share of its norm."""


@dataclass(slots=True, eq=False)
class WorkerHandle:
    """What the driver stores about one worker. If the worker's process dies, its handle is used for a new process."""

    number: int
    actor: Any
    """Ray's handle of the process."""
    start_report: Any
    """Ray's reference to the :class:`WorkerInfo` that the worker will report; None after the worker has started."""
    load: int = 0
    """How many of the worker's slots for groups are taken."""
    failed_starts: int = 0
    shares_memory: bool = False
    regions: list[Region] = field(default_factory=list)
    """Regions shared with this worker that are free."""


class Actors:
    """The workers of one run.

    Args:
        ray: the package ray.
        pool: the pool, whose settings apply.
        mixed: whether workers with another arithmetic are used.
    """

    def __init__(self, ray: Any, pool: Pool, mixed: bool) -> None:
        self.ray, self._device, self._kernel, self._mixed = ray, pool.device, pool.kernel, mixed
        self._flags, self._library = pool._gpu_flags, pool._library
        self.handles: list[WorkerHandle] = []
        self.used: dict[tuple[tuple[str, str], ...], set[int]] = {}
        """The numbers of all workers used so far, by their arithmetic."""
        self.last_report = time.monotonic()
        """When a worker last reported something, or the pool began to wait, on the clock of ``time.monotonic``."""
        self.start_delay = 0.0
        """The seconds for which the pool has waited while no worker had started."""
        self.raylet = RayletWatch()
        self._endpoints: list[tuple[str, int]] = []
        """Hosts and ports at which Ray accepts connections as long as it runs."""
        self._packed: tuple[Any, Sequence[Tensor]] = None, ()
        """The packed arguments of the workers' trainers, and the examples that were left out of them."""
        self._surroundings: dict[str, Any] = {}
        """The keyword arguments of every :class:`Worker`."""
        self._arguments: Sequence[Any] = ()
        """The positional arguments of every :class:`Worker`."""
        self._modules: dict[str, Any] = {}
        """Ray's references to the user's modules that workers have imported, by name."""
        self._new_trials: Callable[[], list[Trial]] = list
        self._trials: list[Trial] = []
        """What ``_new_trials`` has returned at the start. Workers must get the same."""
        self._actor_class: Any = None
        self._placement: Placement | None = None
        """None until the workers are started."""
        self._node_wait: NodeWait | None = None
        """None if this process has started Ray, which then gets no other nodes."""
        self._probe: Region | None = None
        """A region for a test: if a worker can open it, the worker shares memory with the driver."""
        self._required_arithmetic: dict[str, str] | None = None
        """The arithmetic that workers must have; None accepts any."""

    @property
    def started(self) -> list[WorkerHandle]:
        """The workers that can train."""
        return [worker for worker in self.handles if worker.start_report is None]

    def prepare(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None:
        """Pack what workers need. Ray need not run yet.

        Raises:
            ConfigError: if something cannot be sent or copied.
        """
        # All workers use the driver's kernel. Only with `mixed`, "auto" is resolved by each worker.
        kernel = self._kernel if self._mixed else kernel_for(self._kernel)
        found = (vars(problem).get(name) for name in EXAMPLES)
        data = [each for each in found if type(each) is Tensor and each.nbytes >= STORED_BYTES]
        arguments = problem, dict(jobs), randomness, self._device, kernel, global_hook_state(), self._flags
        self._packed = pack_with_code(arguments, data), data
        if not architectures_of(problem) and (fault := fault_of_copies(problem)):  # those have been checked
            raise ConfigError(f"pool=ray: workers train copies, but {fault}; {REMEDY}")
        self._new_trials = partial(trials_of, problem, self._device)
        self._trials = self._new_trials()
        modules = frozenset(user_modules())
        self._surroundings = {"settings": process_settings(), "modules": modules, "library": self._library}

    def start(self, placement: Placement) -> None:
        """Start the workers, and wait until a node can run one."""
        ray, self._placement = self.ray, placement
        self._endpoints = endpoints(ray)
        self.raylet.open(own_node(ray)["RayletSocketName"])
        self.check_ray()  # the program's own Ray may have failed before this run
        self._node_wait = NodeWait(ray, placement.reserved) if can_grow() else None
        # Ray would restart dead workers silently. This pool restarts them itself, and logs why they died.
        self._actor_class = ray.remote(max_restarts=0, max_task_retries=0)(Worker)
        # This process need not have a GPU, so the first worker that starts determines the required one.
        self._required_arithmetic = None
        if self._device == "cpu" and not self._mixed:
            self._required_arithmetic = arithmetic_with(self._kernel, self._library)
        (for_trainer, data), self._packed = self._packed, (None, ())
        stored = [ray.put(pack(each)) for each in data]
        self._arguments = ray.put(for_trainer), self._kernel, self._required_arithmetic, *stored
        self._probe = new_region()
        self.handles = [WorkerHandle(number, *self._start_actor(number)) for number in range(placement.workers)]
        while self._node_wait is not None and not self._node_wait.has_node():
            time.sleep(CHECK_SECONDS)
            self.check_ray()

    def _start_actor(self, number: int) -> tuple[Any, Any]:
        """Start a worker process. Return Ray's handle of it, and Ray's reference to its :class:`WorkerInfo`."""
        assert self._placement is not None
        placed = self._actor_class.options(**self._placement.options(number))
        actor = placed.remote(*self._arguments, **self._surroundings)
        if self._placement.holds_resources:  # their release sends SIGTERM, which may arrive before Ray's kill
            actor.exit_quietly.remote()
        return actor, self._request_info(actor)

    def _request_info(self, actor: Any) -> Any:
        return actor.info.remote(None if self._probe is None else self._probe.address)

    def stop(self) -> None:
        """Stop all workers, and drop the values that Ray stores for them."""
        for worker in self.handles:
            self.ray.kill(worker.actor)
        self.handles = []
        self._modules.clear()
        self._arguments = ()
        if self._placement is not None and self._placement.holds_resources:
            with contextlib.suppress(PoolLostError):
                self.check_ray()
                in_time(self._placement.release)

    def are_outdated(self) -> bool:
        """Return whether this process now computes another gradient than it did when the workers were prepared."""
        return any(map(difference, self._trials, self._new_trials()))

    def wait(self, calls: Sequence[Any], blocks: bool) -> list[Any]:
        """Return those of Ray's references ``calls`` that have ended, and handle the first reports of new workers.

        Args:
            calls: references to the results of calls.
            blocks: whether to wait up to :data:`CHECK_SECONDS` for one report; otherwise all that have arrived count.

        Raises:
            PoolLostError: if Ray has exited.
            SimulationError: if no worker can be started.
        """
        starting = {worker.start_report: worker for worker in self.handles if worker.start_report is not None}
        awaited = [*calls, *starting]
        count, seconds = (1, CHECK_SECONDS) if blocks else (len(awaited), 0.0)
        began = time.perf_counter()
        self.raylet.check()
        try:
            with keeping_signal():
                arrived, _ = self.ray.wait(awaited, num_returns=count, timeout=seconds)
        finally:
            self.raylet.check()  # if it has exited meanwhile, that is the cause of any error
        if len(starting) == len(self.handles):
            self.start_delay += time.perf_counter() - began
        if arrived:
            self.last_report = time.monotonic()
        elif blocks:
            self._check_workers()
        for reference in arrived:
            if reference in starting:
                self._on_started(starting[reference])
        return [reference for reference in arrived if reference not in starting]

    def sends_module(self, worker: WorkerHandle, error: Exception) -> bool:
        """Send the module for which a worker has given up a call; return False if ``error`` has another cause.

        Raises:
            ConfigError: if the worker needs something that cannot be sent.
        """
        cause = getattr(error, "cause", None)
        if isinstance(cause, ConfigError):
            raise ConfigError(str(cause)) from None
        if not isinstance(cause, ModuleWantedError):
            return False
        if (name := cause.args[0]) not in self._modules:
            self._modules[name] = self.ray.put(pack_module(name))
        worker.actor.receive.remote(name, self._modules[name])
        return True

    def _on_started(self, worker: WorkerHandle) -> None:
        """Handle the first report of a worker: use the worker, exclude it, or start it again if it has failed.

        Raises:
            SimulationError: if this worker has failed to start too often, or no worker can be used.
        """
        try:
            info: WorkerInfo = self.ray.get(worker.start_report)
        except self.ray.exceptions.RayError as error:
            self.check_ray()
            if self.sends_module(worker, error):
                worker.start_report = self._request_info(worker.actor)
                return
            worker.failed_starts += 1
            if worker.failed_starts >= MAXIMUM_FAILED_STARTS:
                raise SimulationError(f"Ray worker {worker.number} cannot be started: {error_text(error)}") from error
            self.restart(worker)
            return
        if self._device != "cpu" and not self._mixed and self._required_arithmetic is None:
            self._required_arithmetic = {key: info.arithmetic[key] for key in GPU_KEYS if key in info.arithmetic}
        if self._required_arithmetic and not self._required_arithmetic.items() <= info.arithmetic.items():
            self._exclude(worker, info, self._required_arithmetic)
            return
        self._check_trials(info)
        if self._node_wait is not None:
            self._node_wait.restart()
        self.used.setdefault(tuple(info.arithmetic.items()), set()).add(worker.number)
        worker.start_report, worker.failed_starts, worker.shares_memory = None, 0, info.shares_memory

    def _check_trials(self, info: WorkerInfo) -> None:
        """Raise a :class:`ConfigError` if a worker computes another gradient than this process does each time."""
        tolerance = ROUNDING if self._device == "cpu" and not self._mixed else OTHER_ROUNDING
        for number, (ours, theirs) in enumerate(zip(self._trials, info.trials, strict=False)):
            found = not isinstance(theirs, str) and difference(ours, theirs, tolerance)  # training reports errors
            if found and not difference(ours, self._new_trials()[number]):
                raise ConfigError(
                    f"pool=ray: a worker on {info.host} {found} than this process: the model or the loss depends on "
                    "something that is not sent, such as a changed library or environment variable; keep it in an "
                    "attribute, or use pool=inline"
                )

    def _exclude(self, worker: WorkerHandle, info: WorkerInfo, required: Mapping[str, str]) -> None:
        """Stop a worker whose results would differ in the last bits from those of the driver.

        Raises:
            SimulationError: if this was the last worker.
        """
        self.ray.kill(worker.actor)
        self.handles.remove(worker)
        differences = [
            f"{key} {info.arithmetic.get(key)} instead of {value}"
            for key, value in required.items()
            if info.arithmetic.get(key) != value
        ]
        reasons = ", ".join(differences)
        why = f"its results would differ in the last bits ({reasons}); pool.mixed=true uses it nevertheless"
        if not self.handles:
            raise SimulationError(f"no Ray worker computes as this process does: on {info.host} {why}")
        logger.warning("Ray worker %d on %s is not used: %s", worker.number, info.host, why)

    def restart(self, worker: WorkerHandle) -> None:
        """Stop the process of a worker, and start a new process."""
        self.ray.kill(worker.actor)
        worker.actor, worker.start_report = self._start_actor(worker.number)
        worker.load, worker.shares_memory, worker.regions = 0, False, []

    def check_ray(self) -> None:
        """Check that Ray still runs. If it has exited, Ray's functions would wait for minutes.

        Raises:
            PoolLostError: if Ray has exited.
        """
        self.raylet.check()
        if not all(map(is_reachable, self._endpoints)):
            raise PoolLostError("Ray has exited")

    def _has_room(self) -> bool:
        assert self._placement is not None
        return any(can_run(node, self._placement.reserved) for node in in_time(self.ray.nodes))

    def _check_workers(self) -> None:
        """Check that a worker runs or can start. Log a warning after :data:`QUIET_SECONDS` without a report.

        Raises:
            PoolLostError: if Ray has exited.
            SimulationError: if no node can run a worker.
        """
        self.check_ray()
        quiet = time.monotonic() - self.last_report
        started = sum(worker.start_report is None for worker in self.handles)
        if not started and self._node_wait is not None:
            try:
                if not self._node_wait.has_node():
                    return
            except ConfigError as error:
                raise SimulationError(f"all Ray workers are lost, and {error}") from None
        elif not started and quiet >= NO_ROOM_SECONDS and not self._has_room():
            raise SimulationError(f"all Ray workers are lost, and for {quiet:.0f} s no node had a core for another")
        if quiet >= QUIET_SECONDS:
            self.last_report = time.monotonic()
            what = f"{started} Ray workers are training"
            if not started:
                free = in_time(self.ray.available_resources).get("CPU", 0)
                what = f"{len(self.handles)} workers wait for a core each, Ray has {free:g} free"
            logger.warning("no report from a Ray worker for %.0f s: %s", quiet, what)
