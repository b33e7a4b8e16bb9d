"""Shows virtual time to the code of a simulated Flower app, instead of the computer's time.

A Flower app is written for real time: it calls ``time.sleep(60)`` or measures durations with ``time.time()``. fedsim
runs the same code in a simulation, where a minute of the run may take a millisecond. With the functions of Python, the
app would really sleep, would measure the speed of the computer, and would have other results each time. So during a
run, the app gets replacements of the modules ``time`` and ``datetime``:

* A :class:`Timeline` is a clock that only moves when the app waits: ``sleep(60)`` moves it by a minute and returns at
  once. The server app has a timeline, and each call of the client app has another one.
* :class:`AppClock` has copies of both modules, whose functions read and move the timeline of the code that calls them.
  It replaces names that the app's modules have already imported, such as ``sleep`` after ``from time import sleep``.
  Later ``import`` statements in these modules return the copies.

Only the user's modules get the copies. Libraries, Flower and fedsim see the real time.
"""

from __future__ import annotations

import builtins
import datetime
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import thread as futures_thread
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import NS, to_ns
from fedsim.core.randomness import Draw
from fedsim.core.user_code.introspection import is_user_code
from fedsim.flower.internals import replaced

TICK = 1_000
"""Difference between two readings of a clock at the same virtual time (ns)."""

BUSY_WAITING = 10_000_000
"""If the readings are ahead of the clock by this time (ns), the app probably waits by reading the clock in a loop."""


class Timeline:
    """A clock that only moves when the app waits.

    The app reads the clock with :meth:`read`. Apps divide by the difference between two readings, so each reading is
    later than the last one, even if the clock has not moved. The readings can therefore be ahead of the clock.

    Args:
        start: the first time of the clock, in nanoseconds since the start of the run.
    """

    def __init__(self, start: int = 0) -> None:
        self._now = start
        self._last_reading = -TICK

    def now(self) -> int:
        """Return the time in nanoseconds since the start of the run."""
        return self._now

    def wait(self, duration: int) -> None:
        """Move the clock forward by ``duration`` nanoseconds."""
        self._now += duration

    def read(self) -> int:
        """Return the time that the app sees (ns)."""
        self._last_reading = max(self.now(), self._last_reading + TICK)
        return self._last_reading

    def catch_up(self) -> None:
        """Move the clock forward to its last reading, if the app has waited by reading it in a loop."""
        ahead = self._last_reading - self.now()
        if ahead >= BUSY_WAITING:
            self.wait(ahead)

    def sleep(self, seconds: float) -> None:
        """Move the clock forward, as a replacement of ``time.sleep``.

        Raises:
            ValueError: if ``seconds`` is negative.
        """
        if not seconds >= 0:
            raise ValueError("sleep length must be non-negative")
        self.catch_up()
        self.wait(to_ns(float(seconds)))


EARLIEST_START = 946_684_800
"""The earliest date at which a run can start: 2000-01-01, 00:00 UTC, in seconds since 1970."""

UPTIME = 1_000_000
"""The time of clocks without a date at the start of a run (s). It is not 0, because some apps use 0 for "never"."""

CLOCKS = ("time", "monotonic", "perf_counter", "process_time", "thread_time")
"""The functions of the module ``time`` that return seconds. Each has a variant ``NAME_ns`` that returns nanoseconds."""

INTERRUPT_SIGNAL = signal.SIGURG
"""The signal with which :class:`AppClock` interrupts the app. By default, programs ignore this signal."""


class AppClock:
    """The clock of a simulated app: replaces ``time`` and ``datetime`` in the user's modules.

    :meth:`installed` makes the replacements for a run, and :meth:`show` chooses the timeline that they use.

    Only the thread in which fedsim calls the app can wait, because the order in which threads wait is not reproducible.
    Other threads of the app can read the clock. If one of them tries to wait, :meth:`require_app_thread` ends this
    thread, stores an error in ``failure``, and sends a signal to the thread of the app. The handler of the signal ends
    the app, which could otherwise wait forever for a result of the other thread. Then the run ends with the error.

    Attributes:
        start: the result of ``time.time()`` at the start of the run.
        timeline: the timeline of the app's code that is running; None while other code runs, which sees the real time.
        server: the timeline of the server app; None outside of a run. All other threads of the app see this timeline,
            because they may still run when the client app that has started them has returned.
        failure: the error that ends the run because another thread has tried to wait; None without such an error.
    """

    def __init__(self) -> None:
        self.start = EARLIEST_START
        self.timeline: Timeline | None = None
        self.server: Timeline | None = None
        self.failure: SimulationError | None = None
        self._process = self._thread = 0
        """The process and the thread in which fedsim calls the app."""
        self._older_threads: frozenset[int | None] = frozenset()
        """The threads that existed before the run. All others belong to the app."""
        self._modules: dict[str, ModuleType] = {}
        """The copies of the modules ``time`` and ``datetime``, by name."""
        self._replacements: dict[int, Any] = {}
        """The replacement of each module, function and class, by the ``id()`` of the original."""
        for module, changes in ((time, self._time_functions()), (datetime, self._datetime_classes())):
            copy = ModuleType(module.__name__, module.__doc__)
            vars(copy).update(vars(module) | changes)
            self._modules[module.__name__] = copy
            self._replacements |= {
                id(module): copy,
                **{id(getattr(module, name)): new for name, new in changes.items()},
            }

    def _time_functions(self) -> dict[str, Any]:
        """Return replacements for the functions of ``time`` that depend on the current time, by name."""

        def now_by_default(real: Callable[..., Any]) -> Callable[..., Any]:
            return lambda seconds=None: real(self.seconds("time") if seconds is None else seconds)

        conversions = {name: now_by_default(getattr(time, name)) for name in ("localtime", "gmtime", "ctime")}
        localtime = conversions["localtime"]
        return {
            **{name: partial(self.seconds, name) for name in CLOCKS},
            **{f"{name}_ns": partial(self.nanoseconds, name) for name in CLOCKS},
            **conversions,
            "asctime": lambda moment=None: time.asctime(localtime() if moment is None else moment),
            "strftime": lambda form, moment=None: time.strftime(form, localtime() if moment is None else moment),
            "sleep": self.sleep,
        }

    def _datetime_classes(self) -> dict[str, Any]:
        """Return replacements for the classes of ``datetime`` with methods that read the current time, by name."""

        def today(cls: Any) -> Any:
            return cls.fromtimestamp(self.seconds("time"))

        def now(cls: Any, tz: datetime.tzinfo | None = None) -> Any:
            return cls.fromtimestamp(self.seconds("time"), tz)

        def utcnow(cls: Any) -> Any:
            return now(cls, datetime.UTC).replace(tzinfo=None)

        return {
            "date": _replace_class(datetime.date, today=today),
            "datetime": _replace_class(datetime.datetime, today=today, now=now, utcnow=utcnow),
        }

    def nanoseconds(self, clock: str) -> int:
        """Return the result of ``time.CLOCK_ns()`` for the code that is running, given the name ``CLOCK``."""
        timeline = self._current()
        if timeline is None:
            return int(getattr(time, f"{clock}_ns")())
        # `read` changes later readings. Other threads must not do this, because their order is not reproducible.
        elapsed = timeline.read() if threading.get_ident() == self._thread else timeline.now()
        return (self.start if clock == "time" else UPTIME) * NS + elapsed

    def seconds(self, clock: str) -> float:
        """Return the result of ``time.CLOCK()`` for the code that is running, given the name ``CLOCK``."""
        return self.nanoseconds(clock) / NS

    def sleep(self, seconds: float) -> None:
        """Replace ``time.sleep`` in the app."""
        timeline = self._current()
        if timeline is None:
            time.sleep(seconds)
        else:
            self.require_app_thread()
            timeline.sleep(seconds)

    def _current(self) -> Timeline | None:
        """Return the timeline of the calling code; None if the code sees the real time."""
        thread = threading.get_ident()
        if os.getpid() != self._process or thread in self._older_threads:
            return None
        return self.timeline if thread == self._thread else self.server

    def require_app_thread(self) -> None:
        """End the run if this is not the thread in which fedsim calls the app.

        This method is called when the app sleeps, or uses the ``Grid``, Flower's interface between server and nodes.

        Raises:
            SystemExit: in any other thread, which ends without a traceback.
        """
        if threading.get_ident() == self._thread:
            return
        self.failure = self.failure or SimulationError(
            f"the app sleeps or uses the Grid in another thread ({threading.current_thread().name}); in virtual time "
            "only the thread that Flower calls the app in can do so"
        )
        if signal.getsignal(INTERRUPT_SIGNAL) == self._interrupt:
            signal.pthread_kill(self._thread, INTERRUPT_SIGNAL)
        raise SystemExit(str(self.failure))

    def _interrupt(self, number: int, frame: Any) -> None:
        """Handle the signal ``INTERRUPT_SIGNAL``: end the app's code if another thread has failed."""
        if self.failure is not None and self.timeline is not None:
            raise SystemExit(str(self.failure))

    def join_threads(self) -> None:
        """Wait for the end of the threads that the app has started, as Python does before it exits."""
        for thread in threading.enumerate():
            started_by_app = thread.ident not in self._older_threads and thread is not threading.current_thread()
            # Idle threads of a ThreadPoolExecutor end only with the process.
            in_executor = getattr(thread, "_target", None) is futures_thread._worker
            if started_by_app and not thread.daemon and not in_executor:
                thread.join()

    @contextmanager
    def show(self, timeline: Timeline | None) -> Iterator[None]:
        """Within the block, show the time of ``timeline`` to the app's code; None shows the real time."""
        previous, self.timeline = self.timeline, timeline
        try:
            yield
        finally:
            self.timeline = previous

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Within the block, replace ``time`` and ``datetime`` in the user's modules."""
        self._process, self._thread = os.getpid(), threading.get_ident()
        self._older_threads = frozenset(each.ident for each in threading.enumerate()) - {self._thread}
        real_import = builtins.__import__

        def import_for_app(
            name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
        ) -> ModuleType:
            imported = real_import(name, globals, locals, fromlist, level)
            # `from .time import x` imports another module of this name.
            copy = self._modules.get(name) if imported is sys.modules.get(name) else None
            return imported if copy is None or not _is_user_module(globals) else copy

        with ExitStack() as stack:
            stack.enter_context(replaced("import_statement", import_for_app))
            if threading.current_thread() is threading.main_thread():
                stack.callback(signal.signal, INTERRUPT_SIGNAL, signal.signal(INTERRUPT_SIGNAL, self._interrupt))
            for module in list(sys.modules.values()):
                names = getattr(module, "__dict__", None)
                if isinstance(names, dict) and _is_user_module(names):
                    originals = {name: each for name, each in names.items() if id(each) in self._replacements}
                    stack.callback(names.update, originals)  # at the end of the block
                    names.update({name: self._replacements[id(each)] for name, each in originals.items()})
            yield


def choose_start(folder: Path, draw: Draw) -> int:
    """Return the result of ``time.time()`` at the start of a run: a random second in the first hour of a day.

    Apps name their files by date and time, and some search for files of earlier runs. The second is random, so that
    runs with different settings or seeds have different names. The day is the first one whose date is in no file name
    in ``folder`` or in its subfolders.
    """
    names = (each.name for pattern in ("*", "*/*") for each in folder.glob(pattern))
    taken = {date.replace("-", "") for name in names for date in re.findall(r"\d{4}-?\d\d-?\d\d", name)}
    start = EARLIEST_START + int(draw.integers(3600))
    while time.strftime("%Y%m%d", time.localtime(start)) in taken:
        start += 86_400
    return start


# ---- The replacements of `date` and `datetime` ---------------------------------------------------------------


class _Replacement(type):
    """The metaclass of the replacements for ``date`` and ``datetime``. Their attribute ``real`` is the original class.

    A replacement creates objects of the original class, and equals the original class, so that an app finds
    ``type(moment) == datetime``. Only class methods such as ``datetime.now`` differ. Classes that the app derives from
    a replacement behave like all other classes.
    """

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        real = vars(cls).get("real")  # a class that the app has derived from a replacement has no `real` of its own
        return super().__call__(*args, **kwargs) if real is None else real(*args, **kwargs)

    def __instancecheck__(cls, value: Any) -> bool:
        real = vars(cls).get("real")
        return super().__instancecheck__(value) if real is None else isinstance(value, real)

    def __subclasscheck__(cls, other: type) -> bool:
        real = vars(cls).get("real")
        return super().__subclasscheck__(other) if real is None else issubclass(other, real)

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is vars(cls).get("real", cls)

    def __hash__(cls) -> int:
        return hash(vars(cls)["real"]) if "real" in vars(cls) else super().__hash__()


def _replace_class(real: type, **constructors: Callable[..., Any]) -> type:
    """Return a replacement of the class ``real``. ``constructors`` are its changed class methods by name."""
    methods = {name: classmethod(each) for name, each in constructors.items()}
    return _Replacement(real.__name__, (real,), {"real": real, "__module__": real.__module__, **methods})


def _is_user_module(names: Mapping[str, Any] | None) -> bool:
    """Return whether a module is the user's, given its global names."""
    if names is None:
        return False
    file = names.get("__file__")  # a notebook has none
    return is_user_code(file) if isinstance(file, str) else names.get("__name__") == "__main__"
