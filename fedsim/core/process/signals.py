"""Handles the signals that end a program, so that a run can be saved first."""

from __future__ import annotations

import contextlib
import inspect
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

from fedsim.core.errors import Interrupted

SIGNALS = tuple(getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name))
"""Signals that end a program, sent by Ctrl-C, by a scheduler or ``kill``, and by a closed terminal."""

WARNING_SIGNALS = tuple(getattr(signal, name) for name in ("SIGUSR1", "SIGUSR2", "SIGXCPU") if hasattr(signal, name))
"""Signals by which batch systems announce the end of a job. They end a program that has no handler for them."""


def submitit_handles_sigterm() -> bool:
    """Return whether this is a job of submitit, for which SIGTERM is only a warning.

    Slurm sends it when the grace time of a preemption begins, and does not requeue a job that exits in that time.
    """
    jobs, handler = sys.modules.get("submitit.core.job_environment"), signal.getsignal(signal.SIGTERM)
    if jobs is None or not callable(handler):
        return False
    return isinstance(getattr(inspect.unwrap(handler), "__self__", None), jobs.SignalHandler)


def ending_signals() -> list[signal.Signals]:
    """Return the signals after which a run is saved.

    Ignored signals are left out, as are warning signals for which the user's program has a handler.
    """
    ending = [each for each in SIGNALS if signal.getsignal(each) is not signal.SIG_IGN]
    if submitit_handles_sigterm():
        ending.remove(signal.SIGTERM)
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
                print_signal_help("Saving a checkpoint")


def interruptible() -> SignalHandler:
    """Return a context in which the first signal raises :class:`Interrupted`, and further signals have no effect.

    Further signals therefore cannot interrupt the clean-up after the first signal.
    """
    handler = SignalHandler(lambda: handler._received is None)
    return handler


def print_signal_help(action: str) -> None:
    """Print the ``action`` after the first signal, and how to stop at once."""
    with contextlib.suppress(OSError):  # os.write, because print() may fail in a signal handler
        os.write(2, f"fedsim: {action}. Press Ctrl-C again to stop immediately.\n".encode())


def release_terminal() -> None:
    """Discard all further output if the terminal was closed, because writing to it would end the program."""
    for descriptor in (1, 2):
        try:
            os.write(descriptor, b"")
        except OSError:
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, descriptor)
            os.close(null)
