"""Errors and warnings, with messages of one line."""

from __future__ import annotations

import logging
import re
from functools import cache


class FedsimError(Exception):
    """Base class of errors that a user can correct. The message is one line."""


class ConfigError(FedsimError, ValueError):
    """A setting or an argument is wrong. The command line exits with status 2.

    Args:
        text: what is wrong and what is allowed; :func:`one_line` is applied to it.
    """

    def __init__(self, text: str) -> None:
        super().__init__(one_line(text))


class SimulationError(FedsimError, RuntimeError):
    """A run cannot continue, for example because client code failed or no event is left."""


class PoolLostError(SimulationError):
    """All workers are lost; the run can continue with another pool."""


class TaskError(SimulationError):
    """The local training of a client failed.

    Args:
        task: the task's id.
        fatal: True if the cause is this machine, for example its memory, and not the client's code. The run then always
            ends. After other errors it can continue without the task (:class:`fedsim.devices.Faults`).
    """

    def __init__(self, text: str, task: int, fatal: bool = False) -> None:
        super().__init__(text)
        self.task = task
        self.fatal = fatal

    def __reduce__(self) -> tuple[type[TaskError], tuple[str, int, bool]]:
        return type(self), (str(self), self.task, self.fatal)


class Interrupted(KeyboardInterrupt):
    """A signal that ends the program was received. This is raised at a point where the run can be saved.

    Args:
        text: the message, one line.
        signal: the signal's number.
    """

    def __init__(self, text: str, signal: int) -> None:
        super().__init__(text)
        self.signal = signal


MAXIMUM_LENGTH = 1000
"""Maximum number of characters in the message of a :class:`ConfigError`, which may quote a very long list."""


def one_line(text: str) -> str:
    """Return ``text`` with control characters escaped, and without its middle if it exceeds ``MAXIMUM_LENGTH``."""
    line = "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
    if len(line) <= MAXIMUM_LENGTH:
        return line
    half = MAXIMUM_LENGTH // 2 - 2
    return f"{line[:half]} .. {line[-half:]}"


def error_text(error: BaseException) -> str:
    """Return the first line of an exception's message, without colour codes; the class name if there is no message."""
    try:
        text = str(error)
    except Exception:  # __str__ may be user code
        text = ""
    first = re.sub(r"\x1b\[[0-9;]*m", "", text).strip().partition("\n")[0]
    return first or type(error).__name__


@cache
def warn_once(text: str) -> None:
    """Log a warning, unless this process has logged the same text before."""
    logging.getLogger("fedsim").warning("%s", text)
