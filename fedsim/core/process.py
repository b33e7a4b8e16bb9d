"""The running process: its processor cores and memory, its garbage collector, its signals, and its arithmetic."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import hashlib
import math
import os
import platform
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

from fedsim.core import __version__
from fedsim.core.checks import Interrupted

# ---- processor cores -----------------------------------------------------------------------------------

JOB_CORES = ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE")
"""Environment variables in which a cluster's scheduler states how many cores a job has."""

PROCESS_GROUPS = Path("/proc/self/cgroup")
"""On Linux, the file that lists the control groups of this process."""

GROUPS = Path("/sys/fs/cgroup")
"""On Linux, the folder with the limits of all control groups."""


def cores() -> int:
    """Return how many processor cores this process may use. Jobs on a cluster often get only a part of a machine."""
    affinity = getattr(os, "sched_getaffinity", None)  # Linux only
    available = len(affinity(0)) if affinity is not None else os.cpu_count() or 1
    granted = [int(os.environ[name]) for name in JOB_CORES if os.environ.get(name, "").isdecimal()]
    return max(1, math.ceil(min(available, *granted, _quota())))


def _quota() -> float:
    """Return how many cores the control groups of this process allow, such as 1.5; infinity without a limit."""
    try:
        lines = PROCESS_GROUPS.read_text().splitlines()
    except OSError:
        return math.inf
    minimum = math.inf
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controllers and "cpu" not in controllers.split(","):
            continue
        top = GROUPS / "cpu" if controllers else GROUPS  # control groups of version 1 have a tree for each controller
        group = top / path.lstrip("/")
        for folder in (group, *group.parents):
            if folder.is_relative_to(top):
                minimum = min(minimum, _group_quota(folder))
    return minimum


def _group_quota(group: Path) -> float:
    """Return how many cores one control group allows, given its folder; infinity without a limit."""
    try:
        if (group / "cpu.max").exists():
            quota, period = (group / "cpu.max").read_text().split()
        else:
            quota, period = ((group / f"cpu.cfs_{each}_us").read_text() for each in ("quota", "period"))
        return int(quota) / int(period) if int(quota) > 0 else math.inf
    except (OSError, ValueError):  # no such file, or "max"
        return math.inf


# ---- memory --------------------------------------------------------------------------------------------


def total_memory() -> float:
    """Return the size of this machine's main memory in bytes; infinity if unknown."""
    try:
        import psutil
    except ImportError:
        return math.inf
    return float(psutil.virtual_memory().total)


def peak_memory() -> int:
    """Return the largest amount of main memory that this process has used so far, in bytes; 0 if unknown."""
    try:  # on Linux, where getrusage() would also count the parent process
        status = Path("/proc/self/status").read_text()
        return 1024 * int(status.partition("VmHWM:")[2].split()[0])
    except (OSError, IndexError):
        pass
    try:
        import resource
    except ImportError:  # Windows
        return 0
    unit = 1 if sys.platform == "darwin" else 1024
    return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
"""Option numbers in <malloc.h> of the GNU C library."""

MAXIMUM_HEAP_BLOCK = 2**25
"""Larger blocks of memory (bytes) are returned to the system as soon as they are freed. The C library allows no higher
value."""

KEPT_MEMORY = 2**28
"""Number of freed bytes at the end of the heap that are kept. Further bytes are returned to the system."""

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


def return_freed_memory() -> None:
    """Return freed memory to the system, which :func:`keep_freed_memory` has prevented."""
    trim = _heap_function("malloc_trim")
    if trim is not None:
        trim(0)


def _heap_function(name: str) -> Any:
    """Return a function of the C library; None if it does not exist, or if the user has configured the heap."""
    if any(each in os.environ for each in HEAP_VARIABLES):
        return None
    try:
        return getattr(ctypes.CDLL(None), name, None)
    except (OSError, TypeError):  # Windows
        return None


# ---- garbage collector ---------------------------------------------------------------------------------

RARE_COLLECTION = (5000, 20, 20)
"""Minimum thresholds of Python's garbage collector during a run. With Python's defaults, the collector scans all
running tasks far too often."""

_collecting_rarely: set[object] = set()
"""One entry for each active block of :func:`rare_garbage_collection`, in any thread."""
_restore_collector = contextlib.ExitStack()
"""Functions that restore the collector when the last block ends."""
_lock = threading.Lock()
"""Held while the two objects above are changed."""


@contextlib.contextmanager
def rare_garbage_collection() -> Iterator[None]:
    """Context in which the garbage collector runs less often, and only on objects that were created in the block.

    Several threads may use the context at the same time; the collector is restored when the last block ends. Settings
    of the user are not changed.
    """
    block = object()
    try:
        with _lock:
            if not _collecting_rarely:
                if gc.get_freeze_count() == 0:  # otherwise the user has frozen objects, and unfreeze() would undo this
                    _restore_collector.callback(gc.unfreeze)
                    gc.freeze()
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


# ---- signals -------------------------------------------------------------------------------------------

SIGNALS = tuple(getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name))
"""Signals that end a program, sent by Ctrl-C, by a scheduler or ``kill``, and by a closed terminal."""

WARNING_SIGNALS = tuple(getattr(signal, name) for name in ("SIGUSR1", "SIGUSR2", "SIGXCPU") if hasattr(signal, name))
"""Signals by which batch systems announce the end of a job. They end a program that has no handler for them."""


def ending_signals() -> list[signal.Signals]:
    """Return the signals after which a run is saved.

    Ignored signals are left out, as are warning signals for which the user's program has a handler.
    """
    ending = [each for each in SIGNALS if signal.getsignal(each) is not signal.SIG_IGN]
    return ending + [each for each in WARNING_SIGNALS if signal.getsignal(each) is signal.SIG_DFL]


class SignalHandler:
    """Context in which a signal does not end the program immediately, so that a run can be saved.

    After the first signal, the next call of :meth:`check` raises :class:`Interrupted`. A second Ctrl-C ends the program
    immediately. Repeated SIGTERM and SIGHUP have no effect, because schedulers and closing terminals often send them
    twice. A signal that the process ignores, as under ``nohup``, stays ignored. Only the main thread can handle
    signals; in other threads the context does nothing.

    Args:
        may_raise: a function that returns whether a signal may raise :class:`Interrupted` at once, wherever the program
            is; default: never.
    """

    def __init__(self, may_raise: Callable[[], bool] = lambda: False) -> None:
        self._may_raise = may_raise
        self._received: int | None = None
        """Number of the first signal."""
        self._before: dict[int, Any] = {}
        """The earlier handlers by signal, which are restored at the end of the context."""

    def __enter__(self) -> SignalHandler:
        if threading.current_thread() is threading.main_thread():
            self._before = {each: signal.signal(each, self._receive) for each in ending_signals()}
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        self._before = {}

    def check(self, _: object = None) -> None:
        """Raise :class:`Interrupted` if a signal was received. This method can be an observer of a simulation."""
        if self._received is not None:
            raise Interrupted(signal.strsignal(self._received) or "signal", self._received)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        """Handle a signal. Python calls this between two instructions of the program."""
        release_terminal()
        if self._may_raise():
            self._received = number
            self.check()
        if self._received is None:
            self._received = number
            if signal.SIGINT in self._before:  # the next Ctrl-C has its earlier effect, which ends the program
                signal.signal(signal.SIGINT, self._before[signal.SIGINT])
                print_signal_help("saving the run at the end of this instant")


def interruptible() -> SignalHandler:
    """Return a context in which the first signal raises :class:`Interrupted`, and further signals have no effect.

    Further signals therefore cannot interrupt the clean-up after the first signal.
    """
    handler = SignalHandler(lambda: handler._received is None)
    return handler


def print_signal_help(action: str) -> None:
    """Print the ``action`` after the first signal, and how to stop at once."""
    with contextlib.suppress(OSError):  # os.write, because print() may fail in a signal handler
        os.write(2, f"fedsim: {action}; press Ctrl-C again to stop immediately\n".encode())


def release_terminal() -> None:
    """Discard all further output if the terminal was closed, because writing to it would end the program."""
    for descriptor in (1, 2):
        try:
            os.write(descriptor, b"")
        except OSError:
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, descriptor)
            os.close(null)


# ---- arithmetic ----------------------------------------------------------------------------------------

PRODUCTS = ((10, 784, 200), (50, 200, 10), (128, 784, 512))
"""Rows, inputs and outputs of the matrix products that :func:`arithmetic` computes."""


@cache
def arithmetic() -> dict[str, str]:
    """Return versions and properties of the machine: processes with equal values compute bit-identical results.

    ``matrix_products`` is a hash of some results, because the instruction set alone does not determine which algorithm
    a library uses.
    """
    import numpy as np
    import torch

    total, threads = hashlib.sha256(), torch.get_num_threads()
    torch.set_num_threads(1)
    for rows, inputs, outputs in PRODUCTS:
        x = torch.linspace(-1, 1, rows * inputs).sin().reshape(rows, inputs)
        y = x @ torch.linspace(-2, 2, outputs * inputs).cos().reshape(outputs, inputs).T
        for each in (y, y.tanh(), y.log_softmax(1), y.sum(0), y.T @ x):
            total.update(each.numpy().tobytes())
    torch.set_num_threads(threads)
    return {
        "fedsim": __version__,
        "python": platform.python_version(),
        "torch": torch.__version__,
        "numpy": np.__version__,
        "machine": platform.machine(),
        "instruction_set": torch.backends.cpu.get_cpu_capability(),
        "matrix_products": total.hexdigest()[:12],
    }
