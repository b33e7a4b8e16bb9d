"""Starts processes for the user's code, such as a sweep's runs: by a fork server on Linux, as new Pythons on macOS.

Terminals and schedulers send signals to all processes. So each process starts with blocked signals, and a run
unblocks them when it has set its handlers.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import pickle
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing import get_all_start_methods, get_context, resource_tracker
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnContext
from multiprocessing.process import BaseProcess
from types import ModuleType
from typing import Any

from fedsim.core.process.fork_server import SERVER_ERRORS, ForkedProcess, ForkServer
from fedsim.core.process.signals import SIGNALS, WARNING_SIGNALS
from fedsim.core.process.surroundings import changed_variables

Process = BaseProcess | ForkedProcess

ALL_SIGNALS = {*SIGNALS, *WARNING_SIGNALS}
"""The signals after which a sweep saves its runs and exits."""

READ_AT_START = (
    "PYTHONHASHSEED", "PYTHONWARNINGS", "LC_", "LANG", "TZ", "MALLOC_", "GLIBC_", "LD_PRELOAD", "OMP_", "GOMP_", "MKL_",
    "OPENBLAS_", "NPY_", "TORCH_", "PYTORCH_", "ATEN_", "ARROW_",
)  # fmt: skip
"""How the environment variables begin that Python and the preloaded libraries read only once. After a change, the fork
server is started again, which takes seconds. CUDA reads its own when a run first uses it."""

_servers: dict[int, ForkServer] = {}
"""The fork server by the id of the process that has started it. A fork of the user's program needs its own."""


def can_fork() -> bool:
    """Return whether runs may be forked.

    macOS aborts a forked process that loads one of the system's frameworks, as psutil does, if its parent had threads.
    Preloading is no remedy, because a user's model may load any library.
    """
    return sys.platform != "darwin" and "forkserver" in get_all_start_methods()


def fork_server() -> ForkServer:
    """Return the server that has imported what all runs need. It is started if necessary, and kept for later use."""
    if server := _servers.get(os.getpid()):
        if server.is_alive() and not any(
            each.startswith(READ_AT_START) for each in changed_variables(server.environment)
        ):
            return server
        server.retire()
    with _blocked_signals():
        _servers[os.getpid()] = server = ForkServer()
    return server


@atexit.register
def _stop_fork_server() -> None:
    if server := _servers.pop(os.getpid(), None):
        server.stop()


def start_fork_server() -> None:
    """Start the fork server early, if runs may be forked. It imports torch while this process checks them."""
    if can_fork():
        with contextlib.suppress(OSError):
            fork_server()


def start_process(main: Callable[..., None], ends: Sequence[Connection], server: ForkServer | None = None) -> Process:
    """Start a process that calls ``main(*ends)`` with blocked signals; if possible by ``server`` or the fork server."""
    if can_fork():
        with contextlib.suppress(*SERVER_ERRORS):  # the server was killed, or a sandbox forbids Unix sockets
            return (server or fork_server()).fork(main, ends)
    return start_new_python(main, ends)


def start_new_python(main: Callable[..., None], ends: Sequence[Connection]) -> Process:
    """As :func:`start_process`, without a fork. This takes seconds."""
    process = process_context().Process(target=_ReadAtOnce(main), args=ends)
    with _blocked_signals(), _safe_path():
        process.start()
    return process


@contextlib.contextmanager
def without_main_script() -> Iterator[None]:
    """Within the block, new processes do not import the user's script, which would start the same sweep again."""
    script = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = script


def process_context() -> SpawnContext:
    """Return the context of ``multiprocessing`` that starts the process of a run as a new Python."""
    with _safe_path():  # all processes need this helper, whose start would unblock the signals
        resource_tracker.ensure_running()
    return get_context("spawn")


@dataclass
class _ReadAtOnce:
    """A function whose pickle a new process reads to the end before it imports what the function needs.

    Otherwise the launcher would wait at a full pipe for the imports of one run after the other.
    """

    function: Callable[..., None]

    def __call__(self, *ends: Connection) -> None:
        self.function(*ends)

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (pickle.dumps(self.function),)


@contextlib.contextmanager
def _blocked_signals() -> Iterator[None]:
    """Within the block, new processes get blocked signals."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ALL_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextlib.contextmanager
def _safe_path() -> Iterator[None]:
    """Within the block, a new Python does not search the current folder, which may have a foreign torch.py."""
    before = os.environ.get("PYTHONSAFEPATH")
    os.environ["PYTHONSAFEPATH"] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ["PYTHONSAFEPATH"]
        else:
            os.environ["PYTHONSAFEPATH"] = before
