"""Delays the handlers that the user's program or a launcher has for warning signals, until the runs are saved."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from functools import partial, update_wrapper
from types import FrameType
from typing import Any

from fedsim.core.process.signals import WARNING_SIGNALS, submitit_handles_sigterm


class ForeignHandlers:
    """Context in which these handlers are only called by :meth:`call`, or at its end. That of submitit exits.

    Enter it before fedsim sets its own handlers. Only the main thread can handle signals; in others it does nothing.

    Args:
        on_signal: is called after each signal. If it returns True, the handler is called at once.

    Attributes:
        pending: the signals whose handlers have not been called yet.
        last_signal: the signal whose handler was called last.
        error: the exception that a handler has raised, such as a SystemExit; otherwise None.
    """

    def __init__(self, on_signal: Callable[[], bool | None]) -> None:
        self.pending: list[int] = []
        self.last_signal = 0
        self.error: BaseException | None = None
        self._on_signal = on_signal
        self._handlers: dict[int, Any] = {}
        self._frame: FrameType | None = None
        """Where the last signal has arrived. A handler may print it."""

    def __enter__(self) -> ForeignHandlers:
        if threading.current_thread() is threading.main_thread():
            handled = [each for each in WARNING_SIGNALS if callable(signal.getsignal(each))]
            if submitit_handles_sigterm():
                handled.append(signal.SIGTERM)
            self._handlers = {each: signal.getsignal(each) for each in handled}
            for number, handler in self._handlers.items():  # as wrappers, so that submitit's is still recognised
                signal.signal(number, update_wrapper(partial(self._receive), handler))
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers.items():
            if getattr(signal.getsignal(number), "__wrapped__", None) is handler:  # a handler may have replaced itself
                signal.signal(number, handler)
        if self.error is None:
            self.call()
        self.error = None  # its traceback refers to this object, and would keep the run in memory

    def call(self) -> None:
        """Call the handlers of the pending signals."""
        frame, self._frame = self._frame, None
        while self.pending:
            number = self.last_signal = self.pending.pop(0)
            try:
                self._handlers[number](number, frame)
            except BaseException as error:
                self.error = error
                raise

    def _receive(self, number: int, frame: FrameType | None) -> None:
        self.pending.append(number)
        self._frame = frame
        if self._on_signal():
            self.call()
