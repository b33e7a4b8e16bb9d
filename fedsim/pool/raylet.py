"""Detects the exit of the **raylet**, the process of Ray that runs this machine's node and its object store.

Without the raylet, Ray ends the driver at its next access to the object store, with status 1 and without an exception
(``StoreConn::ExitIfErrorStatus`` in Ray's ``object_manager/plasma/connection.cc``). There are two kinds of accesses:

- The driver sends or gets a large value. So the pool checks the raylet before each such call.
- The head declares the node dead, and a thread of the driver replaces each value of ``ray.put`` by an error
  (``CoreWorker.RecoverObjects``). So the pool drops these values as soon as a check fails.

Workers may go on training until then, so their reports do not show that the raylet runs.

The run is not saved if it trains on GPUs, if the raylet shuts down gracefully, or if it dies just as the driver uses
the object store. Nor is it on a cluster or after the user's ``ray.init()``, if the driver stays busy for about 15 s. A
script that imports ``ray`` itself, and whose parent is process 1, goes on, but then exits with status 1.
"""

from __future__ import annotations

import socket

from fedsim.core.errors import PoolLostError
from fedsim.pool.connection import CONNECT_SECONDS


class RayletWatch:
    """An idle connection to the raylet, which the system closes when the raylet exits. A check is one system call."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def open(self, path: str) -> None:
        """Connect to the raylet's socket, if this machine has it. A program that uses Ray Client has no raylet."""
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(CONNECT_SECONDS)
        try:
            self._socket.connect(path)
        except OSError:
            self.close()
        else:
            self._socket.setblocking(False)

    def has_exited(self) -> bool:
        """Return whether the raylet has exited; False without a connection."""
        if self._socket is None:
            return False
        try:
            return self._socket.recv(1) == b""
        except BlockingIOError:
            return False
        except ConnectionError:
            return True

    def check(self) -> None:
        """Raise a :class:`PoolLostError` if the raylet has exited."""
        if self.has_exited():
            raise PoolLostError("Ray has exited")

    def close(self) -> None:
        """Close the connection."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
