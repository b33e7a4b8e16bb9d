"""Runs and sweeps of fedsim 0.2 go on with their reading, in which ``north_test.csv`` was a client."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.runs import load, load_all

TABLE = ["data=table", "data.path=sites", "data.client=file", "partition=natural", "clients=2", "cohort=2"]


@pytest.fixture(autouse=True)
def _begun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()
    for at, name in enumerate(["north", "north_test", "south"]):
        Path(f"sites/{name}.csv").write_text("x,label\n" + "".join(f"{i + at / 4},{i % 2}\n" for i in range(20)))
    assembly = Assembly(*compose_run([*TABLE, "rounds=1", "checkpoint.keep_final=true", "out=sweep/first"], tmp_path))
    assembly.problem.reads_as_0_2 = True
    assembly.run()


def test_a_run_goes_on_with_its_reading() -> None:
    assert main(["resume", "sweep/first", "rounds=2"]) == 0
    assert main(["run", *TABLE, "rounds=1", "out=new"]) == 0
    assert load("sweep/first").manifest["data_sha256"] != load("new").manifest["data_sha256"]


def test_new_members_get_the_reading_of_the_others(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", "hydra/launcher=basic", *TABLE, "rounds=1", "seed=1,2", "out=sweep"]) == 0
    assert "as fedsim 0.2 did" in "".join(capsys.readouterr())
    hashes = [each.manifest["data_sha256"] for each in load_all(["sweep"])]
    assert hashes == hashes[:1] * 3
