"""The process in which fedsim's launcher executes a run, or several one after the other.

It sends tuples to the launcher: ``("progress", share, status, pace)``, ``("stdout", line)``, ``("stderr", line)``,
``("warning", text, topic)``, ``("python warning", text, lines)``, ``("failure", failure)``, ``("imports", modules of
libraries, own packages)``, and ``("idle",)`` when its run has ended and it can receive the next :class:`Job`.
"""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import shutil
import signal
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any, NamedTuple

from hydra.core.utils import run_job, setup_globals
from hydra.types import HydraContext
from omegaconf import DictConfig

from fedsim.configuration.choices import EXECUTION, default_settings
from fedsim.core.errors import Interrupted
from fedsim.core.messages.repeats import (
    shown_by,
    topic_of,
)
from fedsim.core.process.fork_server import ForkServer
from fedsim.core.process.gpus import showing_gpus
from fedsim.core.process.processes import ALL_SIGNALS, Process, can_fork, start_process
from fedsim.core.process.resources import reset_peak_memory
from fedsim.core.process.serving import wait_for_launcher
from fedsim.core.process.threads import limit_threads
from fedsim.runs.monitoring.pace import Pace
from fedsim.runs.monitoring.progress import completed_share, status_line
from fedsim.runs.storage.directory import InUseError
from fedsim.runs.trust import foreign_code
from fedsim.sweeps.forking.gpus import GpuAccess
from fedsim.sweeps.forking.hydra_config import LazyConfig
from fedsim.sweeps.forking.libraries import SeenImports, own_packages
from fedsim.sweeps.forking.library_server import LIBRARY_SERVER
from fedsim.sweeps.forking.run_output import end_output, send, send_output
from fedsim.sweeps.one_run.failures import Failure
from fedsim.sweeps.one_run.members import (
    MemberRunner,
)
from fedsim.sweeps.one_run.shared_data import DATA_FOLDER

if TYPE_CHECKING:
    from fedsim.simulation.engine import Simulation

MESSAGE_SECONDS = 0.25
"""Shortest time between two messages of a run about its progress."""

IN_USE = 75
"""Exit status of a run's process if another sweep executes the same run; ``EX_TEMPFAIL`` in ``sysexits.h``."""


class Job(NamedTuple):
    """A run, as a process receives it.

    Attributes:
        runner: the object that executes it.
        path: its folder.
        values: its configuration as plain values.
        choices: the name of the choice in each group.
        threads: its share of the cores.
        gpus: its share of the GPUs.
        hydra: its configuration and Hydra's context, if it runs as a job of Hydra.
        config: its configuration, if it needs a process of its own, but no job of Hydra.
    """

    runner: MemberRunner
    path: Path
    values: dict[str, Any]
    choices: dict[str, str]
    threads: int
    gpus: GpuAccess
    hydra: tuple[DictConfig, HydraContext] | None = None
    config: LazyConfig | None = None

    @property
    def shares_process(self) -> bool:
        """Whether its process may execute other runs before and after it."""
        return self.hydra is None and self.config is None


def needs_own_process(values: Mapping[str, Any]) -> bool:
    """Return whether a run with these settings gets a new process.

    The user's code may keep a state in its modules, or change libraries. GPUs, Ray and trackers keep a state in their
    process, too.
    """
    if foreign_code(values) or values["pool"].get("device", "cpu") != "cpu":
        return True
    return any(values[group]["_target_"] != default_settings(group)["_target_"] for group in EXECUTION)


class IdleProcesses:
    """In the launcher, the processes that can take another job."""

    def __init__(self) -> None:
        self._idle: list[tuple[Process, Connection]] = []
        self._senders: dict[Process, Connection] = {}

    def add(self, process: Process, pipe: Connection) -> None:
        """Keep a process whose run has ended."""
        self._idle.append((process, pipe))

    def process_for(self, job: Job, is_cancelled: Callable[[], bool]) -> tuple[Process, Connection]:
        """Send a job to an idle process or a new one, and return the process and its pipe.

        The import of the job's libraries ends early if ``is_cancelled`` returns True.
        """
        if not job.shares_process:
            self.end()
        while self._idle:
            process, pipe = self._idle.pop()
            with contextlib.suppress(OSError):  # the process was killed
                self._senders[process].send_bytes(pickle.dumps(job))
                return process, pipe
            self.release(process, pipe)
        server = _server_for(job, is_cancelled)
        # One pipe for both directions would need Unix sockets.
        pipe, other_end = Pipe(duplex=False)
        jobs, sender = Pipe(duplex=False)
        # CUDA reads its variable once, possibly during an import, so the process must start with it.
        with other_end, jobs, showing_gpus(job.gpus.visible):  # the process gets its own copies of the pipes
            process = start_process(partial(_run_jobs, job, DATA_FOLDER.get()), [jobs, other_end], server)
        self._senders[process] = sender
        return process, pipe

    def release(self, process: Process, pipe: Connection) -> None:
        """Close the pipes of a process that gets no further job."""
        pipe.close()
        self._senders.pop(process).close()

    def end(self) -> None:
        """Let all idle processes exit."""
        while self._idle:
            process, pipe = self._idle.pop()
            self.release(process, pipe)
            process.join()


def _server_for(job: Job, is_cancelled: Callable[[], bool]) -> ForkServer | None:
    """Return a server that has imported the libraries of a job; None if the job's process imports them itself."""
    libraries = LIBRARY_SERVER.get()
    if libraries is None or job.shares_process or not can_fork():
        return None
    if job.hydra and job.hydra[0].hydra.job.env_set:  # a library may read these variables at its import
        return None
    libraries.add_run(job.values, job.runner.code)
    return libraries.ready(is_cancelled)


def _run_jobs(job: Job, data_folder: Path | None, jobs: Connection, pipe: Connection) -> None:
    """Run a job, then those from ``jobs``, and exit. A run that fails is the last of its process."""
    for number in ALL_SIGNALS - {signal.SIGTERM}:  # the launcher also receives these signals, and then sends SIGTERM
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ALL_SIGNALS)
    Thread(target=_stop_with_launcher, args=[data_folder], daemon=True).start()
    send_output(pipe)
    DATA_FOLDER.set(data_folder)
    while (status := _run(job, pipe)) == 0 and job.shares_process:
        send(pipe, "idle")
        gc.collect()
        try:
            job = jobs.recv()
        except (EOFError, OSError):  # no run is left
            break
        reset_peak_memory()
    end_output()
    sys.exit(status)


def _run(job: Job, pipe: Connection) -> int:
    """Execute one run, and return an exit status."""
    limit_threads(job.threads)
    job.gpus.adopt()
    runner, next_message = job.runner, 0.0
    imports = None if job.shares_process else SeenImports()
    own: set[str] | None = None
    pace, budget_share = Pace(), runner.pause.share if runner.pause else 1.0

    def send_progress(sim: Simulation) -> None:
        nonlocal next_message, own
        if imports and own is None:
            own = own_packages(sim)
        had_pace = pace.seconds is not None
        if pace.is_due(sim):
            pace.add(sim, completed_share(sim) / budget_share)
        # The next instant may come only after the training of a whole round.
        if time.monotonic() >= next_message or (pace.seconds is not None and not had_pace):
            next_message = time.monotonic() + MESSAGE_SECONDS
            send(pipe, "progress", min(1.0, completed_share(sim) / budget_share), status_line(sim), pace.seconds)

    def run(config: DictConfig | None = None) -> int:
        try:
            with shown_by(lambda record: send(pipe, "warning", record.getMessage(), topic_of(record))):
                if config is None:
                    runner.run(job.values, job.choices, job.path, send_progress)
                else:
                    runner(config, send_progress)
        except InUseError:
            return IN_USE
        except Exception as error:  # the user's code may raise anything
            send(pipe, "failure", Failure.of(error))
            return 1
        if imports and own is not None:
            send(pipe, "imports", imports.libraries(), own)
        return 0

    setup_globals()
    if job.config is not None:
        job.config.install()
    try:
        if job.hydra is None:
            return run()
        config, context = job.hydra
        return int(run_job(run, config, "hydra.sweep.dir", "hydra.sweep.subdir", context).return_value)
    except Interrupted as interruption:
        return 128 + interruption.signal  # as shells do


def _stop_with_launcher(data_folder: Path | None) -> None:
    """Wait until the launcher exits, and then stop this run.

    A launcher that is killed cannot stop its runs, or delete their shared data.
    """
    wait_for_launcher()
    if data_folder is not None:
        shutil.rmtree(data_folder, ignore_errors=True)
    os.kill(os.getpid(), signal.SIGTERM)
