"""Deploys on nodes that are each in a network namespace of its own.

    this process, superlink, server app --- switch --- node 0, node 1, ...

No namespace has a link to the machine's own. They have no names, so Linux removes them with their last processes.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from experiments.prediction.commands import fedsim_command
from fedsim import SimulationError
from fedsim.flower.launch.commands import Command
from fedsim.flower.launch.local import LocalDeployment, Process

SERVER, PORT = "10.44.0.1", 8000
CLONE_NEWNET = 0x40000000


class Machines(NamedTuple):
    """The nodes of an experiment."""

    sleep: tuple[float, ...]
    """The seconds that a step sleeps on each node."""
    mbps: float | None = None
    """The limit of each node's link in each direction; None for no limit."""


SLEEPING = Machines(sleep=(0.18, 0.25, 0.4, 1.8))
COMPUTING = Machines(sleep=(0.0, 0.0), mbps=40.0)


@contextlib.contextmanager
def namespaces(machines: Machines) -> Iterator[list[int]]:
    """Move this process into the server's namespace for good, and yield the id of a process in each node's."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise SimulationError(f"no network namespace ({os.strerror(ctypes.get_errno())}); run this as root on Linux")
    with contextlib.ExitStack() as stack:
        switch, *nodes = (stack.enter_context(_namespace()) for _ in range(1 + len(machines.sleep)))
        _run(switch, "ip link add name bridge0 up type bridge")
        for number, host in enumerate((os.getpid(), *nodes), 1):
            _run(switch, f"ip link add name port{number} type veth peer name eth0 netns {host}")
            _run(switch, f"ip link set dev port{number} master bridge0 up")
            _run(host, f"ip address add 10.44.0.{number}/24 dev eth0")
            for device in ("lo", "eth0"):
                _run(host, f"ip link set dev {device} up")
            if machines.mbps is None or host not in nodes:
                continue
            for place, device in ((host, "eth0"), (switch, f"port{number}")):
                _run(place, f"tc qdisc add dev {device} root tbf rate {machines.mbps}mbit burst 64kb latency 200ms")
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


def deploy(machines: Machines, nodes: list[int], arguments: Sequence[str], out: Path) -> None:
    """Call ``fedsim deploy``, and paste the commands that it prints into shells on the server and on the nodes."""
    folder = Path("federation").resolve()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    # Without bytecode, each process would compile fedsim again.
    environment = {"PYTHONDONTWRITEBYTECODE": "", "OMP_NUM_THREADS": "1", "no_proxy": "*"}
    with LocalDeployment(folder, environment) as shells:
        shells.stop()  # the processes with this folder that a killed command has left
        printed = fedsim_command("deploy", *arguments, f"out={out}", "--host", SERVER, "--folder", "federation/files")
        superlink, second_terminal, *supernodes, run, _ = printed.split("\n\n")
        shells.superlink = shells.launch(Command("superlink", ["bash", "-c", superlink], folder))
        _wait_for(shells.superlink)
        registration = shells.launch(Command("register", ["bash", "-ec", second_terminal], folder))
        if registration.popen.wait():
            raise registration.failure(registration.ending())
        for number, (lines, node, seconds) in enumerate(zip(supernodes, nodes, machines.sleep, strict=True)):
            words = [*_inside(node), "env", f"SECONDS_PER_STEP={seconds}", "bash", "-c", lines]
            shells.supernodes.append(shells.launch(Command(f"node {number}", words, folder)))
        exports = second_terminal.partition("\nflwr supernode register")[0]
        shells.run(Command("run", ["bash", "-c", f"{exports}\n{run}"], folder), out.resolve())


def _wait_for(superlink: Process) -> None:
    while superlink.status is None:
        with socket.socket() as connection:
            if connection.connect_ex((SERVER, PORT)) == 0:
                return
        time.sleep(0.1)
    raise superlink.failure(superlink.ending())
