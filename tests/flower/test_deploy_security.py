"""A real deployment with --tls refuses everything but its own nodes: other users, and other machines.

Another network namespace stands for another machine. All of it needs root.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support import TESTS
from support.flower_routes import routes_of
from support.machines import listening

from fedsim.flower.launch.certificates import issue_node_key
from fedsim.flower.launch.commands import write_deployment
from fedsim.flower.launch.local import LocalDeployment, Process, free_ports

pytestmark = [
    pytest.mark.xdist_group("deploy"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can start processes of other users and make networks"),
]

STRANGER = TESTS / "support" / "stranger.py"

OTHER_USER = 54321

NETWORK = f"198.18.{os.getpid() % 256}"
"""Of addresses for tests; the namespace has the first, this side the second."""

HERE = f"{NETWORK}.2"


@pytest.fixture(scope="module")
def elsewhere() -> Iterator[list[str]]:
    """Begins the commands that run on the other machine."""
    if shutil.which("ip") is None:
        pytest.skip("`ip` is missing; on Debian, `apt-get install iproute2`")
    name = f"fedsim-{os.getpid()}"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True)
    if made.returncode:
        pytest.skip(f"no network namespace can be made here: {made.stderr.strip()}")
    try:
        for words in (
            f"link add fs{os.getpid()} type veth peer name eth0 netns {name}",
            f"address add {HERE}/30 dev fs{os.getpid()}",
            f"link set fs{os.getpid()} up",
            f"-n {name} address add {NETWORK}.1/30 dev eth0",
            f"-n {name} link set eth0 up",
        ):
            subprocess.run(["ip", *words.split()], check=True)
        yield ["ip", "netns", "exec", name]
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalDeployment]:
    """A superlink that other machines reach, with two registered nodes, and the first of these."""
    folder = tmp_path_factory.mktemp("deployment")
    port, *node_ports = free_ports(3)
    commands = write_deployment(folder / "files", HERE, port, node_ports, 2**20, {}, encrypted=True)
    words = [word.replace(HERE, "127.0.0.1") for word in commands.supernodes[0].words]  # needs no other network
    node = replace(commands.supernodes[0], words=words)
    with LocalDeployment(folder) as started:
        started.start(replace(commands, supernodes=[node]))
        yield started


def port_of(process: Process) -> str:
    words = list(process.popen.args)
    return words[words.index("--port") + 1]


def request(path: str, *headers: str, method: str = "POST") -> str:
    kind = "" if method == "GET" else "Content-Type: application/protobuf\r\nContent-Length: 0\r\n"
    more = "".join(f"{header}\r\n" for header in headers)
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{kind}{more}\r\n"


def statuses(place: list[str], user: int, host: str, port: str, requests: list[str], what: str = "ask") -> list[int]:
    command = [*place, sys.executable, str(STRANGER), what, str(user), host, port]
    done = subprocess.run(command, input=json.dumps(requests), stdout=subprocess.PIPE, text=True, check=True)
    return json.loads(done.stdout)


@pytest.fixture(params=["another user", "another machine"])
def stranger(request: pytest.FixtureRequest) -> tuple[list[str], int, str]:
    """How to begin a stranger's command, as whom, and where it finds the superlink."""
    if request.param == "another user":
        return [], OTHER_USER, "127.0.0.1"
    return request.getfixturevalue("elsewhere"), 0, HERE


def test_a_superlink_answers_strangers_nothing(deployment: LocalDeployment, stranger: tuple) -> None:
    routes = [(method, path) for method, path in routes_of("superlink") if path != "/health"]
    assert ("POST", "/v1/control/start-run") in routes
    requests = [request(path, method=method) for method, path in routes]
    found = statuses(*stranger, port_of(deployment.superlink), requests)
    # Nodes prove who they are: without a proof there is no answer either.
    assert found == [401 if path.startswith("/v1/fleet/") else 403 for _, path in routes]


def test_no_trick_leads_to_the_control_interface(deployment: LocalDeployment, stranger: tuple) -> None:
    port = port_of(deployment.superlink)
    end = f":{int(port):04X} 01 "
    lines = Path("/proc/net/tcp").read_text().splitlines()
    own = [int(line.split()[1].rpartition(":")[2], 16) for line in lines if end in line]
    assert own  # the superlink's own processes keep a connection open
    tricks = [
        request("/v1/control/list-runs", f"X-Forwarded-For: 127.0.0.1:{own[0]}", "X-Forwarded-Proto: https"),
        request("/v1/control/list-runs", f"Forwarded: for=127.0.0.1:{own[0]}", f"X-Real-IP: 127.0.0.1:{own[0]}"),
        request("//v1/control/list-runs"),
        request("/v1/control/list-runs/"),
        request("/V1/Control/List-Runs"),
        request("/v1/control/list-runs%0A"),
        request("/v1/fleet/../control/list-runs"),
        request("/v1/fleet/%2e%2e/control/list-runs"),
        request("/%76%31/control/list-runs"),
        request("https://localhost/v1/control/list-runs"),
        request("/docs", method="GET"),
        request("/openapi.json", method="GET"),
        request("/v1/control/list-runs", "Upgrade: h2c", "Connection: Upgrade, HTTP2-Settings", "HTTP2-Settings: AAMA"),
        request(
            "/v1/control/list-runs", "Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13",
            "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==", method="GET",
        ),
    ]  # fmt: skip
    assert statuses(*stranger, port, tricks) == [403] * len(tricks)
    assert statuses(*stranger, port, [request("/health", method="GET")]) == [200]


@pytest.fixture
def node(deployment: LocalDeployment) -> Process:
    """The supernode, when it has opened its port."""
    (node,) = deployment.supernodes
    end = time.monotonic() + 120
    while True:
        with contextlib.suppress(OSError):
            socket.create_connection(("127.0.0.1", int(port_of(node)))).close()
            break
        assert time.monotonic() < end, node.log.read_text()
        time.sleep(0.1)
    return node


def test_a_supernode_answers_other_users_nothing(node: Process) -> None:
    requests = [request(path, method=method) for method, path in routes_of("supernode") if path != "/health"]
    assert set(statuses([], OTHER_USER, "127.0.0.1", port_of(node), requests, "ask-plain")) == {403}


def test_the_programs_open_no_other_socket(deployment: LocalDeployment, node: Process) -> None:
    assert listening(deployment.superlink) == [("0.0.0.0", int(port_of(deployment.superlink)))]
    assert listening(node) == [("127.0.0.1", int(port_of(node)))]


def test_only_registered_keys_join(deployment: LocalDeployment, elsewhere: list[str], tmp_path: Path) -> None:
    def joins(key: Path) -> bool:
        where = [HERE, port_of(deployment.superlink), str(deployment.folder / "files/authority.pem"), str(key)]
        command = [*elsewhere, sys.executable, str(STRANGER), "join", "0", *where]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.returncode == 0 and "joined" in done.stdout

    assert joins(deployment.folder / "files/nodes/node-1.key")
    assert not joins(issue_node_key(tmp_path, "node-1").private)
