"""Temporary folders that the next command deletes if theirs was killed.

A command locks a file in its folder, and the system releases the lock however the command ends. A process id would not
do, because it means another process in each container. The file has the name of the machine, because a shared file
system may not show the locks of other machines.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from fedsim.core.disk.files import is_locked, lock_file


@contextlib.contextmanager
def temporary_folder(prefix: str, parent: Path | None = None) -> Iterator[Path]:
    """Delete this user's abandoned folders with the prefix, and yield a new one, which is deleted after the block."""
    name = f"lock-{socket.gethostname()}"
    for folder in Path(parent or tempfile.gettempdir()).glob(f"{prefix}*"):
        with contextlib.suppress(OSError):  # also for a folder without the file, whose command may still run
            is_own = folder.lstat().st_uid == os.getuid() and not folder.is_symlink()
            if is_own and is_locked(folder / name) is False:  # without locks, the folder stays after a kill
                shutil.rmtree(folder)
    with tempfile.TemporaryDirectory(prefix=prefix, dir=parent, ignore_cleanup_errors=True) as path:
        draft = Path(path, "lock")
        draft.touch()
        with lock_file(draft) or contextlib.nullcontext():
            draft.rename(draft.with_name(name))  # so that no command finds the file before it is locked
            yield Path(path)
