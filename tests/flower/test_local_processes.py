"""Processes of a local deployment: stopped with all that they have started, and no other process is."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from fedsim.core.errors import ConfigError, Interrupted, SimulationError
from fedsim.core.process import interruptible
from fedsim.flower.launch import cleanup
from fedsim.flower.launch.commands import Command
from fedsim.flower.launch.local import LocalDeployment, Process
from fedsim.runs.loading import DEPLOYMENT_FILE, MARKER

WAIT = "import time; time.sleep(600)"
DEAF = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('deaf', flush=True); time.sleep(600)"
PARENT = """
import subprocess, sys, time
wait = [sys.executable, "-c", "import time; time.sleep(600)"]
near, far = subprocess.Popen(wait), subprocess.Popen(wait, start_new_session=True)
print(near.pid, far.pid, flush=True)
time.sleep(600)
"""
"""A process with a child in its own session and one in another."""


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[LocalDeployment]:
    with LocalDeployment(tmp_path) as started:
        yield started


def python(deployment: LocalDeployment, code: str, name: str = "child") -> Process:
    return deployment.launch(Command(name, [sys.executable, "-c", code], deployment.folder / "home"))


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < end, "waited in vain"
        time.sleep(0.01)


def runs(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def family(deployment: LocalDeployment) -> tuple[Process, list[int]]:
    """A parent and the ids of its two children."""
    parent = python(deployment, PARENT, "parent")
    until(lambda: len(parent.log.read_text().split()) == 2)
    return parent, [int(word) for word in parent.log.read_text().split()]


@pytest.mark.parametrize("orphans", [False, True])
def test_children_are_stopped_in_any_session_with_or_without_their_parent(
    deployment: LocalDeployment, orphans: bool
) -> None:
    parent, children = family(deployment)
    if orphans:
        parent.popen.kill()
        until(lambda: parent.status is not None)
    assert all(runs(child) for child in children)
    deployment.stop()
    assert not any(runs(pid) for pid in (parent.popen.pid, *children))


def test_no_other_process_is_stopped(deployment: LocalDeployment) -> None:
    with subprocess.Popen([sys.executable, "-c", WAIT]) as beside:  # a child of this process, too
        started = python(deployment, WAIT)
        deployment.stop()
        assert not runs(started.popen.pid)
        assert runs(beside.pid)
        beside.kill()


def test_a_process_that_ignores_the_signal_is_killed(
    deployment: LocalDeployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup, "GRACE_SECONDS", 0.5)
    deaf, polite = python(deployment, DEAF, "deaf"), python(deployment, WAIT, "polite")
    until(lambda: deaf.log.read_text() == "deaf\n")
    deployment.stop()
    assert (deaf.status, polite.status) == (-signal.SIGKILL, -signal.SIGTERM)


def test_stopping_ends_if_a_process_cannot_be_killed(
    deployment: LocalDeployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    deaf = python(deployment, DEAF)
    until(lambda: deaf.log.read_text() == "deaf\n")
    with monkeypatch.context() as patched:
        patched.setattr(cleanup, "GRACE_SECONDS", 0.2)
        patched.setattr(psutil.Process, "kill", lambda self: None)  # as if it hung in the kernel
        deployment.stop()
    assert deaf.status is None
    deaf.popen.kill()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_stops_all_processes(number: signal.Signals, tmp_path: Path, signals: None) -> None:
    before = signal.getsignal(number)
    started: list[Process] = []

    def interrupted() -> None:
        with interruptible(), LocalDeployment(tmp_path) as deployment:
            started.append(python(deployment, WAIT))
            os.kill(os.getpid(), number)
            time.sleep(10)

    with pytest.raises(Interrupted) as raised:
        interrupted()
    assert raised.value.signal == number
    assert started[0].status == -signal.SIGTERM
    assert signal.getsignal(number) is before


def test_a_signal_during_a_start_stops_the_new_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[int] = []

    class Interrupting(subprocess.Popen):  # type: ignore[type-arg]
        def __init__(self, *arguments: Any, **settings: Any) -> None:
            super().__init__(*arguments, **settings)
            started.append(self.pid)
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(subprocess, "Popen", Interrupting)

    def interrupted() -> None:
        with interruptible(), LocalDeployment(tmp_path) as deployment:
            python(deployment, WAIT)
            python(deployment, WAIT, "another")

    try:
        with pytest.raises(Interrupted):
            interrupted()
        assert [pid for pid in started if runs(pid)] == []
        assert len(started) == 1
    finally:
        for pid in filter(runs, started):
            os.kill(pid, signal.SIGKILL)


def test_a_signal_that_is_ignored_stays_ignored(signals: None) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup does
    with interruptible():
        os.kill(os.getpid(), signal.SIGHUP)
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


def test_signals_do_not_interrupt_stopping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signals: None) -> None:
    monkeypatch.setattr(cleanup, "GRACE_SECONDS", 1.0)
    deaf: list[Process] = []

    def impatient() -> None:
        with interruptible(), LocalDeployment(tmp_path) as deployment:
            deaf.append(python(deployment, DEAF))
            until(lambda: deaf[0].log.read_text() == "deaf\n")
            twice = f"sleep 0.2; kill -INT {os.getpid()}; sleep 0.2; kill -INT {os.getpid()}"
            subprocess.Popen(["sh", "-c", twice])

    with pytest.raises(Interrupted):
        impatient()
    assert deaf[0].status == -signal.SIGKILL


def test_an_error_stops_all_processes(tmp_path: Path) -> None:
    started: list[Process] = []

    def failing() -> None:
        with LocalDeployment(tmp_path) as deployment:
            started.append(python(deployment, WAIT))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        failing()
    assert started[0].status == -signal.SIGTERM


def test_a_program_that_is_missing_is_named(deployment: LocalDeployment) -> None:
    with pytest.raises(SimulationError, match="superlink: cannot be started: no-such-program: No such file"):
        deployment.launch(Command("superlink", ["no-such-program"], deployment.folder))


def test_ctrl_c_in_the_terminal_does_not_reach_them(deployment: LocalDeployment) -> None:
    pid = python(deployment, WAIT).popen.pid
    assert os.getsid(pid) == pid != os.getsid(0)


@pytest.mark.parametrize("kind", [ConfigError, SimulationError])
def test_a_resume_that_is_refused_is_not_advised_again(deployment: LocalDeployment, kind: type, capsys) -> None:
    out = deployment.folder / "run"
    (out / DEPLOYMENT_FILE).parent.mkdir(parents=True)
    for name in (DEPLOYMENT_FILE, MARKER):
        (out / name).touch()
    code = f"raise SystemExit('{kind.__module__}.{kind.__name__}: the reason')"
    with pytest.raises(kind, match="the reason"):
        deployment.run(Command("run", [sys.executable, "-c", code], deployment.folder / "home"), out, resume=True)
    assert ("to continue the run" in capsys.readouterr().err) == (kind is SimulationError)
