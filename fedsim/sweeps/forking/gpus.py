"""Divides the GPUs of this machine among the runs of a sweep."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from fedsim.core.process.gpus import SLICE_PREFIX, note_gpus_of_sweep, visible_gpus
from fedsim.pool.ray_gpus import gpus_for

RUNS_PER_GPU = 1
"""How many runs a GPU takes at a time without ``--jobs``, on this machine and on a cluster."""


class GpuAccess(NamedTuple):
    """How the process of a run reaches its GPUs. The configuration of the run does not depend on it.

    Attributes:
        number: the GPU that the device ``cuda`` stands for.
        visible: the names of the only GPUs that the process sees; empty for all.
        of_sweep: how many GPUs the sweep has, if the process sees only some.
    """

    number: int = 0
    visible: Sequence[str] = ()
    of_sweep: int = 0

    def adopt(self) -> None:
        """Apply it in the process of the run, which was started with ``visible``."""
        note_gpus_of_sweep(self.of_sweep)
        if self.number:
            torch.cuda.set_device(self.number)


class GpuShares:
    """Counts the runs on each GPU or MIG slice. A run with the device ``cuda`` gets those that have the fewest.

    Args:
        devices: the runs' settings ``pool.device``.
        processes: how many runs the user wants at a time; None for :data:`RUNS_PER_GPU` on each GPU.
        widest: the largest number of GPUs that one run takes.
    """

    def __init__(self, devices: Iterable[str], processes: int | None, widest: int = 1) -> None:
        on_gpus = set(devices) - {"cpu"}
        self._names = visible_gpus() if on_gpus else []
        self._choices = {each: self._choices_for(each) for each in on_gpus}
        used = {gpu for each in self._choices.values() for gpu in each}
        self._limit = RUNS_PER_GPU
        if processes is not None:
            self._limit = math.ceil(processes * widest / max(len(used), 1))
        self._gpus_of: dict[str, list[int]] = {}

    def has_room(self, device: str, count: int = 1) -> bool:
        """Return whether a run that takes ``count`` GPUs for this device may start."""
        return device == "cpu" or all(self._runs_on(gpu) < self._limit for gpu in self._least_used(device, count))

    def take(self, name: str, device: str, count: int = 1) -> int | None:
        """Give ``count`` GPUs to the run with this name, which starts. Return the first; None if it uses none."""
        if device == "cpu":
            return None
        self._gpus_of[name] = self._least_used(device, count)
        return self._gpus_of[name][0]

    def access(self, name: str, starts_ray: bool) -> GpuAccess:
        """Return how a run reaches the GPUs that it has taken."""
        gpus = self._gpus_of.get(name)
        if gpus is None or not self._names:  # without any GPU, the run reports the error
            return GpuAccess()
        # Ray hands out all GPUs that it sees, and torch has no number for a slice but the first.
        if starts_ray or self._names[0].startswith(SLICE_PREFIX):
            names = [name for number, name in enumerate(self._names) if number in gpus]
            return GpuAccess(visible=names, of_sweep=len(self._names))
        return GpuAccess(number=gpus[0])

    def release(self, name: str) -> None:
        """Note that the run with this name has ended."""
        self._gpus_of.pop(name, None)

    def _choices_for(self, device: str) -> list[int]:
        number = torch.device(device).index
        if number is not None:
            return [number]
        return list(range(max(1, len(self._names))))

    def _least_used(self, device: str, count: int) -> list[int]:
        return sorted(sorted(self._choices[device], key=self._runs_on)[:count])

    def _runs_on(self, gpu: int) -> int:
        return sum(gpu in each for each in self._gpus_of.values())


def gpus_of_ray_run(pool: Mapping[str, Any], gpus: int, at_once: int) -> int:
    """Return how many GPUs a run gets for its private Ray: an even share, but at least what its workers reserve.

    Args:
        pool: the settings of its pool.
        gpus: the number of GPUs of the sweep.
        at_once: the number of runs at a time.
    """
    workers, reserved = pool.get("workers"), pool.get("gpus_per_worker")
    share = gpus // at_once
    if workers and reserved:
        wanted = gpus_for(workers, reserved)
    elif reserved:
        wanted = max(share, gpus_for(1, reserved))
    else:
        wanted = min(share, workers or share)
    return max(1, min(wanted, gpus))
