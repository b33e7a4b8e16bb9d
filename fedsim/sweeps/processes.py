"""Starts the processes of a sweep's members: by a fork server on Linux, and as new Pythons on macOS.

Terminals and schedulers send signals to all processes. So each process starts with blocked signals, and a member
unblocks them when it has set its handlers.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing import forkserver, get_all_start_methods, get_context, resource_tracker
from multiprocessing.context import ForkServerContext, SpawnContext
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from typing import Any

from fedsim.core.process.signals import SIGNALS, WARNING_SIGNALS

PRELOADED = ["fedsim.sweeps", "pyarrow.parquet", "pandas", "psutil", "fedsim.data.tables.parts", "fedsim.data.checks"]
"""Modules that every member needs. They are imported once for all, because this takes longer than many runs."""

ALL_SIGNALS = {*SIGNALS, *WARNING_SIGNALS}
"""The signals after which a sweep saves its members and exits."""

SOCKET_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")
"""Folders for sockets if the path of the temporary folder is too long."""

LONGEST_FOLDER = 60
"""The longest path of a folder for sockets (bytes). The system allows about 100 bytes for the path of a socket."""


def can_fork() -> bool:
    """Return whether members may be forked.

    macOS aborts a forked process that loads one of the system's frameworks, as psutil does, if its parent had threads.
    Preloading is no remedy, because a user's model may load any library.
    """
    return sys.platform != "darwin" and "forkserver" in get_all_start_methods()


def process_context() -> ForkServerContext | SpawnContext:
    """Return the context of ``multiprocessing`` that starts the processes of members.

    Where possible, members are forked from a *fork server*, a process that has imported :data:`PRELOADED`. This
    function starts the fork server if it does not run. Otherwise each member is a new Python.
    """
    with _safe_path():  # all processes need this helper, whose start would unblock the signals in `_starting`
        resource_tracker.ensure_running()
    if not can_fork():
        return get_context("spawn")
    context = get_context("forkserver")
    context.set_forkserver_preload(["fedsim.cli.preloading"])
    folder = tempfile.gettempdir()
    if len(os.fsencode(folder)) > LONGEST_FOLDER:
        folder = next((each for each in SOCKET_FOLDERS if os.access(each, os.W_OK)), folder)
    folder_before, tempfile.tempdir = tempfile.tempdir, folder
    try:
        with _starting():
            forkserver.ensure_running()
    finally:
        tempfile.tempdir = folder_before
    return context


def start_process(context: ForkServerContext | SpawnContext, main: Callable[[], None]) -> BaseProcess:
    """Start a process that calls ``main`` with blocked signals."""
    process = context.Process(target=_ReadAtOnce(main))
    with _starting():
        process.start()
    return process


@dataclass
class _ReadAtOnce:
    """A function whose pickle a new process reads to the end before it imports what the function needs.

    Otherwise the launcher would wait at a full pipe for the imports of one member after the other.
    """

    function: Callable[[], None]

    def __call__(self) -> None:
        self.function()

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (bytes(ForkingPickler.dumps(self.function)),)


@contextlib.contextmanager
def _starting() -> Iterator[None]:
    """Within the block, new processes get blocked signals and a safe path."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ALL_SIGNALS)
    try:
        with _safe_path():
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
