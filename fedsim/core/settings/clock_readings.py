"""Recognises time stamps, which belong to no program."""

from __future__ import annotations

import functools
import os
import time
from typing import Any


def is_clock_reading(value: Any) -> bool:
    """Return whether a number is a ``time.time()`` within the life of this process, which no other start can have."""
    return type(value) in (int, float) and value > 1e9 and _start_of(os.getpid()) <= value <= time.time()


@functools.cache
def _start_of(process: int) -> float:
    import psutil

    return float(psutil.Process(process).create_time()) - 2  # Linux knows the time of its boot only to the second
