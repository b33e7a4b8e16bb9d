"""The worker of a Ray pool: a process that trains groups of tasks."""

from __future__ import annotations

import contextlib
import platform
import time
from typing import Any, NamedTuple

import torch

from fedsim.core.gpu import gpu_identity
from fedsim.core.process import arithmetic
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
from fedsim.problems.supervised import evaluator_of
from fedsim.problems.torch_modules.modules import set_global_hook_state
from fedsim.training.backend import trainer_for
from fedsim.training.native import kernel_for


def arithmetic_with(kernel: str) -> dict[str, str]:
    """Return the arithmetic of the calling process, given the pool's setting ``kernel``."""
    # Use "auto" in place of "native", which raises an error where the C code is not built. A worker without this code
    # then reports the kernel "torch", and the driver can exclude it and log the reason.
    return {**arithmetic(), "kernel": kernel_for("torch" if kernel == "torch" else "auto")}


class WorkerInfo(NamedTuple):
    """What a worker reports when it has started."""

    host: str
    arithmetic: dict[str, str]
    """The worker's results of :func:`arithmetic_with` and of :func:`~fedsim.core.gpu.gpu_identity`."""
    shares_memory: bool
    """Whether the worker can open the driver's regions. Only a worker on the same machine can."""


class Worker:
    """The object that Ray creates in each worker process. It trains groups of tasks.

    Args:
        trainer_arguments: the first five arguments of :func:`trainer_for`, and optionally the driver's global hooks of
            torch and the further arguments, packed. They are the same for all workers.
        kernel: the setting ``kernel`` of the pool.
        required: the driver uses only workers with this arithmetic; None allows any.
        data: the tensors that were left out of ``trainer_arguments``, each packed by itself. They stay in Ray's object
            store, which all workers of a machine share.
    """

    def __init__(self, trainer_arguments: Parts, kernel: str, required: dict[str, str] | None, *data: Parts) -> None:
        torch.set_num_threads(1)
        self._arithmetic = arithmetic_with(kernel)
        # The driver does not use a worker with other library versions, which might even fail to unpack the problem.
        if required is None or self._arithmetic == required:
            arguments = unpack_with_code(trainer_arguments, [view_of(each) for each in data])
            if len(arguments) > 5:
                set_global_hook_state(arguments[5])
            self._problem: Any = arguments[0]
            self._trainer = trainer_for(*arguments[:5], *arguments[6:])
            self._arithmetic |= gpu_identity(arguments[3])
        self._regions: dict[RegionAddress, Region] = {}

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
        return WorkerInfo(platform.node(), self._arithmetic, shares_memory)

    def train(self, group: Parts, *separate: Parts) -> Parts:
        """Train a group of tasks. Return a packed pair: their results, and the duration of the training (s).

        Args:
            group: a packed list of :class:`TaskInput`.
            separate: large tensors that were left out of ``group``, each packed by itself.
        """
        tasks = unpack(group, [unpack(tensor) for tensor in separate])
        started = time.perf_counter()
        results = self._trainer.train(tasks)
        return pack((results, time.perf_counter() - started))

    def evaluate(self, model: Parts, share: int, shares: int) -> Parts:
        """Return the packed result of ``Evaluator.measure_share`` for a packed model."""
        return pack(evaluator_of(self._problem).measure_share(unpack(model), share, shares))

    def train_in_region(self, region_address: RegionAddress, places: Places) -> Places | Parts:
        """Train a group of tasks that is in a region, and write the result of :meth:`train` to the same region.

        Returns:
            The places of the result in the region; or the result itself if there is no memory to enlarge the region.
        """
        if region_address not in self._regions:
            self._regions[region_address] = Region(region_address)
        region = self._regions[region_address]
        results = self.train(region.read(places))
        try:
            return region.write(results)
        except OSError:
            return results
