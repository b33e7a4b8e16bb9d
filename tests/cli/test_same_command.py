"""``fedsim run`` goes on with its own run in ``out``, and leaves every other run as it is."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.runs.storage.directory import RunDirectory
from fedsim.strategies.fedavg import FedAvg

CODE = """
import os, signal
from fedsim.strategies.fedavg import FedAvg

class Limited(FedAvg):
    def aggregate(self, fed, replies):
        with open("rounds.txt", "a") as file:
            file.write(str(fed.round))
        if fed.round == 2 and os.path.exists("limit"):
            os.remove("limit")
            signal.raise_signal(signal.SIGTERM)
        return super().aggregate(fed, replies)
"""

TABLE = ["data=table", "data.path=rows.csv", "data.label=y", "partition=iid", "clients=2", "cohort=2"]
COMMAND = ["run", "strategy=limited", "model=logistic", *TABLE, "rounds=4", "local.steps=1", "out=job"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signals: None) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("limited.py").write_text(CODE)
    Path("limited.yaml").write_text("_target_: limited.Limited")
    write_rows(7)
    yield
    sys.modules.pop("limited", None)


def write_rows(period: int) -> None:
    Path("rows.csv").write_text("a,b,y\n" + "".join(f"{n % period},{n % 11}.5,{n % 2}\n" for n in range(60)))


def make_run(is_stopped: bool) -> None:
    if is_stopped:
        Path("limit").touch()
    assert main(COMMAND) == (143 if is_stopped else 0)


def files() -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in Path("job").rglob("*") if each.is_file()}


def test_the_same_command_resumes_its_run_and_then_accepts_it(capsys: pytest.CaptureFixture[str]) -> None:
    make_run(is_stopped=True)
    assert main([*COMMAND, "checkpoint.seconds=5"]) == 0
    assert Path("rounds.txt").read_text() == "1234"
    last_line, before = capsys.readouterr().out.splitlines()[-1], files()
    assert main(COMMAND) == 0
    assert capsys.readouterr().out.splitlines() == ["job: this run is complete already", last_line]
    assert files() == before
    assert main([*COMMAND, "out=whole"]) == 0
    for key in ("model_sha256", "events_sha256"):
        assert fedsim.load("job").manifest[key] == fedsim.load("whole").manifest[key]


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("other", ["code", "settings", "data"])
def test_another_run_is_refused(other: str, is_stopped: bool, capsys: pytest.CaptureFixture[str]) -> None:
    make_run(is_stopped)
    before = files()
    if other == "code":
        Path("limited.py").write_text(CODE + "\nSTEP = 2\n")
        sys.modules.pop("limited")
    if other == "data":
        write_rows(5)
    assert main([*COMMAND, *(["rounds=5"] if other == "settings" else [])]) == 2
    line = capsys.readouterr().err.splitlines()[-1]
    assert line.startswith("fedsim: out=job: exists already, give another directory or overwrite=true")
    assert f"other {other}" in line
    assert "fedsim resume job" in line
    assert line.endswith("fedsim resume job --allow-changes") == (is_stopped and other == "code")
    assert files() == before


@pytest.mark.parametrize(("is_stopped", "name"), [(False, "manifest.json"), (True, "checkpoint/identity.json")])
def test_another_processor_only_accepts_a_complete_run(is_stopped: bool, name: str) -> None:
    make_run(is_stopped)
    file = Path("job", name)
    file.write_text(json.dumps(json.loads(file.read_text()) | {"instruction_set": "OTHER"}))
    assert main(COMMAND) == (2 if is_stopped else 0)


def test_a_run_in_use_is_refused_and_one_without_files_starts(capsys: pytest.CaptureFixture[str]) -> None:
    with contextlib.closing(RunDirectory.create("job")):
        assert main(COMMAND) == 2
    assert "is being written by another run" in capsys.readouterr().err
    Path("job/notes.txt").touch()
    assert main(COMMAND) == 2
    Path("job/notes.txt").unlink()
    assert main(COMMAND) == 0
    assert fedsim.load("job").finished


def test_python_still_refuses_and_names_the_resume() -> None:
    make_run(is_stopped=True)
    with pytest.raises(fedsim.ConfigError, match=r"exists already.*fedsim resume job .*resume=True"):
        fedsim.simulate(FedAvg(), fedsim.Quadratic(), out="job")
