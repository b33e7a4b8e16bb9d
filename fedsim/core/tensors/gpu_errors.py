"""Recognises two failures of a GPU: too little memory, and an operation without a deterministic implementation.

Torch has a class only for the errors of its own allocator, so the others are told by their texts.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch

from fedsim.core.errors import FedsimError, SimulationError, error_text

SMALLER_MODEL = "use a smaller model, fewer processes on this GPU (pool.workers, --jobs), or pool.device=cpu"
"""The remedy if smaller batches would not help."""

_NO_MEMORY = ("error: out of memory", "MPS backend out of memory", "_STATUS_ALLOC_FAILED", "_DEVICE_ALLOCATION_FAILED")
"""From the drivers of CUDA and HIP, from Apple's GPUs, and from cuBLAS and cuDNN."""

_NOT_DETERMINISTIC = "torch.use_deterministic_algorithms(True"
"""Part of all errors and warnings about such operations."""

_IS_STRICT = ContextVar("is_strict", default=False)


class GpuMemoryError(SimulationError):
    """The memory of a GPU has run out. The message has a remedy."""


def is_gpu_full(error: BaseException) -> bool:
    """Return whether an error means that the memory of a GPU has run out."""
    if isinstance(error, (torch.OutOfMemoryError, GpuMemoryError)):
        return True
    is_foreign = isinstance(error, RuntimeError) and not isinstance(error, FedsimError)
    return is_foreign and any(each in error_text(error) for each in _NO_MEMORY)


@contextmanager
def needing_memory(
    device: torch.device, purpose: str, remedy: str = SMALLER_MODEL, kind: type[FedsimError] = GpuMemoryError
) -> Iterator[None]:
    """Context that replaces torch's error for a full GPU by one line of the class ``kind``."""
    try:
        yield
    except RuntimeError as error:
        if device.type == "cpu" or isinstance(error, FedsimError) or not is_gpu_full(error):
            raise
        raise kind(f"out of memory on {device} for {purpose}; {remedy}") from None


@contextmanager
def strict_mode() -> Iterator[None]:
    """Context in which torch rejects operations that are not deterministic. The caller must then repeat its work.

    Only in this mode is the backward pass of fused attention deterministic (``attention_backward.cu`` in torch).
    """
    before, token = torch.get_deterministic_debug_mode(), _IS_STRICT.set(True)
    torch.set_deterministic_debug_mode("error")
    try:
        yield
    finally:
        torch.set_deterministic_debug_mode(before)
        _IS_STRICT.reset(token)


def is_rejection(error: BaseException) -> bool:
    """Return whether the present :func:`strict_mode` has caused an error, which a module may have wrapped."""
    causes = (each for each in (error, error.__context__) if isinstance(each, RuntimeError))
    return _IS_STRICT.get() and any(_NOT_DETERMINISTIC in str(each) for each in causes)


def is_gpu_failure(error: BaseException) -> bool:
    """Return whether an error is one of the two failures. Neither says that code must be run in another way."""
    return is_gpu_full(error) or is_rejection(error)


def forget_shown_warnings() -> None:
    """Let Python show a warning again that it has shown for an earlier run, so that :func:`on_alert` notices it."""
    with warnings.catch_warnings():
        pass


@contextmanager
def on_alert(call: Callable[[], object]) -> Iterator[None]:
    """Context that calls a function when torch warns that an operation is not deterministic."""
    show = warnings.showwarning

    def notice(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        if _NOT_DETERMINISTIC in str(message):
            call()
        show(message, *args, **kwargs)

    warnings.showwarning = notice
    try:
        yield
    finally:
        warnings.showwarning = show
