"""``fedsim superlink`` and ``fedsim supernode``: Flower's programs with access control.

A deployment has one superlink, which forwards messages between the run's server and the nodes, and one supernode on
each node. Both are HTTP servers. A superlink has three interfaces at one port:

* ``/v1/fleet/`` is for the nodes. With TLS, Flower checks their keys.
* ``/v1/control/`` starts apps, which can run any code as the user who has started the superlink.
* ``/v1/runtime/`` gives tasks and models to the apps. Supernodes have this interface, too.

Flower does not check who uses the last two interfaces. Therefore :class:`Guard` accepts requests to them only from
processes of the same user on the same machine. :class:`ReplyFilter` checks the replies that nodes send to a superlink.
If either cannot be installed in the Flower of this machine, or if that release is unknown, the program ends before it
opens its port.
"""

from __future__ import annotations

import argparse
import contextlib
import ipaddress
import logging
import math
import os
import re
import sys
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from functools import cache, partial
from importlib import metadata
from pathlib import Path
from typing import Any, NoReturn

from fedsim.core.checks import check_int
from fedsim.core.errors import ConfigError
from fedsim.core.process.memory import share_one_heap
from fedsim.flower import internals
from fedsim.flower.programs import node_clock
from fedsim.flower.programs.expiry import watch_certificate
from fedsim.flower.programs.freed_answers import free_answers_at_once
from fedsim.flower.programs.lost_answers import (
    RepeatedAnswers,
    retrying_lost_connections,
    waiting_for_uploads,
    waiting_to_join,
)
from fedsim.flower.programs.proxies import without_proxy
from fedsim.flower.programs.reply_filter import ReplyFilter, with_headers
from fedsim.flower.programs.task_runner import TaskRunner
from fedsim.flower.programs.transfer_times import TransferClock

logger = logging.getLogger("flwr")

# The types of an ASGI application. ASGI is Python's interface between web servers and applications. An application gets
# a description of the connection (the scope), and two functions that receive and send its data.
Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
AsgiApp = Callable[[Scope, Receive, Send], Awaitable[None]]

_Limit = int | Callable[[], int | None] | None

Endpoint = tuple[str, int]
"""An IP address and a port."""

SUPERLINK_PATHS = r"/health|/v1/fleet/[a-z-]+"
"""The paths of a superlink that are open to all machines and users, as a regular expression."""

SUPERNODE_PATHS = r"/health"
"""The paths of a supernode that are open to all machines and users, as a regular expression."""

REQUEST_BYTES = 2**16
"""The largest size of a request without the object that it contains."""

UPLOAD_CHUNK_BYTES = 2**19
"""The size of the pieces in which a node uploads arrays, two at a time. A superlink drops a reply after 180 s without a
complete piece, so Flower's 5 MiB need 0.47 Mbit/s. Smaller pieces than these would slow down fast links."""

FIRST_PULL_PAUSE = 0.05
"""Seconds until a node requests a piece of its task again that the server is still uploading. Flower waits 1 s."""

STATE_VARIABLE = "FEDSIM_NODE_STATE"
"""The environment variable with the folder in which a node keeps the state of its client."""

SOCKET_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
"""Linux's tables of TCP sockets and their owners."""

_USER_CHECK = "fedsim.is_same_user"


def superlink(arguments: Iterable[str]) -> int:
    """Run ``flower-superlink`` with access control, and return the exit status.

    Args:
        arguments: the arguments of ``flower-superlink``, and optionally ``--largest-reply BYTES``: the largest reply
            that a node may send, unless a run of ``fedsim deploy`` needs more.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--largest-reply", nargs="?", const="")  # the check below rejects a missing number
    options, flower_arguments = parser.parse_known_args(list(arguments))
    text = options.largest_reply
    largest_reply = None
    if text is not None:
        if not text.isdecimal():
            raise ConfigError(f"--largest-reply={text}: must be a whole number >= 1")
        largest_reply = check_int("--largest-reply", int(text), minimum=1)
    _prepare("flower-superlink", flower_arguments)
    program = _load("flower-superlink")
    internals.require(*internals.USED_WHILE_SERVING)
    replies, chunk_bytes = ReplyFilter(largest_reply and with_headers(largest_reply)), internals.ARRAY_CHUNK_BYTES

    # Flower sends arrays in chunks. The guard must forward a whole chunk even if the largest valid reply is smaller,
    # because only the ReplyFilter removes the node that has sent it.
    def max_bytes() -> int | None:
        return largest_reply and max(largest_reply, chunk_bytes, *replies.needed_bytes.values()) + REQUEST_BYTES

    _install_guard("superlink_app", SUPERLINK_PATHS, max_bytes)  # imports the modules that call the handlers
    for name in internals.REPLY_HANDLERS:
        internals.require_replaceable(name)
    # First, so that the times of a reply are written before the filter lets the server have it.
    TransferClock(_home() / "fedsim-transfers").install(internals.fleet_handlers)
    replies.install(internals.fleet_handlers, internals.runtime_handlers)
    RepeatedAnswers().install(internals.fleet_handlers)
    watch_certificate("--ssl-certfile")
    program()
    return 0


def supernode(arguments: Iterable[str]) -> NoReturn:
    """Run ``flower-supernode`` with these arguments and access control. This ends the process."""
    _prepare("flower-supernode", arguments)
    program = _load("flower-supernode")
    _install_guard("supernode_app", SUPERNODE_PATHS)
    internals.wrap_here("retries_of_node", retrying_lost_connections)
    internals.wrap_here("node_signs", waiting_for_uploads)
    os.environ.setdefault(STATE_VARIABLE, str(_home() / "fedsim"))  # the process of the tasks inherits it
    os.environ.setdefault(internals.CHUNK_VARIABLE, str(UPLOAD_CHUNK_BYTES))
    internals.wrap_here("node_pulls_objects", lambda pull: partial(pull, initial_backoff=FIRST_PULL_PAUSE))
    free_answers_at_once()
    TaskRunner().install()
    node_clock.follow_superlink()
    internals.wrap_here("node_signs", waiting_to_join)
    watch_certificate("--root-certificates")
    program()
    # Flower returns only after an error, such as an expired certificate. The thread of its web server would keep the
    # process alive without a connection, and systemd would not restart it.
    logger.error("The supernode has ended after the error above.")
    os._exit(1)


def _home() -> Path:
    """Return the folder for Flower's files."""
    return Path(os.environ.get("FLWR_HOME") or "~/.flwr").expanduser().absolute()


def _prepare(program: str, arguments: Iterable[str]) -> None:
    """Set the arguments and the environment for a program of Flower, so that no request bypasses the guard."""
    internals.require_supported()
    sys.argv = [program, *arguments]
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--host", nargs="?")  # the program's own processes connect to this address
    os.environ.update(without_proxy(parser.parse_known_args(sys.argv[1:])[0].host or "localhost"))
    os.environ["FORWARDED_ALLOW_IPS"] = ""  # otherwise a request could claim another sender in its header


def _load(program: str) -> Any:
    """Return the function that runs a program of Flower."""
    share_one_heap()  # each of the program's many threads would keep the memory of the largest pieces that it has had
    return metadata.distribution("flwr").entry_points[program].load()


def _install_guard(factory: str, public_paths: str, max_bytes: _Limit = None) -> None:
    """Make sure that this process serves Flower's application within a :class:`Guard`, or not at all.

    Args:
        factory: the name in :mod:`~fedsim.flower.internals` of the function that returns the application.
        public_paths: see :class:`Guard`.
        max_bytes: see :class:`Guard`.
    """
    internals.wrap(factory, lambda create: lambda *args, **kw: Guard(create(*args, **kw), public_paths, max_bytes))
    configure = internals.web_server_config

    # Another release of Flower may create its application in another way. The web server is configured before it opens
    # its port.
    def configure_guarded(config: Any, app: Any, *args: Any, **kwargs: Any) -> None:
        if not isinstance(app, Guard):
            raise internals.changed("would start its server without fedsim's access control")
        configure(config, app, *args, **kwargs | {"http": _new_connection})

    internals.wrap_here("web_server_config", lambda _: configure_guarded)


def _new_connection(app_state: dict[str, Any], **arguments: Any) -> Any:
    """Return the web server's object for one connection. Its requests, and no others, share a check of their user.

    Ports cannot identify a connection, because another user may get the same ones after its end.
    """
    return internals.web_connection(app_state=app_state | {_USER_CHECK: cache(is_same_user)}, **arguments)


class Guard:
    """An ASGI application that forwards allowed requests to another application, and rejects all others.

    Args:
        app: the other application.
        public_paths: the paths that are open to all machines and users, as a regular expression. All other paths are
            only for processes of this user on this machine.
        max_bytes: size of the largest request to the public paths, or a function that returns it; None for no limit.
    """

    def __init__(self, app: AsgiApp, public_paths: str, max_bytes: _Limit = None) -> None:
        self.app, self.public_paths, self.max_bytes = app, re.compile(public_paths), max_bytes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        check = scope.get("state", {}).get(_USER_CHECK, is_same_user)
        if scope["type"] == "http" and self.public_paths.fullmatch(scope["path"]):
            await self._forward_limited(scope, receive, send)
        # "lifespan" is no request: the web server itself says that it starts or stops.
        elif scope["type"] == "lifespan" or check(scope.get("client"), scope.get("server")):
            await self.app(scope, receive, send)
        else:
            logger.warning(
                "rejected %.200r from %s: not a process of this user", scope.get("path"), scope.get("client")
            )
            if scope["type"] == "websocket":
                await send({"type": "websocket.close", "code": 1008})
            else:
                await _reject(send, 403, "only for processes of the user who runs this server, on its machine")

    async def _forward_limited(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward a request of at most ``max_bytes``, or reject it if its header states more.

        If more bytes arrive than allowed, the other application gets the event for a closed connection.
        """
        limit = self.max_bytes() if callable(self.max_bytes) else self.max_bytes
        allowed_bytes = math.inf if limit is None else limit

        async def limited_receive() -> MutableMapping[str, Any]:
            nonlocal allowed_bytes
            message = await receive()
            allowed_bytes -= len(message.get("body", b""))
            return message if allowed_bytes >= 0 else {"type": "http.disconnect"}

        if any(name == b"content-length" and int(value) > allowed_bytes for name, value in scope["headers"]):
            await _reject(send, 413, f"a request has at most {allowed_bytes} bytes")
        else:
            await self.app(scope, limited_receive, send)


async def _reject(send: Send, status: int, reason: str) -> None:
    """Answer a request with an HTTP error and close the connection."""
    headers = [(b"content-type", b"text/plain"), (b"connection", b"close")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": reason.encode()})


# ---- The user at the other end of a connection -------------------------------------------------------------


def is_same_user(client: Endpoint | None, server: Endpoint | None) -> bool:
    """Return whether a TCP connection comes from a process of this user on this machine; False if that is unknown.

    Args:
        client: the other end of the connection.
        server: this end of the connection.
    """
    if not client or not server:
        return False
    try:
        client, server = ((_plain_address(host), int(port)) for host, port in (client, server))
    except ValueError:
        return False
    try:
        # Linux returns a table in pieces. An entry can be missing if other sockets are closed meanwhile.
        return any(_is_same_user_by_tables(client, server) for _ in range(3))
    except OSError:
        return _is_same_user_by_processes(client, server)


def _plain_address(host: str) -> str:
    """Return an IP address without its zone, and as IPv4 if it is an IPv4 address mapped into IPv6."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return str(getattr(address, "ipv4_mapped", None) or address)


def _is_same_user_by_tables(client: Endpoint, server: Endpoint) -> bool:
    """Return the result of :func:`is_same_user` on Linux, which has tables of all TCP sockets with their owners.

    Both ends are compared, because several connections can use the same port. The client's socket must still be open,
    because Linux lists root as the owner of closed sockets.
    """
    for table, version in zip(SOCKET_TABLES, (4, 6), strict=True):
        if version == 6 and not table.exists():  # a kernel without IPv6
            continue
        ends = " ".join(_table_entry(end, version) for end in (client, server))
        # Fields: number, this end, other end, state (01: established), three others, user, timeout, inode.
        line = rf"^ *\d+: {ends} 01 \S+ \S+ \S+ +(?P<user>\d+) +\d+ +(?P<inode>\d+) "
        found = re.search(line, table.read_text(), re.MULTILINE)
        if found:
            return int(found["user"]) == os.geteuid() and found["inode"] != "0"  # closed sockets have the inode 0
    return False


def _table_entry(end: Endpoint, version: int) -> str:
    """Return an endpoint as it is written in Linux's table: in words of 32 bits in the machine's byte order."""
    address = ipaddress.ip_address(end[0])
    packed = address.packed if address.version == 6 or version == 4 else bytes(10) + b"\xff\xff" + address.packed
    words = [int.from_bytes(packed[first : first + 4], sys.byteorder) for first in range(0, len(packed), 4)]
    return "".join(f"{word:08X}" for word in words) + f":{end[1]:04X}"


def _is_same_user_by_processes(client: Endpoint, server: Endpoint) -> bool:
    """Return the result of :func:`is_same_user` on other systems: search all connections of this user's processes."""
    import psutil

    user = psutil.Process().username()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.username() != user:
                continue
            for each in process.net_connections("tcp"):
                ends = [(_plain_address(end.ip), end.port) for end in (each.laddr, each.raddr) if end]
                if each.status == psutil.CONN_ESTABLISHED and ends == [client, server]:
                    return True
    return False
