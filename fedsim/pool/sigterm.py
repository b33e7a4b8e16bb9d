"""Makes SIGTERM interrupt a program that uses Ray, in spite of Ray's own handlers."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator

from fedsim.core.errors import Interrupted
from fedsim.core.process.signals import submitit_handles_sigterm

_received: list[int] = []
"""The signals that :func:`interrupting` has handled since :func:`keeping_signal` began."""


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _interrupt(number: int, _: object) -> None:
    _received.append(number)
    raise Interrupted("interrupted", number)


def interrupting() -> contextlib.ExitStack:
    """Return a context in which SIGTERM raises an :class:`Interrupted`, unless the program has a handler.

    The default action would leave the processes and the folder of a private Ray behind.
    """
    stack = contextlib.ExitStack()
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and _is_main_thread():
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, _interrupt))
    return stack


@contextlib.contextmanager
def keeping_signal() -> Iterator[None]:
    """Context for a wait of Ray, which would turn the interruption by SIGTERM into one by Ctrl-C."""
    _received.clear()
    try:
        yield
    except KeyboardInterrupt:
        if _received:
            raise Interrupted("interrupted", _received.pop()) from None
        raise


@contextlib.contextmanager
def keeping_handler() -> Iterator[None]:
    """Context for the start and the end of Ray, which replace the handler of SIGTERM. Ray's prints a stack dump.

    A job of submitit must survive the SIGTERM of a preemption. Slurm also signals Ray's processes, which inherit that
    the signal is blocked.
    """
    handler = signal.getsignal(signal.SIGTERM)
    with contextlib.ExitStack() as stack:
        if handler is not None and _is_main_thread():
            if submitit_handles_sigterm():
                mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
                stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            stack.callback(signal.signal, signal.SIGTERM, handler)
        yield


@contextlib.contextmanager
def postponed() -> Iterator[None]:
    """Context that handles SIGTERM only at its end. A Ray that is stopped while it starts leaves processes behind."""
    if signal.getsignal(signal.SIGTERM) is None or not _is_main_thread():
        yield
        return
    received = []
    handler = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        if received:
            signal.raise_signal(signal.SIGTERM)
