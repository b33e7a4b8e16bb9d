"""Flower's real processes in separate folders, as on several machines."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import psutil
from cryptography.hazmat.primitives.serialization import load_ssh_private_key
from flwr.common.constant import HEARTBEAT_MIN_INTERVAL
from flwr.proto.heartbeat_pb2 import SendNodeHeartbeatRequest
from flwr.proto.node_pb2 import Node
from flwr.supernode.fleet_http_connection import FleetHttpClient, NodeAuthHttpInterceptor

from fedsim.flower.launch.commands import Command
from fedsim.flower.launch.local import LocalDeployment, Process, free_ports

LONGEST_SECONDS = 400
"""A step that takes longer hangs."""


class Machines:
    """A server and its nodes, each in its own folder, which run the commands that ``fedsim deploy`` has printed."""

    def __init__(self, processes: LocalDeployment, printed: str, port: int) -> None:
        self.processes, self.root, self.port = processes, processes.folder, port
        self.server, self.started = self.root / "server", 0
        self.commands = [shlex.split(line) for line in printed.splitlines() if line.startswith(("fedsim", "flwr"))]

    def of(self, *beginning: str) -> list[list[str]]:
        return [words for words in self.commands if tuple(words[: len(beginning)]) == beginning]

    def on_server(self, *words: str) -> Process:
        self.started += 1
        return self.processes.launch(Command(f"{self.started} {words[1]}", words, self.server / "deployment/home"))

    def start_node(self, node: int, port: int, program: str = "fedsim supernode") -> Process:
        folder, words = self.root / f"node-{node}", [*program.split(), *self.of("fedsim", "supernode")[node][2:]]
        (folder / "deployment/nodes").mkdir(parents=True, exist_ok=True)
        for name in ("deployment/authority.pem", f"deployment/nodes/node-{node}.key"):
            (folder / name).write_bytes((self.server / name).read_bytes())
        words[words.index("--superlink") + 1] = f"127.0.0.1:{port}"
        words[words.index("--port") + 1] = str(free_ports(1)[0])
        with contextlib.chdir(folder):
            return self.processes.launch(Command(f"node {node}", [*hiding(self.server), *words], folder / "home"))

    def until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + LONGEST_SECONDS
        while not condition():
            assert time.monotonic() < end, self.logs()
            time.sleep(0.1)

    def succeeds(self, process: Process) -> None:
        self.until(lambda: process.status is not None)
        assert process.status == 0, self.logs()

    def logs(self) -> str:
        logs = [*sorted(self.processes.logs.iterdir()), *self.server.glob("*/run.log")]
        return "\n".join(f"{log.name}\n{log.read_text(errors='replace')[-2500:]}" for log in logs)

    def shorten_patience(self, node: int, process: Process) -> None:
        """Send a last heartbeat of a dead node, so that the superlink misses it after 20 s instead of a minute."""
        node_id = int(re.search(r"SuperNode ID: (\d+)", process.log.read_text())[1])
        key = load_ssh_private_key((self.server / f"deployment/nodes/node-{node}.key").read_bytes(), None)
        authority, proof = str(self.server / "deployment/authority.pem"), NodeAuthHttpInterceptor(key, key.public_key())
        with FleetHttpClient.from_server_address(
            f"127.0.0.1:{self.port}", False, authority, interceptors=[proof]
        ) as link:
            beat = SendNodeHeartbeatRequest(node=Node(node_id=node_id), heartbeat_interval=HEARTBEAT_MIN_INTERVAL)
            assert link.SendNodeHeartbeat(beat).success


def listening(program: Process) -> list:
    """The addresses of the TCP, UDP and Unix sockets at which a program and its descendants can be reached."""
    parent = psutil.Process(program.popen.pid)
    sockets = [
        each for process in (parent, *parent.children(recursive=True)) for each in process.net_connections("all")
    ]
    return [each.laddr for each in sockets if each.laddr and each.status in (psutil.CONN_LISTEN, psutil.CONN_NONE)]


def hiding(folder: Path) -> list[str]:
    """The beginning of a command for which a folder is empty; nothing if this system has no mount namespaces."""
    words = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(folder)]
    with contextlib.suppress(OSError):
        if subprocess.run([*words, "test", "!", "-e", str(folder / "test.csv")], capture_output=True).returncode == 0:
            return words
    return []
