"""``.ci/run``, with stand-ins for make, apt and the programs that it looks for."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
from support import ROOT

STAGES = ["setup", "lint", "bench-short", "docs", "test", "run", "check-rest"]
PASSED = dict.fromkeys([*STAGES, "apt", "total"], "passed")

PROGRAMS = {
    "make": 'echo "$1 ${2#VENV=}" >> "$CALLS"; mkdir -p "${2#VENV=}"; test "$1" != "$FAILING"',
    "kpsewhich": 'test "$FAILING" != apt',
    "apt-get": 'test "$1" != update',
    "sudo": '"$@"',
    **dict.fromkeys(["chromium", "qemu-aarch64", "aarch64-linux-gnu-gcc"], "true"),
}


@pytest.fixture(autouse=True)
def stand_ins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, text in PROGRAMS.items():
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o755)
    Path("tmp").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))


def ci(*words: str, failing: str = "") -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"FAILING": failing}
    return subprocess.run([ROOT / ".ci/run", *words], env=environment, capture_output=True, text=True, check=False)


def results(done: subprocess.CompletedProcess[str]) -> dict[str, str]:
    return dict(re.findall(r"(?m)^(\S+) +(\w+) +\d+ s$", done.stdout.rpartition("\n\n")[2]))


def made() -> tuple[list[str], Path]:
    """The targets of all calls of make, and their common environment."""
    calls = [line.split(maxsplit=1) for line in Path("calls").read_text().splitlines()]
    (venv,) = {venv for _, venv in calls}
    return [target for target, _ in calls], Path(venv)


def test_without_arguments_each_stage_runs_once_in_a_fresh_environment(tmp_path: Path) -> None:
    done = ci()
    targets, venv = made()
    assert (done.returncode, results(done)) == (0, PASSED)
    assert (targets[0], sorted(targets)) == ("setup", sorted(STAGES))
    assert venv.is_relative_to(tmp_path / "tmp")
    assert not os.listdir("tmp")


@pytest.mark.parametrize("failing", ["apt", *STAGES[1:]])
def test_after_a_failure_the_other_stages_run_and_the_environment_is_kept(failing: str) -> None:
    done = ci(failing=failing)
    targets, venv = made()
    assert (done.returncode, results(done)) == (1, PASSED | {failing: "FAILED", "total": "FAILED"})
    assert sorted(targets) == sorted(STAGES)
    assert venv.is_dir()
    assert f"--venv {venv}" in done.stdout


def test_no_stage_runs_without_an_environment() -> None:
    done = ci("test", failing="setup")
    assert (done.returncode, results(done)) == (1, {"setup": "FAILED", "test": "skipped", "total": "FAILED"})
    assert made()[0] == ["setup"]


@pytest.mark.parametrize(("words", "targets"), [("setup", "setup"), ("test lint test", "setup lint test")])
def test_chosen_stages_run_in_a_given_environment(words: str, targets: str, tmp_path: Path) -> None:
    assert ci("--venv", "mine", *words.split()).returncode == 0
    assert made() == (targets.split(), tmp_path / "mine")
    assert Path("mine").is_dir()


@pytest.mark.parametrize("wrong", ["tests", "bench", "--venv", ""])
def test_a_wrong_argument_runs_nothing(wrong: str) -> None:
    done = ci("lint", wrong)
    assert (done.returncode, done.stderr.partition(":")[0]) == (2, wrong)
    assert not Path("calls").exists()
