"""A process that has imported modules, and forks processes that need them.

Python's own fork server would not do. A program has only one, whose processes would all get our blocked signals and the
environment of its start. And it cannot fork a second server, which imports further modules.

This is the launcher's side; :mod:`fedsim.core.process.serving` runs in the server.

A library is not imported here if its import starts a thread or CUDA, computes with torch, draws random numbers or keeps
a file open. Runs get the environment variables, working directory and ``sys.path`` that the program has at the call. On
macOS, a new process imports torch again, and a run's peak memory includes the earlier runs of its process.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import pickle
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from multiprocessing import spawn
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from fedsim.core.process.serving import fork_process, serve, socket_of, wait_for
from fedsim.core.process.surroundings import Surroundings

SERVER_ERRORS = (EOFError, OSError)
"""Raised by a request to a server that has exited."""

UNKNOWN_STATUS = 255
"""The exit status of a process whose server was killed before it."""

POLL_SECONDS = 0.1
"""How often a call checks whether it is cancelled."""

_START = """
import sys
sys.path[:0] = [each for each in sys.argv[2:] if each not in sys.path]
import fedsim.cli.preloading
from multiprocessing.connection import Connection
from fedsim.core.process.serving import serve
serve(Connection(int(sys.argv[1])))
"""


class ForkedProcess:
    """A process of a fork server, with the methods of ``multiprocessing.Process``.

    Attributes:
        sentinel: a connection to the process. Each end becomes readable when the process at the other end exits.
    """

    def __init__(self, server: ForkServer, pid: int, sentinel: Connection) -> None:
        self._server, self.pid, self.sentinel = server, pid, sentinel
        self.exitcode: int | None = None

    def is_alive(self) -> bool:
        """Return whether the process has not exited."""
        if self.exitcode is None and self.sentinel.poll():
            self.join()
        return self.exitcode is None

    def join(self) -> None:
        """Wait until the process has exited."""
        if self.exitcode is None:
            self.sentinel.poll(None)
            self.exitcode = self._server.exit_status(self.pid)
            self.sentinel.close()

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._send(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self._send(signal.SIGKILL)

    def _send(self, number: int) -> None:
        if self.exitcode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


class ForkServer:
    """Starts a server, and sends it requests. The server exits at the latest when this process does.

    Args:
        parent: the server that forks this one; None for a new Python that imports :mod:`fedsim.cli.preloading`.

    Attributes:
        environment: that of this process at the start of the server.
    """

    def __init__(self, parent: ForkServer | None = None) -> None:
        self.environment = dict(os.environ)
        self._running: set[int] = set()
        self._is_retired = False
        self._requests, other_end = multiprocessing.Pipe()
        with other_end:
            self._process = parent.fork(serve, [other_end], with_script=False) if parent else _new_python(other_end)

    def is_alive(self) -> bool:
        """Return whether the server takes requests."""
        return not (self._requests.closed or self._requests.poll())

    def call(
        self, function: Callable[..., Any], *arguments: Any, ends: Sequence[Connection] = (),
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> Any:  # fmt: skip
        """Return the result of ``function(*arguments, *ends)`` in the server, which gets copies of these connections.

        Raises:
            EOFError, OSError: if the server has exited, or was stopped because ``is_cancelled`` returned True.
        """
        try:
            self._requests.send((function, arguments, len(ends)))
            if ends:
                with socket_of(self._requests) as sender:
                    socket.send_fds(sender, [b"."], [each.fileno() for each in ends])
            while not self._requests.poll(POLL_SECONDS):
                if is_cancelled():
                    raise EOFError
            return self._requests.recv()
        except BaseException:  # a late answer would be taken for that of the next call
            self.stop()
            raise

    def fork(self, main: Callable[..., None], ends: Sequence[Connection], with_script: bool = True) -> ForkedProcess:
        """Start a process that calls ``main(*ends)`` in the present :class:`Surroundings` of this process."""
        message = Surroundings(self.environment, with_script), pickle.dumps(main)
        sentinel, lifeline = multiprocessing.Pipe()
        with lifeline:
            pid = self.call(fork_process, ends=[lifeline, *ends])
        self._running.add(pid)
        with contextlib.suppress(OSError):  # the process was killed
            sentinel.send(message)  # not through the server, whose later processes would inherit the memory
        return ForkedProcess(self, pid, sentinel)

    def exit_status(self, pid: int) -> int:
        """Return the exit status of a process of this server that has exited."""
        status = UNKNOWN_STATUS
        with contextlib.suppress(*SERVER_ERRORS):
            status = self.call(wait_for, pid)
        self._running.remove(pid)
        if self._is_retired:
            self.retire()
        return status

    def retire(self) -> None:
        """Stop the server as soon as all its processes have exited."""
        self._is_retired = True
        if not self._running:
            self.stop()

    def stop(self) -> None:
        """Stop the server now. Its processes go on."""
        self._requests.close()
        self._process.kill()  # an ordinary exit would take a second to unload torch
        if isinstance(self._process, ForkedProcess):
            self._process.join()
        else:
            self._process.wait()


def _new_python(requests: Connection) -> subprocess.Popen[bytes]:
    """Start a server that searches neither the current folder nor the script's, which may have a foreign torch.py."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # such as -O; as in multiprocessing
    of_fedsim = {str(Path(__file__).parents[3])} & set(map(os.path.abspath, sys.path))  # if it is not installed
    words = [spawn.get_executable(), *flags, "-P", "-c", _START, str(requests.fileno()), *of_fedsim]
    return subprocess.Popen(words, stdin=subprocess.DEVNULL, pass_fds=[requests.fileno()])
