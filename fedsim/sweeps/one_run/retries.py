"""The rule of all launchers for a retry: ``overwrite`` replaces only the run that was there first."""

from __future__ import annotations

from pathlib import Path

from fedsim.runs.loading import MARKER


class FirstRun:
    """The run that a folder has before the first attempt, if any."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._first_marker = self._marker()

    def is_replaced(self) -> bool:
        """Return whether a new run has taken over the folder. A retry continues that run."""
        return self._marker() != self._first_marker

    def _marker(self) -> tuple[int, int] | None:
        """Return a value that changes at the start of a run, but not at a resume."""
        try:
            status = (self._path / MARKER).stat()
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns
