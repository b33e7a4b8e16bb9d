"""Recognises time stamps, which belong to no program."""

from __future__ import annotations

import functools
import os
import time
from typing import Any


def is_clock_reading(value: Any) -> bool:
    """Return whether a number is a ``time.time()`` within the life of this process, which no other start can have."""
    return type(value) in (int, float) and value > 1e9 and _start_of(os.getpid()) <= value <= time.time()


def may_be_stamp(text: str) -> bool:
    """Return whether the text of a number is this process's id, or what one of its clocks has shown during its life.

    A setting may have such a value by chance, so this is no reason to ignore it.
    """
    try:
        number = float(text)
    except ValueError:
        return False
    start, now = _start_of(os.getpid()), time.time()
    if not text.isdigit():
        # `perf_counter` is the same clock. It may have begun at 0 with this process, and has then shown 0.5, too.
        is_timer = 0 <= time.monotonic() - number <= now - start and round(number, 4) != number
        return is_timer or start <= number / 1e3 <= now
    first, last = (time.strftime("%Y%m%d%H%M%S", time.localtime(each))[: len(text)] for each in (start, now))
    is_date = len(text) >= len("YYYYMMDD") and int(first) <= number <= int(last)
    return is_date or number == os.getpid() or any(start <= number / unit <= now for unit in (1e3, 1e6, 1e9))


@functools.cache
def _start_of(process: int) -> float:
    import psutil

    return float(psutil.Process(process).create_time()) - 2  # Linux knows the time of its boot only to the second
