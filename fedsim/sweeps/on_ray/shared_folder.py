"""Finds out by a trial whether a node of a cluster can work in the folder of a command.

The command locks a file in a hidden subfolder. A node that sees this lock, and can write beside it, shares the folder.
Its runs save themselves when the lock is released, which also works after the loss of Ray's head.

Any other node receives a run's stored checkpoint, works in a temporary folder, and returns the run when it is complete
or paused. A run that another process has locked is waited for.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from fedsim.core.disk.files import is_held, lock_file
from fedsim.core.errors import ConfigError, Interrupted
from fedsim.runs.loading import MARKER
from fedsim.sweeps.one_run.temporary import temporary_folder

SAVE_SECONDS = 30.0
"""How long a command that has failed waits for the checkpoints of its runs. A lost node may keep its locks."""


@contextlib.contextmanager
def offering(folder: Path) -> Iterator[Path]:
    """In the command, yield the file that it has locked. After an exception, wait until the runs are saved."""
    with contextlib.ExitStack() as stack:
        try:
            lock = stack.enter_context(temporary_folder(".cluster-", folder.absolute())) / ".command"
            lock.touch()
        except OSError as error:
            raise ConfigError(f"out={folder}: cannot be written: {error.strerror or error}") from None
        try:
            with lock_file(lock) or contextlib.nullcontext():
                yield lock
        except (Interrupted, SystemExit, Exception) as error:  # not a second Ctrl-C
            deadline = time.monotonic() + SAVE_SECONDS
            while _has_active_runs(folder, lock) and (isinstance(error, Interrupted) or time.monotonic() < deadline):
                time.sleep(0.1)
            raise


def _has_active_runs(folder: Path, lock: Path) -> bool:
    """Return whether a node writes a run for this command. Other commands have their own trial files."""
    return any(is_held(trial) and is_held(folder / trial.name / MARKER) for trial in lock.parent.iterdir())


@contextlib.contextmanager
def trying(lock: Path, name: str) -> Iterator[bool]:
    """On a node, yield whether the run with this name can be executed in the command's folder."""
    trial, shares = lock.with_name(name), False
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            if is_held(lock):
                trial.touch()
                stack.enter_context(lock_file(trial) or contextlib.nullcontext())
                # The command could not change files that belong to another user, such as a container's root.
                shares = trial.stat().st_uid == lock.stat().st_uid
        yield shares
