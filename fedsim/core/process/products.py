"""Chooses the library for large matrix products, and lets a thread use it.

On AMD's processors with AVX-512, torch's default library MKL has half the speed of oneDNN, which torch also contains.
On Intel's, oneDNN is slower. The libraries round differently, so the choice depends on the processor, never on a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

TORCH, ONEDNN = "torch", "onednn"
"""The libraries: torch's default, and oneDNN."""

LIBRARY = "product_library"
"""The key in a manifest's ``execution`` with the run's library, unless that is torch's default."""

_OF_THREAD: ContextVar[str] = ContextVar("library", default=TORCH)

_Result = TypeVar("_Result")


def library_of_processor() -> str:
    """Return the library with which a new run computes on this machine."""
    return usable_library(ONEDNN if _is_amd_with_avx512() else TORCH)


@cache
def _is_amd_with_avx512() -> bool:
    import torch

    backends: Any = torch.backends
    if backends.cpu.get_cpu_capability() != "AVX512" or not backends.mkl.is_available():
        return False
    try:
        return "AuthenticAMD" in Path("/proc/cpuinfo").read_text()
    except OSError:
        return False


def usable_library(wanted: object) -> str:
    """Return the library that another process has chosen, or torch's default if this one cannot use it."""
    if wanted != ONEDNN:
        return TORCH
    import torch

    from fedsim.core.process.product_routing import register

    mkldnn: Any = torch.backends.mkldnn
    if mkldnn.is_available() and mkldnn.enabled and register():
        return ONEDNN
    return TORCH


def library_entry(library: str) -> dict[str, str]:
    """Return what a manifest's ``execution`` says about a library."""
    return {} if library == TORCH else {LIBRARY: library}


def library_of_thread() -> str:
    """Return the library that this thread uses now."""
    return _OF_THREAD.get()


def multiplying_by(library: str) -> AbstractContextManager[None]:
    """Return a context in which this thread uses a :func:`usable_library`. For torch's default it does nothing."""
    return _multiplying_by_onednn() if library == ONEDNN else nullcontext()


@contextmanager
def _multiplying_by_onednn() -> Iterator[None]:
    from fedsim.core.process.product_routing import routing

    token = _OF_THREAD.set(ONEDNN)
    try:
        with routing():
            yield
    finally:
        _OF_THREAD.reset(token)


def with_this_library(function: Callable[[], _Result]) -> Callable[[], _Result]:
    """Return a function for another thread, which computes with the library of this one."""
    library = library_of_thread()

    def compute() -> _Result:
        with multiplying_by(library):
            return function()

    return compute
