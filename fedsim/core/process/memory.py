"""Makes the memory allocator and the garbage collector take less time and memory during a run."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_MMAP_MAX, M_ARENA_MAX = -1, -3, -4, -8
"""Option numbers in <malloc.h> of the GNU C library."""

MAXIMUM_HEAP_BLOCK = 2**25
"""Larger blocks of memory (bytes) are returned to the system as soon as they are freed. The C library allows no higher
value."""

KEPT_MEMORY = 2**28
"""Number of freed bytes at the end of the heap that are kept. Further bytes are returned to the system."""

KEPT_VECTORS = 10
"""The same in vectors of a large model, of which a local step frees several."""

LARGE_MODEL = 2**22
"""A model is large if its vector has at least this many bytes. Smaller ones are faster in large groups."""

TASKS_BETWEEN_RETURNS, TOLERATED_GROWTH = 8, 2**27
""":class:`HeapGaps` waits for this many tasks, and until the process has grown by this many bytes. A return also takes
the pages that the next task needs again, and requesting them costs as much as several passes over the model."""

DRIVER_VECTORS = 3
"""A driver may grow by this many vectors more, because all workers wait while it requests pages again."""

DEFAULT_MMAP_MAX = 65536
"""The C library's default for the number of blocks that it keeps outside the heap."""

HEAP_VARIABLES = (
    "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "MALLOC_MMAP_MAX_", "MALLOC_TOP_PAD_", "GLIBC_TUNABLES",
)  # fmt: skip
"""Environment variables by which users configure the heap. If one of them is set, the functions below do nothing."""


def keep_freed_memory() -> bool:
    """Make the GNU C library keep freed memory for later use, and return whether this was possible.

    Requesting memory from the system takes microseconds per 4 KB. On a virtual machine this can take as long as the
    training. The function fails with another C library, or if the user has configured the heap.
    """
    mallopt = _heap_function("mallopt")
    return mallopt is not None and bool(
        mallopt(M_MMAP_THRESHOLD, MAXIMUM_HEAP_BLOCK) and mallopt(M_TRIM_THRESHOLD, KEPT_MEMORY)
    )


def keep_freed_vectors(vector_bytes: int) -> bool:
    """Keep freed blocks above ``MAXIMUM_HEAP_BLOCK``, too, if a model's vectors are that large; True if so.

    Otherwise each local step requests its vectors from the system again. :func:`return_freed_memory` ends this.
    """
    mallopt = _heap_function("mallopt")
    if mallopt is None or vector_bytes < MAXIMUM_HEAP_BLOCK:
        return False
    return bool(mallopt(M_MMAP_MAX, 0) and mallopt(M_TRIM_THRESHOLD, min(KEPT_VECTORS * vector_bytes, 2**31 - 1)))


def share_one_heap() -> None:
    """Make new threads use the existing heap. A heap for each thread would return its memory after every round."""
    mallopt = _heap_function("mallopt")
    if mallopt is not None and "MALLOC_ARENA_MAX" not in os.environ:
        mallopt(M_ARENA_MAX, 1)


def return_freed_memory() -> None:
    """Return freed memory to the system, which :func:`keep_freed_memory` has prevented."""
    trim = _heap_function("malloc_trim")
    if trim is not None:
        _heap_function("mallopt")(M_MMAP_MAX, DEFAULT_MMAP_MAX)
        trim(0)


class HeapGaps:
    """Returns the pages of the gaps that freed vectors of a large model leave in the heap.

    torch aligns its tensors, for which the GNU C library looks for a free block that is a little larger than the
    tensor. So a vector often does not fit where another one was freed, and the heap gets about one gap for each vector
    that the run keeps, such as a client's state. Mapping each vector by itself leaves no gaps, but is slower.

    Args:
        vector_bytes: size of the model in memory. Nothing is returned for a small model.
        is_driver: whether the process receives its results from workers, and so keeps more memory.
    """

    def __init__(self, vector_bytes: int, is_driver: bool = False) -> None:
        self._is_driver = is_driver
        self._tolerated = TOLERATED_GROWTH
        if is_driver:
            self._tolerated += DRIVER_VECTORS * vector_bytes
        self._is_active = vector_bytes >= LARGE_MODEL and _heap_function("malloc_trim") is not None
        self._tasks = 0
        self._resident = _resident_bytes() if self._is_active else 0

    def before_tasks(self, count: int) -> None:
        """Count tasks whose vectors are about to be made, and return the gaps if that is due."""
        if not self._is_active:
            return
        self._tasks += count
        if self._tasks > TASKS_BETWEEN_RETURNS and _resident_bytes() > self._resident + self._tolerated:
            ctypes.CDLL(None).malloc_trim(0)
            self._tasks = 0
            if self._is_driver:  # its memory rises and falls in each round, and soon needs the highest level again
                self._resident = max(self._resident, _resident_bytes())
            else:
                self._resident = _resident_bytes()


def _resident_bytes() -> int:
    import psutil  # only runs of large models pay for the import

    return int(psutil.Process().memory_info().rss)


def _heap_function(name: str) -> Any:
    """Return a function of the C library; None if it does not exist, or if the user has configured the heap."""
    if any(each in os.environ for each in HEAP_VARIABLES):
        return None
    return getattr(ctypes.CDLL(None), name, None)


@contextlib.contextmanager
def lasting_objects() -> Iterator[None]:
    """Context for the first import of torch in a command. The garbage collector never scans what exists at its end.

    These scans, during the imports and again at the exit, would take a fifth of a short run's time.
    """
    if "torch" in sys.modules or not gc.isenabled():  # a user's program has called the command
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


RARE_COLLECTION = (5000, 20, 20)
"""Minimum thresholds of Python's garbage collector during a run. With Python's defaults, the collector scans all
running tasks far too often."""

_collecting_rarely: set[object] = set()
"""One entry for each active block of :func:`rare_garbage_collection`, in any thread."""

_restore_collector = contextlib.ExitStack()
"""Functions that restore the collector when the last block ends."""

_lock = threading.Lock()
"""Held while the objects above are changed."""


@contextlib.contextmanager
def rare_garbage_collection() -> Iterator[None]:
    """Context in which the garbage collector runs less often.

    Several threads may use the context at the same time; the collector is restored when the last block ends. Settings
    of the user are not changed.
    """
    block = object()
    try:
        with _lock:
            if not _collecting_rarely:
                before = gc.get_threshold()
                if before[0]:  # otherwise the user has turned the collector off
                    young, middle, old = map(max, before, RARE_COLLECTION)
                    gc.set_threshold(young, middle, old)
                    _restore_collector.callback(_reset_thresholds, gc.get_threshold(), before)
            _collecting_rarely.add(block)
        yield
    finally:
        with _lock:
            _collecting_rarely.discard(block)
            if not _collecting_rarely:
                _restore_collector.close()


def _reset_thresholds(during: tuple[int, int, int], before: tuple[int, int, int]) -> None:
    if gc.get_threshold() == during:  # otherwise user code has changed the thresholds
        gc.set_threshold(*before)
