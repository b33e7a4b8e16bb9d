"""Divides the GPUs of this machine among the runs of a sweep."""

from __future__ import annotations

import math
import os
from collections.abc import Iterable

import torch


class GpuShares:
    """Counts the runs on each GPU. One with the device ``cuda`` gets the GPU that has the fewest.

    Args:
        devices: the runs' settings ``pool.device``.
        processes: how many runs the user wants at a time; None for one on each GPU.
    """

    def __init__(self, devices: Iterable[str], processes: int | None) -> None:
        self._choices = {each: _gpus_of(each) for each in devices if each != "cpu"}
        used = {gpu for each in self._choices.values() for gpu in each}
        self._limit = math.ceil((processes or 1) / max(len(used), 1))
        self._gpu_of: dict[str, int] = {}

    def has_room(self, device: str) -> bool:
        """Return whether a run with this device may start."""
        return device == "cpu" or min(map(self._runs_on, self._choices[device])) < self._limit

    def take(self, name: str, device: str) -> int | None:
        """Return the number of the GPU for the run with this name, which starts; None if it uses none."""
        if device == "cpu":
            return None
        self._gpu_of[name] = min(self._choices[device], key=self._runs_on)
        return self._gpu_of[name]

    def release(self, name: str) -> None:
        """Note that the run with this name has ended."""
        self._gpu_of.pop(name, None)

    def _runs_on(self, gpu: int) -> int:
        return list(self._gpu_of.values()).count(gpu)


def _gpus_of(device: str) -> list[int]:
    number = torch.device(device).index
    if number is not None:
        return [number]
    count = torch.cuda.device_count()
    # Runs follow this variable even if the program has changed it after its own first use of CUDA.
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        count = min(count, len(visible.split(",")))
    return list(range(max(1, count)))


def use_gpu(number: int | None) -> None:
    """Let the device ``cuda`` of this process be a GPU. The configuration of a run does not depend on it."""
    if number:
        torch.cuda.set_device(number)
