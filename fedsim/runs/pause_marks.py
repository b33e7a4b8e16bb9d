"""The empty files in the folder ``checkpoint`` by which a study marks the runs that it has halted."""

from __future__ import annotations

from pathlib import Path

from fedsim.core.disk.files import write

PAUSED = "paused"
"""The run waits for the ranking of its grid."""

PRUNED = "pruned"
"""The run was not among the best, and ends here."""


def pause_status(path: Path | None) -> str | None:
    """Return ``PRUNED`` or ``PAUSED`` for the directory of a run that a study has halted; None for others."""
    return next((name for name in (PRUNED, PAUSED) if path and (path / "checkpoint" / name).exists()), None)


def mark_pause(path: Path, status: str | None) -> None:
    """Set the :func:`pause_status` of an unfinished run."""
    for name in (PRUNED, PAUSED):
        file = path / "checkpoint" / name
        if name != status:
            file.unlink(missing_ok=True)
        elif not file.exists():
            write(file, [])
