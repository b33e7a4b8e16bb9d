"""The process in which fedsim's launcher runs a member, or several one after the other.

It sends tuples to the launcher: ``("progress", share, status)``, ``("stdout", line)``, ``("stderr", line)``,
``("warning", text, topic)``, ``("python warning", text, lines)``, ``("failure", failure)``, and ``("idle",)`` when its
member has ended and it can receive the next :class:`Job`.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import shutil
import signal
import sys
import time
import warnings
from functools import partial
from multiprocessing import connection, parent_process
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any, NamedTuple

from hydra.core.utils import run_job, setup_globals
from hydra.types import HydraContext
from omegaconf import DictConfig
from typing_extensions import override

from fedsim.configuration.choices import EXECUTION, default_settings
from fedsim.configuration.kinds import Composed
from fedsim.core.errors import Interrupted
from fedsim.core.process.resources import reset_peak_memory
from fedsim.core.process.threads import limit_threads
from fedsim.core.repeats import (
    shown_by,
    topic_of,
)
from fedsim.runs.monitoring.progress import completed_share, status_line
from fedsim.runs.storage.directory import InUseError
from fedsim.runs.trust import foreign_code
from fedsim.sweeps.failures import Failure
from fedsim.sweeps.gpus import use_gpu
from fedsim.sweeps.members import (
    MemberRunner,
)
from fedsim.sweeps.processes import ALL_SIGNALS, process_context, start_process
from fedsim.sweeps.shared_data import DATA_FOLDER

if TYPE_CHECKING:
    from fedsim.simulation.engine import Simulation

MESSAGE_SECONDS = 0.25
"""Shortest time between two messages of a member about its progress."""

IN_USE = 75
"""Exit status of a member's process if another sweep runs the same member; ``EX_TEMPFAIL`` in ``sysexits.h``."""


class Job(NamedTuple):
    """A member for a process.

    Attributes:
        runner: the object that runs it.
        path: its folder.
        values: its configuration as plain values.
        choices: the name of the choice in each group.
        threads: its share of the cores.
        gpu: the number of its GPU; None if it uses none.
        hydra: its configuration and Hydra's context if it runs as a job of Hydra, after which the process exits.
    """

    runner: MemberRunner
    path: Path
    values: dict[str, Any]
    choices: dict[str, str]
    threads: int
    gpu: int | None
    hydra: tuple[DictConfig, HydraContext] | None


def needs_own_process(member: Composed) -> bool:
    """Return whether a member gets a new process and a job of Hydra, which take as long as a short run.

    The user's code may keep a state in its module, be edited, or read ``HydraConfig``. GPUs, Ray and trackers keep a
    state in their process, too.
    """
    values = member.values
    if member.needs_job or foreign_code(values) or values["pool"].get("device", "cpu") != "cpu":
        return True
    return any(values[group]["_target_"] != default_settings(group)["_target_"] for group in EXECUTION)


class IdleProcesses:
    """In the launcher, the processes that can take another job."""

    def __init__(self) -> None:
        self._idle: list[tuple[BaseProcess, Connection]] = []
        self._senders: dict[BaseProcess, Connection] = {}

    def add(self, process: BaseProcess, pipe: Connection) -> None:
        """Keep a process whose member has ended."""
        self._idle.append((process, pipe))

    def process_for(self, job: Job) -> tuple[BaseProcess, Connection]:
        """Send a job to an idle process or a new one, and return the process and its pipe."""
        while self._idle:
            process, pipe = self._idle.pop()
            with contextlib.suppress(OSError):  # the process was killed
                self._senders[process].send(job)
                return process, pipe
            self.release(process, pipe)
        context = process_context()
        # One pipe for both directions would need Unix sockets.
        pipe, other_end = context.Pipe(duplex=False)
        jobs, sender = context.Pipe(duplex=False)
        with other_end, jobs:  # the process gets its own copies
            process = start_process(context, partial(_run_jobs, job, jobs, other_end, DATA_FOLDER.get()))
        self._senders[process] = sender
        return process, pipe

    def release(self, process: BaseProcess, pipe: Connection) -> None:
        """Close the pipes of a process that gets no further job."""
        pipe.close()
        self._senders.pop(process).close()

    def end(self) -> None:
        """Let all idle processes exit."""
        while self._idle:
            process, pipe = self._idle.pop()
            self.release(process, pipe)
            process.join()


def _run_jobs(job: Job, jobs: Connection, pipe: Connection, data_folder: Path | None) -> None:
    """Run a job, then those from ``jobs``, and exit. A member that fails is the last of its process."""
    for number in ALL_SIGNALS - {signal.SIGTERM}:  # the launcher also receives these signals, and then sends SIGTERM
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ALL_SIGNALS)
    Thread(target=_stop_with_launcher, args=[data_folder], daemon=True).start()
    sys.stdout, sys.stderr = streams = _PipeStream(pipe, "stdout"), _PipeStream(pipe, "stderr")
    _send_warnings(pipe)
    DATA_FOLDER.set(data_folder)
    while (status := _run(job, pipe)) == 0 and job.hydra is None:
        _send(pipe, "idle")
        gc.collect()
        try:
            job = jobs.recv()
        except (EOFError, OSError):  # no member is left
            break
        reset_peak_memory()
    for stream in streams:
        stream.close()
    sys.exit(status)


def _run(job: Job, pipe: Connection) -> int:
    """Run one member, and return an exit status."""
    limit_threads(job.threads)
    use_gpu(job.gpu)
    runner, next_message = job.runner, 0.0

    def send_progress(sim: Simulation) -> None:
        nonlocal next_message
        if time.monotonic() >= next_message:
            next_message = time.monotonic() + MESSAGE_SECONDS
            share = completed_share(sim)
            if runner.pause:
                share = min(1.0, share / runner.pause.share)
            _send(pipe, "progress", share, status_line(sim))

    def run(config: DictConfig | None = None) -> int:
        try:
            with shown_by(lambda record: _send(pipe, "warning", record.getMessage(), topic_of(record))):
                if config is None:
                    runner.run(job.values, job.choices, job.path, send_progress)
                else:
                    runner(config, send_progress)
        except InUseError:
            return IN_USE
        except Exception as error:  # the user's code may raise anything
            _send(pipe, "failure", Failure.of(error))
            return 1
        return 0

    try:
        if job.hydra is None:
            return run()
        setup_globals()
        config, context = job.hydra
        return int(run_job(run, config, "hydra.sweep.dir", "hydra.sweep.subdir", context).return_value)
    except Interrupted as interruption:
        return 128 + interruption.signal  # as shells do


def _send_warnings(pipe: Connection) -> None:
    """From now on, send ``("python warning", text, lines)`` instead of printing Python's warnings."""

    def show(message: Warning | str, category: type[Warning], file: str, line: int, *_: Any) -> None:
        _send(pipe, "python warning", str(message), warnings.formatwarning(message, category, file, line))

    warnings.showwarning = show  # type: ignore[assignment]


def _stop_with_launcher(data_folder: Path | None) -> None:
    """Wait until the launcher exits, and then stop this member.

    A launcher that is killed cannot stop its members, or delete their shared data.
    """
    launcher = parent_process()
    if launcher is not None:
        connection.wait([launcher.sentinel])
        if data_folder is not None:
            shutil.rmtree(data_folder, ignore_errors=True)
        os.kill(os.getpid(), signal.SIGTERM)


class _PipeStream(io.TextIOBase):
    """An output stream that sends whole lines to the launcher, so that the lines of different members do not mix."""

    def __init__(self, pipe: Connection, kind: str) -> None:
        self.pipe, self.kind, self.incomplete = pipe, kind, ""

    @override
    def write(self, text: str) -> int:
        *lines, self.incomplete = (self.incomplete + text).split("\n")
        for line in lines:
            _send(self.pipe, self.kind, line)
        return len(text)

    @override
    def close(self) -> None:
        if self.incomplete:
            self.write("\n")


def _send(pipe: Connection, *message: Any) -> None:
    with contextlib.suppress(OSError):  # the launcher may have exited
        pipe.send(message)
