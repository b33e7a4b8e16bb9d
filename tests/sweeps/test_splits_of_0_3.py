"""Runs and sweeps of fedsim 0.3 go on with their split, in which ``06.2015`` was a number."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim import Classification, Dataset
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.randomness import Randomness
from fedsim.runs import load, load_all

TABLE = [
    "data=table",
    "data.path=t.csv",
    "data.time=when",
    "data.exclude=when",
    "partition=iid",
    "clients=2",
    "cohort=2",
]


@pytest.fixture
def _begun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    rows = (f"{at / 60},{at % 12 + 1:02}.{2015 + at // 12},{at % 2}\n" for at in range(60))
    Path("t.csv").write_text("x,when,label\n" + "".join(rows))
    assembly = Assembly(*compose_run([*TABLE, "rounds=1", "checkpoint.keep_final=true", "out=sweep/first"], tmp_path))
    assembly.problem.splits_as_0_3 = True
    assembly.run()


@pytest.mark.usefixtures("_begun")
def test_a_run_goes_on_with_its_split() -> None:
    assert main(["resume", "sweep/first", "rounds=2"]) == 0
    assert main(["run", *TABLE, "rounds=1", "out=new"]) == 0
    assert load("sweep/first").manifest["data_sha256"] != load("new").manifest["data_sha256"]


@pytest.mark.usefixtures("_begun")
def test_new_members_get_the_split_of_the_others(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", "hydra/launcher=basic", *TABLE, "rounds=1", "seed=1,2", "out=sweep"]) == 0
    assert "as fedsim 0.3 did" in "".join(capsys.readouterr())
    hashes = [each.manifest["data_sha256"] for each in load_all(["sweep"])]
    assert hashes == hashes[:1] * 3


def test_a_data_frame_is_split_again_with_its_large_group_held_out() -> None:
    group = np.repeat(np.arange(41), [600] + [10] * 40)
    frame = pd.DataFrame({"x": group + 0.5, "label": np.random.default_rng(1).integers(0, 2, 1000), "group": group})
    problem = Classification(Dataset.from_frame(frame, group="group"))
    for as_0_3, tested in ((True, 670), (False, 200)):
        problem.splits_as_0_3 = as_0_3
        problem.prepare(2, Randomness(0))
        assert len(problem.test_y) == tested
