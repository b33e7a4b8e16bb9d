"""Deploys on nodes with limited links, each in a network namespace of its own.

    this process, superlink, server app --- switch --- node 0, node 1, node 2

No namespace has a link to the machine's own. They have no names, so Linux removes them with their last processes.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from experiments.prediction.sleeping import VARIABLE
from fedsim import SimulationError
from fedsim.flower.launch.commands import write_deployment
from fedsim.flower.launch.local import LocalDeployment
from fedsim.flower.messages import DeploymentConfig

SERVER = "10.44.0.1"
CLONE_NEWNET = 0x40000000
LARGEST_UPDATE = 2**24
"""Bytes; SCAFFOLD-M uploads two vectors of the CNN."""


class Machines(NamedTuple):
    """The limits of the links in each direction (Mbit/s; None for no limit), and the sleep of each node's steps."""

    server_mbps: float | None
    node_mbps: tuple[float | None, ...]
    sleep: tuple[float, ...]
    burst: str = "8kb"
    """What a link may send at once. A fast link needs more to reach its rate."""


SLEEPING = Machines(server_mbps=4.0, node_mbps=(None, 1.0, None), sleep=(0.2, 0.5, 1.0))
COMPUTING = Machines(server_mbps=None, node_mbps=(40.0, 40.0), sleep=(0.0, 0.0), burst="64kb")


@contextlib.contextmanager
def namespaces(machines: Machines) -> Iterator[list[int]]:
    """Move this process into the server's namespace for good, and yield the id of a process in each node's."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise SimulationError(f"no network namespace ({os.strerror(ctypes.get_errno())}); run this as root on Linux")
    with contextlib.ExitStack() as stack:
        switch, *nodes = (stack.enter_context(_namespace()) for _ in range(1 + len(machines.node_mbps)))
        limits = machines.server_mbps, *machines.node_mbps
        _run(switch, "ip link add name bridge0 up type bridge")
        for number, (host, mbps) in enumerate(zip((os.getpid(), *nodes), limits, strict=True), 1):
            _run(switch, f"ip link add name port{number} type veth peer name eth0 netns {host}")
            _run(switch, f"ip link set dev port{number} master bridge0 up")
            _run(host, f"ip address add 10.44.0.{number}/24 dev eth0")
            for device in ("lo", "eth0"):
                _run(host, f"ip link set dev {device} up")
            if not mbps:
                continue
            for place, device in ((host, "eth0"), (switch, f"port{number}")):
                _run(place, f"tc qdisc add dev {device} root tbf rate {mbps}mbit burst {machines.burst} latency 200ms")
        yield nodes


@contextlib.contextmanager
def _namespace() -> Iterator[int]:
    """Yield the id of a process in a new namespace. It ends with its input, also if this process is killed."""
    command = ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        if not process.stdout.readline():
            raise SimulationError("unshare --net has failed")
        yield process.pid


def _inside(process: int) -> list[str]:
    return ["nsenter", "--target", str(process), "--net"]


def _run(process: int, command: str) -> None:
    done = subprocess.run([*_inside(process), *command.split()], capture_output=True, text=True, check=False)
    if done.returncode:
        raise SimulationError(f"{command}: {done.stderr.strip()}")


def deploy(machines: Machines, nodes: list[int], folder: Path, config: DeploymentConfig) -> None:
    """Run a deployment on the nodes of :func:`namespaces`, with Flower's files in ``folder``."""
    shutil.rmtree(folder, ignore_errors=True)
    commands = write_deployment(folder, SERVER, 8000, [9094] * len(nodes), LARGEST_UPDATE, config.run_config())
    supernodes = [
        replace(command, words=[*_inside(node), "env", f"{VARIABLE}={seconds}", "no_proxy=*", *command.words])
        for command, node, seconds in zip(commands.supernodes, nodes, machines.sleep, strict=True)
    ]
    # Without bytecode, each task would compile fedsim again.
    environment = {"PYTHONPATH": str(Path(__file__).resolve().parents[2]), "PYTHONDONTWRITEBYTECODE": ""}
    with LocalDeployment(folder, environment | {"OMP_NUM_THREADS": "1"}) as deployment:
        deployment.stop()  # the processes with this folder that a killed command has left
        deployment.start(replace(commands, supernodes=supernodes))
        deployment.run(commands.run, Path(config.config["out"]))
