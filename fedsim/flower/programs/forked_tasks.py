"""Starts a node's tasks as forks of one process that has imported the libraries, which takes most of a small task.

The first process that Flower starts stays as this *template*. Later ones pass their arguments to it through a named
pipe, and exit; Flower follows a task by its heartbeats, not by its process. Each task still has a process of its own.
The template computes nothing, so it has neither torch's threads nor a context on a GPU, which a fork would break.

The template keeps about 360 MB. The user's code and other libraries are imported for each task. Code that must set
variables before torch is imported needs ``FEDSIM_NODE_FORK=0``.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import select
import signal
import sys
from collections.abc import Callable
from pathlib import Path


def continue_in_fork(pipe: Path, import_libraries: Callable[[], None]) -> None:
    """Return in exactly one process with this one's ``sys.argv``: a fork, or this process if no template is ready."""
    if _hand_over(pipe):
        sys.exit()
    parent = os.getppid()
    try:
        os.mkfifo(pipe, 0o600)
        if not os.fork():  # before the imports, because Flower gives up a task without an early heartbeat
            return
    except OSError:  # the template is still importing or was killed, or the file system has no pipes
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGCHLD, _collect_children)
    arguments = None
    try:
        with contextlib.suppress(KeyboardInterrupt):
            import_libraries()
            gc.freeze()
            arguments = _serve(pipe, parent)
    finally:
        if arguments is None:
            pipe.unlink(missing_ok=True)
    if arguments is None:
        sys.exit()
    sys.argv = arguments
    _as_new_process()


def _hand_over(pipe: Path) -> bool:
    """Send the arguments to the template; False if none reads the pipe. A line this short is written in one piece."""
    try:
        with open(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), "w") as file:
            file.write(json.dumps(sys.argv) + "\n")
    except OSError:
        return False
    return True


def _serve(pipe: Path, parent: int) -> list[str] | None:
    """Fork for each line of the pipe. Return its arguments in the fork, and None when the parent has exited."""
    with open(pipe, "r+b", buffering=0) as requests:  # also for writing, so that the pipe never ends
        while os.getppid() == parent:
            if select.select([requests], [], [], 1.0)[0]:
                arguments: list[str] = json.loads(requests.readline())
                if not os.fork():
                    return arguments
    return None


def _collect_children(*_: object) -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _as_new_process() -> None:
    """Reset what a fork must not inherit. With the same generators, a user's mod would add the same noise each time."""
    for number in (signal.SIGTERM, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    importlib.invalidate_caches()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
