"""Shows the errors of a command's runs. Equal errors give one traceback and a count."""

from __future__ import annotations

import contextlib
import signal
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from fedsim.core.disk.files import read_text
from fedsim.core.errors import FedsimError, PoolLostError, error_text, user_traceback
from fedsim.core.messages.repeats import without_numbers
from fedsim.runs import is_complete, print_warning
from fedsim.runs.storage.directory import RunDirectory
from fedsim.sweeps.one_run.repeating import print_repetition
from fedsim.sweeps.one_run.stops import Stop, stop_behind


class Failure(NamedTuple):
    """The error of one run: its message, the frames that the terminal shows before it, and the whole traceback.

    With a ``stop``, such as a full disk, the run has not failed. If it ``was_killed``, or its workers were, it gets a
    second attempt.
    """

    message: str
    frames: str = ""
    whole: str = ""
    stop: Stop | None = None
    was_killed: bool = False

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        """Describe an exception."""
        if stop := stop_behind(error):
            return cls(error_text(error), stop=stop)
        whole = "".join(traceback.format_exception(error))
        if isinstance(error, (FedsimError, MemoryError)):
            was_killed = isinstance(error.__context__, PoolLostError)
            return cls(str(error) or error_text(error), user_traceback(error), whole, was_killed=was_killed)
        frames = "".join(["Traceback (most recent call last):\n", *traceback.format_tb(error.__traceback__)])
        return cls("".join(traceback.format_exception_only(error)).strip(), user_traceback(error) or frames, whole)

    @classmethod
    def of_exit(cls, status: int) -> Failure:
        """Describe a process that has ended early without an error, given its exit status or minus its signal."""
        if status == 128 + signal.SIGTERM:  # it has saved its run first
            status = -signal.SIGTERM
        if status < 0:
            return cls(f"its process was killed ({signal.strsignal(-status)})", was_killed=True)
        return cls("its process exited before the run ended")


_SHOWN: ContextVar[dict[tuple[str, str], dict[Path, str]]] = ContextVar("failures")
"""For each error that the present command has shown, the message of each run by its folder."""


@contextlib.contextmanager
def counting_failures() -> Iterator[None]:
    """Context of a command. At its end, each error that several runs have had gets a line with their number."""
    token = _SHOWN.set({})
    try:
        yield
    finally:
        repeated = [runs for runs in _SHOWN.get().values() if len(runs) > 1]
        _SHOWN.reset(token)
        for runs in repeated:
            text = f"{len(runs)} runs failed with the error of {next(iter(runs)).name}"
            if len(set(runs.values())) > 1:
                text += ", apart from its numbers"
            print_warning(text)


def report_failure(path: Path, failure: Failure, overrides: Sequence[str], pool: str) -> None:
    """Record the error of the run in ``path``. If it is new, show it, and how to repeat the run.

    Errors are equal if they have the same frames, and their messages differ at most in numbers: with another seed, one
    bug occurs at another client and time.
    """
    runs = _SHOWN.get({}).setdefault((failure.frames, without_numbers(failure.message)), {})
    if not runs:
        sys.stderr.write(failure.frames)
        print_warning(f"{path.name}: {failure.message}")
        print_repetition(path.name, overrides, pool)
    runs[path] = failure.message
    with contextlib.suppress(FedsimError, OSError, ValueError):  # the disk may have caused the error
        _keep_failure(path, failure)


def _keep_failure(path: Path, failure: Failure) -> None:
    """Mark a run as failed. Its log lacks the traceback if it has failed on another node, or before its start."""
    log, text = path / "run.log", failure.whole
    if not text and log.exists():  # a killed process has logged nothing about its end
        text = f"run failed: {failure.message}\n"
    if not (path / "config.yaml").exists():  # without this file, the next start replaces the directory
        directory = RunDirectory.create(path, overwrite=True)
    elif is_complete(path):
        return
    else:
        directory = RunDirectory.reopen(path)
    with contextlib.closing(directory):
        directory.mark_failed(failure.message)
        if text and not (log.exists() and text.strip().splitlines()[-1] in read_text(log)):
            with log.open("a", encoding="utf-8", errors="replace") as file:
                file.write(text)
