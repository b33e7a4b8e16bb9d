"""Runs the commands that ``fedsim deploy --host`` prints, as a user would paste them, but all on this machine."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil

HOST = "127.0.0.1"


@contextmanager
def printed_federation(
    words: Sequence[str], folder: Path, environment: Mapping[str, str]
) -> Iterator[tuple[psutil.Popen, psutil.Popen]]:
    """Context with the shells of the run and of the superlink. All programs write to the file ``output``.

    Args:
        words: the settings of ``fedsim deploy``.
        folder: the current folder of all programs.
        environment: their environment variables.
    """
    port = _free_port()
    command = [sys.executable, "-P", "-m", "fedsim", "deploy", *words, "--host", HOST, "--port", str(port)]
    printed = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True).stdout
    superlink, registrations, *supernodes, run, _remarks = printed.strip().split("\n\n")
    with ExitStack() as stack:
        shell = partial(_shell, folder=folder, environment=environment)
        link = stack.enter_context(shell(superlink))
        _wait_for(port, link)
        stack.enter_context(shell(registrations)).wait()
        for each in supernodes:
            stack.enter_context(shell(each))
        exports = [line for line in registrations.splitlines() if line.startswith("export")]  # it is the same terminal
        yield stack.enter_context(shell("\n".join([*exports, run]))), link


@contextmanager
def _shell(lines: str, folder: Path, environment: Mapping[str, str]) -> Iterator[psutil.Popen]:
    """Context with a shell that runs these lines. At its end, all of the shell's processes are killed."""
    with (folder / "output").open("a") as output:
        shell = psutil.Popen(
            ["bash", "-ec", lines], cwd=folder, env=environment, stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield shell
    finally:
        with suppress(psutil.NoSuchProcess, ProcessLookupError):
            for each in shell.children(recursive=True):  # Flower gives some of its programs a session of their own
                each.kill()
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()


def _free_port() -> int:
    with socket.create_server((HOST, 0)) as probe:
        return int(probe.getsockname()[1])


def _wait_for(port: int, superlink: psutil.Popen) -> None:
    while superlink.poll() is None:
        with suppress(OSError), socket.create_connection((HOST, port)):
            return
        time.sleep(0.2)
    raise RuntimeError(f"the superlink has exited with status {superlink.returncode}")
