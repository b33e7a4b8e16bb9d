"""Shortens the fixed time of a node's tasks: the start of each task's process, and the waits of the supernode.

``fedsim supernode`` lets Flower start this module instead of its program ``flwr-clientapp``. It runs the same function,
but does not import the supernode's web server and database, and collects no garbage during imports and at the exit.
On Linux, :mod:`fedsim.flower.programs.forked_tasks` also saves the imports.
"""

from __future__ import annotations

import contextlib
import gc
import os
import secrets
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from fedsim.core.files import write_draft
from fedsim.flower import internals
from fedsim.flower.programs import forked_tasks, node_clock

_PYTHON_VARIABLE = "FEDSIM_NODE_PYTHON"

_PIPE_VARIABLE = "FEDSIM_NODE_PIPE"

_SCRIPT = f'#!/bin/sh\nexec "${_PYTHON_VARIABLE}" -P -m fedsim.flower.task_process "$@"\n'


def install(folder: Path) -> None:
    """Let the supernode of this process start its tasks with :func:`main`, by a script in ``folder``.

    If the script cannot be written or executed, Flower's own program is found instead.
    """
    internals.wrap_here("clock_of_node", lambda _: ShortWaits())
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft = write_draft(script := folder / internals.TASK_PROGRAM, [_SCRIPT.encode()])
        draft.chmod(0o700)
        draft.replace(script)
        if os.pathsep not in str(folder):
            os.environ[_PYTHON_VARIABLE] = sys.executable
            os.environ[_PIPE_VARIABLE] = str(folder / f"tasks-{secrets.token_hex(8)}")
            os.environ["PATH"] = os.pathsep.join([str(folder), os.environ.get("PATH", os.defpath)])


class ShortWaits:
    """Stands for the module ``time`` in a supernode, which sleeps 3 s between polls for tasks, and 0.5 s for replies.

    A wait begins with a tenth of these times. They grow to 2 % of the time waited, and to ten times the duration of a
    poll, so that many nodes do not overload their superlink.
    """

    def __init__(self, clock: Any = time) -> None:
        self._clock, self._asked, self._since, self._woken = clock, 0.0, 0.0, 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._clock, name)

    def sleep(self, seconds: float) -> None:
        """Sleep for at most ``seconds``. Another number than in the last call begins a new wait."""
        now = self._clock.monotonic()
        if seconds != self._asked:
            self._asked, self._since, self._woken = seconds, now, now
        self._clock.sleep(min(seconds, max(seconds / 10, (now - self._since) / 50, 10 * (now - self._woken))))
        self._woken = self._clock.monotonic()


def main() -> None:
    """Handle one message, as ``flwr-clientapp`` does."""
    gc.disable()
    # The system libraries of macOS do not survive a fork.
    if sys.platform == "linux" and _PIPE_VARIABLE in os.environ and os.environ.get("FEDSIM_NODE_FORK") != "0":
        forked_tasks.continue_in_fork(Path(os.environ[_PIPE_VARIABLE]), _import_libraries)
    internals.skip_node_programs()
    node_clock.follow_supernode()
    internals.wrap_here("loader_of_apps", lambda make: lambda **options: _then_collecting(make(**options)))
    try:
        internals.flwr_clientapp()
    finally:
        gc.freeze()


def _import_libraries() -> None:
    """Import what most tasks need. No code of an app is imported, because the next run may have another one."""
    internals.skip_node_programs()
    internals.require("flwr_clientapp")
    for name in ("fedsim.flower.client_app", "pandas"):
        import_module(name)


def _then_collecting(load: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that imports an app with ``load``, and then turns the garbage collector on for new objects."""

    def load_app(*arguments: Any) -> Any:
        try:
            return load(*arguments)
        finally:
            gc.freeze()
            gc.enable()

    return load_app


if __name__ == "__main__":
    main()
