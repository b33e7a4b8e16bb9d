"""Tells how far runs are, from their folders. It changes no file."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from fedsim.core.disk.files import is_locked, read_text
from fedsim.runs.loading import FAILURE_FILE, MARKER, is_complete, member_statuses
from fedsim.runs.pause_marks import pause_status

STATUSES = DONE, RUNNING, STOPPED, FAILED, WAITING = "done", "running", "stopped", "failed", "waiting"

UNFINISHED = "unfinished"
"""Running or stopped, which only a file system with locks tells apart."""


def statuses_of(paths: Iterable[Path]) -> dict[Path, str]:
    """Return one of ``STATUSES``, ``UNFINISHED`` or a :func:`pause_status` for each folder, which need not exist."""
    paths = list(paths)
    indexes = {folder: member_statuses(folder) for folder in {path.parent for path in paths}}
    return {path: _status(path, indexes[path.parent].get(path.name)) for path in paths}


def _status(path: Path, in_index: str | None) -> str:
    try:
        locked = is_locked(path / MARKER)  # first, or a run that ends just now would seem stopped
    except OSError:
        locked = False
    if is_complete(path):
        return DONE
    if locked:
        return RUNNING
    if os.path.exists(path / FAILURE_FILE) or in_index == FAILED:
        return FAILED
    if not os.path.exists(path / "config.yaml"):
        return WAITING
    return pause_status(path) or (UNFINISHED if locked is None else STOPPED)


def error_of(path: Path) -> str:
    """Return the error of a failed run."""
    with contextlib.suppress(OSError, ValueError):
        return read_text(path / FAILURE_FILE)
    return "no error was recorded"
