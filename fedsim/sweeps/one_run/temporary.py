"""Temporary folders that the next command deletes if theirs was killed.

A command locks a file in its folder, and the system releases the lock however the command ends. A process id would not
do, because it means another process in each container. The file has the name of the machine, because a shared file
system may not show the locks of other machines.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO


@contextlib.contextmanager
def temporary_folder(prefix: str, parent: Path | None = None) -> Iterator[Path]:
    """Delete this user's abandoned folders with the prefix, and yield a new one, which is deleted after the block."""
    name = f"lock-{socket.gethostname()}"
    for folder in Path(parent or tempfile.gettempdir()).glob(f"{prefix}*"):
        with contextlib.suppress(OSError):  # also for a folder without the file, whose command may still run
            if folder.lstat().st_uid == os.getuid() and not folder.is_symlink():
                _delete_if_abandoned(folder, name)
    with tempfile.TemporaryDirectory(prefix=prefix, dir=parent, ignore_cleanup_errors=True) as path:
        draft = Path(path, "lock")
        with draft.open("w") as file:
            with contextlib.suppress(OSError):  # without locks, the folder stays after a kill
                _lock(file)
                draft.rename(draft.with_name(name))  # so that no command finds the file before it is locked
            yield Path(path)


def _delete_if_abandoned(folder: Path, name: str) -> None:
    with (folder / name).open("r+") as file:
        _lock(file)
    shutil.rmtree(folder)


def _lock(file: IO[str]) -> None:
    """Lock a file until it is closed, or raise an ``OSError``."""
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
