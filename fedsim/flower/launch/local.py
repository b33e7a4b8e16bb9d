"""Runs all programs of a deployment on this machine, for ``fedsim deploy --local``.

The programs are one *superlink*, which forwards messages, one *supernode* for each client, and the run.
:class:`LocalDeployment` starts the programs, checks that they run, and stops superlink and supernodes when the run has
ended.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from fedsim.core.errors import ConfigError, Interrupted, SimulationError, one_line
from fedsim.core.messages.repeats import PREFIX, shown_texts
from fedsim.flower.launch.cleanup import GRACE_SECONDS, mark_of, stop_processes
from fedsim.flower.launch.commands import Command, Commands
from fedsim.flower.messages import STARTED
from fedsim.flower.programs.proxies import without_proxy
from fedsim.runs import is_complete
from fedsim.runs.loading import DEPLOYMENT_FILE, MARKER
from fedsim.runs.storage.directory import in_use
from fedsim.runs.storage.recorder import INTERRUPTED, LOGGED_STOP

HOST = "127.0.0.1"
"""The address at which the programs reach each other."""

PROGRAMS = sysconfig.get_path("scripts")
"""The folder of fedsim's and Flower's programs. ``PATH`` may lack it if the virtual environment is not activated."""

START_SECONDS = 120.0
"""How long the superlink may take to start. On an idle machine it takes two to four seconds."""

CHECK_SECONDS = 0.5
"""The time between two checks of the processes."""

_STOPPED = LOGGED_STOP % INTERRUPTED


@dataclass(frozen=True)
class Process:
    """A program that was started."""

    name: str
    popen: subprocess.Popen[bytes]
    log: Path
    """The file with the program's output."""

    @property
    def status(self) -> int | None:
        """The exit status; None while the process runs. If a signal killed it, this is minus the signal's number."""
        return self.popen.poll()

    def ending(self) -> str:
        """Return text that says how the process has ended."""
        if self.popen.returncode < 0:
            return f"{self.name} was killed by {signal.Signals(-self.popen.returncode).name}"
        return f"{self.name} exited with status {self.popen.returncode}"

    def failure(self, reason: str) -> SimulationError:
        """Return an error whose text is a reason, followed by the last lines of the process's output."""
        lines = self.log.read_text(errors="replace").rstrip().splitlines()[-15:]
        if len(lines) == 1 and lines[0].startswith(PREFIX):  # the program has refused to start
            return SimulationError(f"{reason}: {lines[0].removeprefix(PREFIX)}")
        return SimulationError("\n".join([f"{reason}; its log ends:", *lines]))


class LocalDeployment:
    """The processes of a deployment on this machine. All are stopped at the end of the ``with`` block.

    Args:
        folder: the folder for the logs, as an absolute path. It identifies the deployment's processes.
        environment: further environment variables of the processes.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str] | None = None) -> None:
        self.folder, self.logs, self.environment = folder, folder / "logs", dict(environment or {})
        self.logs.mkdir()
        self.superlink: Process | None = None
        self.supernodes: list[Process] = []

    def __enter__(self) -> LocalDeployment:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.stop()
        except Interrupted:  # raised only once, so the second call is not interrupted
            self.stop()
            raise

    def start(self, commands: Commands) -> None:
        """Start the superlink, register the supernodes' keys, and start the supernodes.

        Raises:
            SimulationError: if a program fails; the text contains the end of the program's log.
        """
        superlink = self.start_superlink(commands.superlink)
        for command in commands.registrations:
            process = self.launch(command)
            if process.popen.wait():
                raise process.failure(process.ending())
        self.supernodes = [self.launch(command) for command in commands.supernodes]
        for process in (superlink, *self.supernodes):
            _print_line(f"{process.name} (process {process.popen.pid})")

    def run(self, command: Command, out: Path, resume: bool = False) -> None:
        """Start the run, and wait for its end. Print the lines that its server writes for the user.

        If a supernode exits during the run, the run continues with the other supernodes.

        Args:
            command: the command that starts the run.
            out: the run directory. The logs of all processes are copied there.
            resume: whether the command continues the run in ``out``.

        Raises:
            ConfigError: if the server rejects the configuration.
            SimulationError: if the run fails, if the superlink or all supernodes exit, or if one supernode exits before
                the run has started.
        """
        earlier_creation = None if resume else _creation_time(out)
        earlier_starts, earlier_stops = (_count(out, text) if resume else 0 for text in (STARTED, _STOPPED))

        def is_created() -> bool:  # False for the directory of an earlier run, which this run will replace
            return _creation_time(out) not in (None, earlier_creation)

        process, is_refused = self.launch(command), False
        try:
            with process.log.open("rb") as output:
                while process.status is None:
                    self._check_programs(has_started=lambda: is_created() and _count(out, STARTED) > earlier_starts)
                    _print_messages(output)
                    time.sleep(CHECK_SECONDS)
                _print_messages(output)
            if process.status or not is_created() or not is_complete(out):
                if not process.status and is_created() and _was_stopped(out, earlier_stops):
                    raise Interrupted("the run was stopped and saved", signal.SIGINT)
                error = _error_of_run(process)
                is_refused = isinstance(error, ConfigError)
                raise error
        finally:
            if is_created() and not (resume and is_refused):  # such a resume leaves the run's files as they are
                _copy_logs(self.logs, out / "logs")
                if (out / DEPLOYMENT_FILE).exists() and not is_refused:
                    _print_line(f"to continue the run: {shlex.join(['fedsim', 'resume', str(out)])}")

    def launch(self, command: Command) -> Process:
        """Start a program, with its output in a file. It runs in the current folder, which may have a user's strategy.

        Raises:
            SimulationError: if the program cannot be started.
        """
        environment = {
            **os.environ,
            **command.environment,
            **self.environment,
            mark_of(self.folder): "1",
            "PATH": os.pathsep.join([PROGRAMS, os.environ.get("PATH", os.defpath)]),
            "PYTHONUNBUFFERED": "1",  # so that logs are complete at any time
            **without_proxy(),
        }
        log = self.logs / f"{command.name.replace(' ', '-')}.log"
        try:
            with log.open("wb") as output:
                # In a new session, so that Ctrl-C in the terminal does not reach the program.
                popen = subprocess.Popen(
                    command.words, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, env=environment,
                    start_new_session=True,
                )  # fmt: skip
        except OSError as error:
            raise SimulationError(f"{command.name}: cannot be started: {command.words[0]}: {error.strerror}") from None
        return Process(command.name, popen, log)

    def start_superlink(self, command: Command) -> Process:
        """Start the superlink, and return its process when it accepts connections.

        Raises:
            SimulationError: if the superlink exits, or accepts no connection within ``START_SECONDS``.
        """
        self.superlink = superlink = self.launch(command)
        end = time.monotonic() + START_SECONDS
        while not is_listening(command):
            self._check_programs()
            if time.monotonic() > end:
                raise superlink.failure(f"the superlink does not answer after {START_SECONDS:g} s")
            time.sleep(0.1)
        return superlink

    def _check_programs(self, has_started: Callable[[], bool] = lambda: False) -> None:
        """Check that the superlink and the supernodes run, and print which supernodes have exited since the last check.

        Args:
            has_started: returns whether the run has started. Before, its server waits for all supernodes.

        Raises:
            SimulationError: if the run cannot continue without a process that has exited.
        """
        if self.superlink is not None and self.superlink.status is not None:
            raise self.superlink.failure(self.superlink.ending())
        for process in [each for each in self.supernodes if each.status is not None]:
            if not has_started():
                raise process.failure(f"{process.ending()} before the run started")
            _print_line(f"{process.ending()}; the run continues without it")
            self.supernodes.remove(process)
            if not self.supernodes:
                raise process.failure("all supernodes have exited")

    def stop(self) -> None:
        """Stop all processes that were started here, and those that they have started."""
        stop_processes(self.folder)


def _error_of_run(process: Process) -> ConfigError | SimulationError:
    """Return the error with which a run has failed.

    It is the last error of fedsim in the traceback that the run's server has printed, if there is one.
    """
    output = process.log.read_text(errors="replace")
    errors = re.findall(rf"^{re.escape(ConfigError.__module__)}\.(\w+): (.+)$", output, re.MULTILINE)
    if not errors:
        return process.failure("the run has failed")
    name, text = errors[-1]
    of_settings = {ConfigError.__name__, *(each.__name__ for each in ConfigError.__subclasses__())}
    return ConfigError(text) if name in of_settings else SimulationError(text)


def is_listening(superlink: Command) -> bool:
    """Return whether this machine accepts connections at the address in the command of a superlink."""
    host, port = (superlink.words[superlink.words.index(option) + 1] for option in ("--host", "--port"))
    try:
        socket.create_connection(({"0.0.0.0": HOST, "::": "::1"}.get(host, host), int(port)), timeout=1.0).close()
    except OSError:
        return False
    return True


def free_ports(count: int) -> list[int]:
    """Return different ports of the loopback interface that are not in use."""
    with contextlib.ExitStack() as open_sockets:
        return [open_sockets.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def _creation_time(out: Path) -> int | None:
    """Return when a run directory was created (ns); None if it does not exist."""
    try:
        return (out / MARKER).stat().st_mtime_ns
    except OSError:
        return None


def _was_stopped(out: Path, earlier_stops: int) -> bool:
    """Return whether ``flwr stop`` has ended a run. Its server saves it some seconds after ``flwr run`` has exited."""
    end = time.monotonic() + GRACE_SECONDS
    while in_use(out) and time.monotonic() < end:
        time.sleep(CHECK_SECONDS)
    return _count(out, _STOPPED) > earlier_stops


def _count(out: Path, text: str) -> int:
    """Return how often the log of a run has a text."""
    try:
        return (out / "run.log").read_text(errors="replace").count(text)
    except OSError:
        return 0


def _copy_logs(source: Path, target: Path) -> None:
    """Copy the logs of the processes. The logs from before a restart stay, and the new ones get a number."""
    target.mkdir(exist_ok=True)
    for log in source.iterdir():
        names = (log.name if number == 1 else f"{log.stem}.{number}.log" for number in itertools.count(1))
        shutil.copyfile(log, next(target / name for name in names if not os.path.lexists(target / name)))


def _print_messages(output: BinaryIO) -> None:
    """Print the new lines that the run's server has written for the user, without those of Flower."""
    while line := output.readline():
        if not line.endswith(b"\n"):
            output.seek(-len(line), os.SEEK_CUR)
            break
        text = line.decode(errors="replace").rstrip()
        # The server repeats the checks whose warnings this command has printed.
        if text.startswith(PREFIX) and text.removeprefix(PREFIX) not in shown_texts():
            _print_line(one_line(text))


def _print_line(text: str) -> None:
    """Print a line for the user to the standard error."""
    print(text, file=sys.stderr, flush=True)
