"""What runs in a :mod:`fork server <fedsim.core.process.fork_server>`, and at the start of its processes."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import pickle
import signal
import socket
from multiprocessing import connection
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

_children: dict[int | None, BaseProcess] = {}
"""In a server, its processes whose exit status the launcher has not fetched yet."""

_lifeline: Connection | None = None
"""In a forked process, a connection that becomes readable when the launcher exits."""


def serve(requests: Connection) -> None:
    """Call the functions that arrive, and send back their results, until the launcher has exited."""
    os.register_at_fork(after_in_child=requests.close)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if the program ignores it, no exit status would be kept
    with contextlib.suppress(EOFError, OSError):
        while True:
            function, arguments, count = requests.recv()
            requests.send(function(*arguments, *_receive_ends(requests, count)))


def socket_of(end: Connection) -> socket.socket:
    """Return a copy of a connection as a socket, which can carry file descriptors."""
    copy = socket.socket(fileno=os.dup(end.fileno()))
    copy.setblocking(True)  # after `socket.setdefaulttimeout`, the line above has changed this for `end`, too
    return copy


def _receive_ends(requests: Connection, count: int) -> list[Connection]:
    if not count:
        return []
    with socket_of(requests) as receiver:
        descriptors = socket.recv_fds(receiver, 1, count)[1]
    if len(descriptors) < count:
        raise EOFError
    for each in descriptors:
        os.set_inheritable(each, False)
    return [Connection(each) for each in descriptors]


def fork_process(*ends: Connection) -> int | None:
    """Start a process that receives its function through the first connection, and return its id."""
    process = multiprocessing.get_context("fork").Process(target=_run_main, args=ends)
    process.start()
    for each in ends:
        each.close()
    _children[process.pid] = process
    return process.pid


def wait_for(pid: int) -> int | None:
    """Return the exit status of a process of :func:`fork_process`."""
    process = _children.pop(pid)
    process.join()
    return process.exitcode


def _run_main(lifeline: Connection, *ends: Connection) -> None:
    global _lifeline
    _lifeline = lifeline
    os.register_at_fork(after_in_child=lifeline.close)  # its own processes may outlive this one
    try:
        surroundings, main = lifeline.recv()
    except (EOFError, OSError):  # the launcher was killed
        return
    surroundings.adopt()
    pickle.loads(main)(*ends)


def wait_for_launcher() -> None:
    """In a process that the launcher has started, by a server or as a new Python, wait until the launcher exits."""
    parent: Any = multiprocessing.parent_process()
    connection.wait([_lifeline or parent.sentinel])
