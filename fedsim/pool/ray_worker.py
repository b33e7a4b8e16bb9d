"""The worker of a Ray pool: a process that trains groups of tasks."""

from __future__ import annotations

import contextlib
import platform
import signal
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import run_warnings, shown_by
from fedsim.core.process import arithmetic
from fedsim.core.process.products import TORCH, library_entry, usable_library
from fedsim.core.process.settings import adopt_settings
from fedsim.core.tensors.gpu import DEFAULT_FLAGS, gpu_identity
from fedsim.pool.transport import (
    Parts,
    Places,
    Region,
    RegionAddress,
    pack,
    unpack,
    unpack_with_code,
    view_of,
)
from fedsim.pool.user_modules import DriversModules, ModuleWantedError
from fedsim.problems import Problem
from fedsim.problems.architectures import each_model
from fedsim.problems.gradients.copy_trial import Trial, has_own_code
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import evaluator_of, gradients_of
from fedsim.problems.torch_modules.modules import set_global_hook_state
from fedsim.problems.uses.copy_faults import trial_of
from fedsim.training.backend import trainer_for
from fedsim.training.native import kernel_for


def arithmetic_with(kernel: str, library: str) -> dict[str, str]:
    """Return the arithmetic of the calling process, given the pool's setting ``kernel`` and a usable library."""
    # Use "auto" in place of "native", which raises an error where the C code is not built. A worker without this code
    # then reports the kernel "torch", and the driver can exclude it and log the reason.
    kernel = kernel_for("torch" if kernel == "torch" else "auto")
    return {**arithmetic(library), "kernel": kernel, **library_entry(library)}


class WorkerInfo(NamedTuple):
    """What a worker reports when it has started."""

    host: str
    arithmetic: dict[str, str]
    """The worker's results of :func:`arithmetic_with` and of :func:`~fedsim.core.tensors.gpu.gpu_identity`."""
    shares_memory: bool
    """Whether the worker can open the driver's regions. Only a worker on the same machine can."""
    trials: Sequence[Trial] = ()
    """The worker's result of :func:`trials_of`."""


def trials_of(problem: Problem, device: str) -> list[Trial]:
    """Return a gradient on the CPU for each model of a problem. With GPUs, only users' code is worth the time."""
    models = [own for own, _ in each_model(problem) if isinstance(own, Supervised)]
    flats = (gradients_of(own).flat for own in models)
    is_wanted = device == "cpu" or any(has_own_code(each.module, each.loss) for each in flats)
    return [trial_of(own) for own in models if is_wanted]


class Worker:
    """The object that Ray creates in each worker process. It trains groups of tasks.

    Args:
        trainer_arguments: the first five arguments of :func:`trainer_for`, and optionally the driver's global hooks of
            torch and the pool's flags, packed. They are the same for all workers.
        kernel: the setting ``kernel`` of the pool.
        required: the driver uses only workers with this arithmetic; None allows any.
        data: the tensors that were left out of ``trainer_arguments``, each packed by itself. They stay in Ray's object
            store, which all workers of a machine share.
        settings: the driver's :func:`~fedsim.core.process.settings.process_settings`.
        modules: the names of the user's modules that the driver has loaded.
        library: the driver's library for large matrix products.

    Raises:
        ModuleWantedError: from a method, which must be called again after :meth:`receive`.
    """

    def __init__(
        self, trainer_arguments: Parts, kernel: str, required: dict[str, str] | None, *data: Parts,
        settings: Mapping[str, Any] | None = None, modules: Collection[str] = (), library: str = TORCH,
    ) -> None:  # fmt: skip
        torch.set_num_threads(1)
        adopt_settings(settings or {})
        self._library = usable_library(library)
        self._arithmetic, self._modules = arithmetic_with(kernel, self._library), DriversModules(modules)
        self._packed, self._regions = (trainer_arguments, data), dict[RegionAddress, Region]()
        self._trials: list[Trial] = []
        # The driver does not use a worker with other library versions, which might even fail to unpack the problem.
        self._must_unpack = required is None or self._arithmetic == required
        # These errors come again in `info`, from where Ray passes them to the driver.
        with contextlib.suppress(ModuleWantedError, ConfigError), self._working():
            pass

    @contextlib.contextmanager
    def _working(self) -> Iterator[None]:
        """A context in which the problem and the trainer exist, and the user's code may run."""
        try:
            with self._modules.watching():
                if self._must_unpack:
                    self._unpack()
                yield
        except ModuleWantedError:
            self._must_unpack = True  # the failed import may have changed how they compute
            raise

    def _unpack(self) -> None:
        arguments = unpack_with_code(self._packed[0], [view_of(each) for each in self._packed[1]])
        if len(arguments) > 5:
            set_global_hook_state(arguments[5])
        self._problem: Any = arguments[0]
        self._trials = trials_of(self._problem, arguments[3])
        with run_warnings() as warned, shown_by(lambda _: None):
            self._trainer = trainer_for(*arguments[:5], flags=arguments[6] if len(arguments) > 6 else DEFAULT_FLAGS)
        self._trainer.multiply_by(self._library)
        self._first_warnings = tuple(warned)
        self._arithmetic |= gpu_identity(arguments[3])
        self._must_unpack = False

    def exit_quietly(self) -> None:
        """Let SIGTERM end this process at once. Ray's handler raises an exception, which may print a traceback."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def receive(self, name: str, module: Parts) -> None:
        """Take the packed module that a :class:`ModuleWantedError` has named."""
        self._modules.received[name] = module

    def info(self, probe: RegionAddress | None) -> WorkerInfo:
        """Return this worker's :class:`WorkerInfo`.

        Args:
            probe: a region of the driver. If the worker can open it, the two share memory. None if the driver has no
                regions.
        """
        shares_memory = False
        if probe is not None:
            with contextlib.suppress(OSError):
                self._regions[probe] = Region(probe)
                shares_memory = True
        with self._working():
            return WorkerInfo(platform.node(), self._arithmetic, shares_memory, self._trials)

    def train(self, group: Parts, *separate: Parts) -> Parts:
        """Train a group of tasks. Return a packed pair: their results, and the duration of the training (s).

        Args:
            group: a packed list of :class:`TaskInput`.
            separate: large tensors that were left out of ``group``, each packed by itself.
        """
        tasks = unpack(group, [unpack(tensor) for tensor in separate])
        with self._working(), run_warnings() as warned, shown_by(lambda _: None):
            started = time.perf_counter()
            results = self._trainer.train(tasks)
        if logged := (*self._first_warnings, *warned):
            results[0].logged, self._first_warnings = logged, ()
        return pack((results, time.perf_counter() - started))

    def evaluate(self, model: Parts, share: int, shares: int) -> Parts:
        """Return a packed pair: ``Evaluator.measure_share`` for a packed model, and its duration (s)."""
        with self._working():
            started = time.perf_counter()
            result = evaluator_of(self._problem).measure_share(unpack(model), share, shares)
        return pack((result, time.perf_counter() - started))

    def train_in_region(
        self, region_address: RegionAddress, places: Places, *separate: tuple[RegionAddress, Places]
    ) -> Places | Parts:
        """Train a group of tasks that is in a region, and write the result of :meth:`train` to the same region.

        Args:
            region_address: the region.
            places: where the group is in it.
            separate: the same for each tensor that was left out of the group. Other workers read these, too.

        Returns:
            The places of the result in the region; or the result itself if there is no memory to enlarge the region.
        """
        region = self._region(region_address, only_reads=False)
        tensors = [self._region(address, only_reads=True).read(where) for address, where in separate]
        results = self.train(region.read(places), *tensors)
        try:
            return region.write(results)
        except OSError:
            return results

    def _region(self, address: RegionAddress, only_reads: bool) -> Region:
        if address not in self._regions:
            self._regions[address] = Region(address, only_reads)
        return self._regions[address]
