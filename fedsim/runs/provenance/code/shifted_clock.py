"""Sets Python's clock back for the rest of a process, so that time stamps get other values."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

SHIFT = datetime.timedelta(days=9300, hours=11, minutes=31, seconds=29)
"""Changes the year, month, day, weekday, hour, minute and second. It goes into a distant past, because a module may
overwrite the log of its date, or delete the files that are older than a month."""


def shift_clock() -> None:
    """Replace the functions of ``time`` and the classes of ``datetime`` for the modules that are imported later."""
    import_module("pandas")  # its compiled classes derive from the real ones
    real, real_ns, seconds = time.time, time.time_ns, int(SHIFT.total_seconds())
    strftime, asctime = time.strftime, time.asctime

    def of_now(convert: Callable[[float], Any]) -> Callable[..., Any]:
        return lambda moment=None: convert(time.time() if moment is None else moment)

    vars(time).update(
        time=lambda: real() - seconds,
        time_ns=lambda: real_ns() - seconds * 10**9,
        localtime=of_now(time.localtime),
        gmtime=of_now(time.gmtime),
        ctime=of_now(time.ctime),
        asctime=lambda moment=None: asctime(moment or time.localtime()),
        strftime=lambda pattern, moment=None: strftime(pattern, moment or time.localtime()),
    )
    vars(datetime).update(date=_Date, datetime=_DateTime)


class _Date(datetime.date):
    """For a subclass, ``today`` calls ``time.time`` in every version of Python."""

    __slots__ = ()


class _DateTime(datetime.datetime):
    __slots__ = ()

    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> Any:
        return super().now(tz) - SHIFT

    @classmethod
    def utcnow(cls) -> Any:
        return cls.now(datetime.UTC).replace(tzinfo=None)
