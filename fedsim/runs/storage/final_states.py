"""The limits on the last states that the final runs of a study keep although ``checkpoint.keep_final`` is not given."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

LARGEST_STATE = 256 * 10**6
"""The most bytes for one run."""

ALL_STATES = 2 * 10**9
"""The most bytes for one study."""

LEAST_FREE = 5 * 10**9
"""The bytes of the disk that must stay free."""


def has_room(stage: Path, size: int) -> bool:
    """Return whether another run in the folder ``stage`` may keep a state of so many bytes."""
    if size > LARGEST_STATE or shutil.disk_usage(stage).free - size < LEAST_FREE:
        return False
    return kept_bytes(stage) + size <= ALL_STATES


def kept_bytes(stage: Path) -> int:
    """Return the size of the states of all complete runs of a stage, also of those that were set aside."""
    total = 0
    for manifest in (*stage.glob("*/manifest.json"), *stage.parent.glob(f".outdated/{stage.name}_*/*/manifest.json")):
        with contextlib.suppress(OSError):  # another process may delete files meanwhile
            total += sum(file.lstat().st_size for file in state_files(manifest.parent))
    return total


def state_files(run: Path) -> list[Path]:
    """Return the checkpoints of a run, and then the files with the state of its clients."""
    return [*run.glob("checkpoint/checkpoint-*"), *run.glob("checkpoint/state-*")]
