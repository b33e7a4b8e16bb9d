"""The interface of all pools. A pool does the real training of a run's tasks, in this process or in workers.

A pool has no effect on virtual time. The device models decide when an update arrives, and the simulation waits for the
pool if the result is not complete by then. So the order of events does not depend on the number of workers, or on
which of them finishes first.

A simulation gets a pool that is open, and mainly uses :meth:`Pool.submit`, :meth:`Pool.ready` and :meth:`Pool.result`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import torch

from fedsim.client import LocalSGD
from fedsim.core.checks import check_bool, check_int
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.process.products import TORCH, library_entry, library_of_processor, usable_library
from fedsim.core.randomness import Randomness
from fedsim.core.tensors.gpu import GpuFlags, check_device, gpu_identity, precision_identity
from fedsim.problems import Problem
from fedsim.training import TaskInput, TaskResult

if TYPE_CHECKING:
    from fedsim.problems.evaluating.evaluator import Assistance

BYTES_AT_ONCE = 2**25
"""How far one process trains ahead for a large model: the size of the parameters of all these tasks together.

A result stays in memory until its update arrives in virtual time, so training all tasks at once could fill the memory.
"""


class WorkerTimes(NamedTuple):
    """How a run has used the workers of its pool so far."""

    workers: int = 0
    training: float = 0.0
    """The seconds for which the workers have trained, added up."""
    evaluation_delay: float = 0.0
    """The seconds for which evaluations have waited because the workers were training."""
    start_delay: float = 0.0
    """The seconds for which the run has waited while no worker had started."""


class Pool(ABC):
    """Trains the tasks of a run. A pool can be used by one run at a time.

    The simulation submits tasks, and collects the result of a task when its update arrives in virtual time.
    :meth:`ready` returns the results that are complete, and :meth:`result` waits for a result.

    Args:
        group: largest number of tasks to train together, or ``"auto"``.
        device: ``cpu``, ``cuda``, or one GPU such as ``cuda:1``. A result is on the device of its task's start.
        kernel: the code for linear layers on a CPU: ``native``, ``torch``, or ``auto`` for native where it is built.
        fused_attention: whether a GPU may train attention by fused kernels. They need far less memory for long texts.
            The run stays deterministic if all operations of the model are.
        deterministic: False leaves torch's flags for a GPU as they are, such as cuDNN's autotuning.
        thread_safe: states that the module, the loss and the local rule keep nothing from one call to the next.
        graphs: whether a GPU replays gradients as CUDA graphs, for several clients at once, where the model allows it.

    Raises:
        ConfigError: if a setting is wrong, or the kernel is not built.
    """

    name: str
    """The pool's name in configurations and manifests."""
    trains_in_background: ClassVar[bool] = False
    """True if other processes train the tasks, so that the simulation can do other work at the same time."""
    how_trained: str = ""
    """How clients are trained, as text for ``run.log``; empty if unknown."""
    group: int | str | None = None
    """Largest number of tasks to train together, or ``"auto"``; None for a pool that trains each task alone."""
    device: str = "cpu"
    kernel: str = "auto"
    fused_attention: bool = False
    deterministic: bool = True
    thread_safe: bool = False
    graphs: bool = False
    why_no_workers: str = ""
    """Why all workers were lost, after which the simulation's own process trains the tasks; empty if they were not."""
    _given_library: str | None = None
    """The library for large matrix products that a resumed run has chosen; None to choose by the processor."""

    def __init__(
        self, group: int | str = "auto", device: str = "cpu", kernel: str = "auto", fused_attention: bool = False,
        deterministic: bool = True, thread_safe: bool = False, graphs: bool = False,
    ) -> None:  # fmt: skip
        self.group = _check_group(group)
        self.device = check_device("device", device)
        _kernel_for(kernel)  # raises ConfigError if the kernel is unknown or not built
        self.kernel = kernel
        self.deterministic = check_bool("deterministic", deterministic)
        self.thread_safe = check_bool("thread_safe", thread_safe)
        self.graphs = check_bool("graphs", graphs)
        self.fused_attention = check_bool("fused_attention", fused_attention)
        if self.fused_attention and self.device == "cpu":
            raise ConfigError("fused_attention=true: has no effect with device=cpu; leave it out, or use device=cuda")

    @property
    def _gpu_flags(self) -> GpuFlags:
        return GpuFlags(self.fused_attention, self.deterministic, self.thread_safe, self.graphs)

    @property
    def _library(self) -> str:
        """The library for large matrix products, in this process and in all workers."""
        if self.device != "cpu":
            return TORCH
        if self._given_library is None:
            return library_of_processor()
        return usable_library(self._given_library)

    def identity(self) -> dict[str, Any]:
        """Return the settings on which the last digits of a run's results depend, as plain values.

        On a CPU, a task has the same bits in every pool and in every group, so only the kernel and the library for
        matrix products count. On a GPU, the bits also depend on which tasks are trained together, and on the GPU.
        """
        if self.device == "cpu":
            return {"kernel": _kernel_for(self.kernel), **library_entry(self._library)}
        settings = {"pool": self.name, "device": torch.device(self.device).type, "group": self.group}
        if not self.deterministic:
            settings["deterministic"] = False
        if self.graphs:
            settings["graphs"] = True
        settings |= gpu_identity(self.device) | precision_identity()
        if self.fused_attention:
            settings["fused_attention"] = True
        return settings

    def description(self) -> dict[str, Any]:
        """Return a description of this pool for the run's manifest, as plain values."""
        description: dict[str, Any] = {"name": self.name, "group": self.group}
        if ":" in self.device:  # the number of a GPU, as in cuda:1, changes no result, so the identity lacks it
            description["device"] = self.device
        return description

    def _assistance(self) -> Assistance:
        """Return how the next run's evaluations can use this pool's GPU, or its C kernel and library."""
        from fedsim.problems.evaluating.evaluator import Assistance
        from fedsim.training.native import with_fused_layers

        if self.device != "cpu":
            return Assistance(device=torch.device(self.device), flags=self._gpu_flags)
        if _kernel_for(self.kernel) == "native":
            # Linear layers stay with torch, which is as fast as C for the batches of an evaluation.
            return Assistance(with_fused_layers, self._library)
        return Assistance(library=self._library)

    def tasks_at_once(self, model_bytes: int) -> int | None:
        """Return how many tasks of a large model keep this open pool busy; None to get all tasks that have started.

        The simulation submits the tasks that are due first, and keeps at most this many results that are not due yet.
        """
        return None

    def _expect_due_times(self, due: Mapping[int, int]) -> None:
        """Receive the virtual times (ns) at which the updates of the next submitted tasks arrive, by task id.

        A pool with workers can then train those tasks first that the run needs first. ``due`` is empty if the run needs
        all of them at the same time.
        """
        return

    def _worker_times(self) -> WorkerTimes:
        """Return the times of this open pool's workers, for the log."""
        return WorkerTimes()

    @abstractmethod
    def open(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None:
        """Prepare for the tasks of one run.

        Args:
            problem: data, model and loss.
            jobs: the strategy's jobs: by name, the local rule that a client computes in a task. The pool copies the
                rules, so later changes have no effect.
            randomness: source of the run's random numbers.
        """

    @abstractmethod
    def submit(self, tasks: Sequence[TaskInput]) -> None:
        """Train tasks, in groups that the pool chooses. If other processes train them, the call returns at once."""

    @abstractmethod
    def ready(self, task_ids: Sequence[int]) -> dict[int, TaskResult]:
        """Return the complete results among those of the given tasks, by task id.

        Each result is returned once. If client code raised an exception, it is the attribute ``error`` of the result.
        """

    @abstractmethod
    def result(self, task_id: int) -> TaskResult:
        """Wait until a submitted task is trained, and return its result. Each result is returned once.

        Raises:
            SimulationError: if the task cannot be trained, was not submitted, or its result was already returned.
        """

    @abstractmethod
    def forget(self, task_id: int) -> None:
        """Discard the result of a submitted task, now or when the result is complete."""

    @abstractmethod
    def close(self) -> None:
        """Release everything that :meth:`open` acquired."""


def _check_group(group: int | str) -> int | str:
    """Return the setting ``group``, or raise a ConfigError that names both of its allowed forms."""
    if group == "auto":
        return "auto"
    try:
        return check_int("group", group, minimum=1)
    except ConfigError:
        raise ConfigError(f"group={group}: must be auto or a whole number >= 1") from None


def _kernel_for(setting: str) -> str:
    """Return the kernel that the setting ``kernel`` chooses on this machine: ``native`` or ``torch``."""
    # The simulator imports this file, and must not load the code for training with it.
    from fedsim.training.native import kernel_for

    return kernel_for(setting)


def no_result(task_id: int) -> SimulationError:
    """Return the error for a task that has no result."""
    return SimulationError(f"task {task_id} was not submitted to the pool, or its result was returned or discarded")
