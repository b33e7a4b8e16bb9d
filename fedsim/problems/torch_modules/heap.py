"""Returns freed memory to the system between the batches of an evaluation."""

from __future__ import annotations

import ctypes
import sys

LARGE_BYTES = 2**22
"""Size of a tensor from which it pays to return its memory."""

_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


def release_after(freed_bytes: int) -> None:
    """Return the free pages of glibc's heap to the system, if a large tensor has just been freed.

    The small results of a batch lie between its freed tensors, and the gaps are too small for the aligned tensors of
    the next batch. Without this call, the process would grow as if it kept the outputs of all batches.
    """
    if _TRIM is not None and freed_bytes >= LARGE_BYTES:
        _TRIM(0)
