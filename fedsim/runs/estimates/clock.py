"""The real clock of a pilot."""

from __future__ import annotations

import time

import torch


def real_seconds() -> float:
    """Return the time, without waiting for a GPU."""
    return time.perf_counter()


def uses_gpu(device: str) -> bool:
    """Return whether this process has computed on the device of a pool, and this is a GPU."""
    return device.startswith("cuda") and torch.cuda.is_initialized()  # type: ignore[no-untyped-call]


def seconds_when_idle(device: str) -> float:
    """Wait until a GPU has finished its queued work, and return the time. Calls return long before their kernels."""
    if uses_gpu(device):
        torch.cuda.synchronize(device)
    return real_seconds()
