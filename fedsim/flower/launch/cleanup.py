"""Stops the processes of a local deployment and deletes its keys, also if the command that started them is killed.

A killed command cannot clean up. So it starts this module as a program, which waits for the end of its standard input.
The system closes that pipe however the command ends. The program needs no torch, and does nothing until then.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

GRACE_SECONDS = 30.0
"""How long processes may take to exit before they are killed. The run's server must save its model in this time."""


def mark_of(folder: Path) -> str:
    """Return the name of the environment variable that the processes of the deployment in a folder have.

    Processes inherit it from those that start them. So all can be found, even if their parents have exited.
    """
    return f"FEDSIM_DEPLOYMENT_{hashlib.sha256(os.fsencode(folder)).hexdigest()[:16]}"


def stop_processes(folder: Path) -> None:
    """Terminate a deployment's processes, children before their parents, and kill those that do not exit in time."""
    began, terminated = time.monotonic(), set()
    while running := _marked_with(mark_of(folder)):
        waited = time.monotonic() - began
        if waited > 2 * GRACE_SECONDS:  # a process that hangs in the kernel cannot be killed
            return
        parents = {process.info["ppid"] for process in running}
        for process in running:
            with contextlib.suppress(psutil.NoSuchProcess):
                if waited > GRACE_SECONDS:
                    process.kill()
                elif process.pid not in parents and process.pid not in terminated:
                    terminated.add(process.pid)
                    process.terminate()
        time.sleep(0.05)


def _marked_with(mark: str) -> list[psutil.Process]:
    return [each for each in psutil.process_iter(["ppid", "environ"]) if mark in (each.info["environ"] or {})]


@contextlib.contextmanager
def watched_folder() -> Iterator[Path]:
    """Context with a temporary folder. If this process is killed, the folder's processes stop, and it is deleted."""
    with tempfile.TemporaryDirectory(prefix="fedsim-") as folder:
        # In a new session, so that it outlives a signal to the command's whole group, as from `timeout -s KILL`.
        watcher = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, folder], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL, start_new_session=True,
        )  # fmt: skip
        try:
            yield Path(folder)
        finally:
            watcher.kill()
            watcher.communicate()


def main() -> None:
    """Wait for the end of the command, and clean up the deployment in the folder that the argument names."""
    folder = Path(sys.argv[1])
    sys.stdin.read()
    stop_processes(folder)
    shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
