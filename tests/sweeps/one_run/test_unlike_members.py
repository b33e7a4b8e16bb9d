"""Sweeps of unlike methods: settings that only some use, errors that name the method, and a shared folder."""

from __future__ import annotations

import csv
from pathlib import Path

import pandas as pd
import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.compose import Composer
from fedsim.configuration.overrides import expand
from fedsim.sweeps.one_run.index import Index
from fedsim.sweeps.one_run.naming import prefixed
from fedsim.sweeps.one_run.shared_settings import without_unused

SWEEP = ["run", "-m", "-j1", "problem=quadratic", "clients=4", "cohort=2", "rounds=1", "out=r"]
BASIC = ["run", "-m", "hydra/launcher=basic", *SWEEP[3:]]


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def strategies() -> dict[str, str]:
    return {each.parent.name: fedsim.load(each.parent).manifest["strategy"] for each in Path().glob("r/*/config.yaml")}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("strategy=fedavg,fedbuff round.deadline=5", ["fedavg round.deadline=5", "fedbuff"]),
        ("strategy=fedavg,dfedavg topology=ring,grid", ["fedavg", "dfedavg topology=ring", "dfedavg topology=grid"]),
        ("strategy=fedavg,dfedavg server=adam", ["fedavg server=adam", "dfedavg"]),
        ("compression=none,topk compression.direction=both", ["none", "topk compression.direction=both"]),
    ],
)
def test_a_member_leaves_out_what_it_has_no_use_for(words: str, expected: list[str]) -> None:
    members = without_unused(expand(words.split()), composer=Composer())
    assert list(dict.fromkeys(" ".join(each).partition("=")[2] for each in members)) == expected


@pytest.mark.parametrize("command", [SWEEP, BASIC])
def test_a_sweep_runs_each_distinct_member_once(command: list[str], caplog: pytest.LogCaptureFixture) -> None:
    size = len(command[2]) // 3  # a warning is given once per process
    assert main([*command, "strategy=fedavg,fedbuff", f"strategy.buffer_size={size},9"]) == 0
    assert sorted(strategies()) == ["fedavg", f"fedbuff_buffer_size{size}", "fedbuff_buffer_size9"]
    assert f"strategy=fedavg ignores strategy.buffer_size={size}." in caplog.text


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("strategy=fedavg,fedbuff strategy.bufer_size=2", "strategy.bufer_size=2: unknown key"),
        ("strategy=fedavg,known_probability round.sampling=fixed", "(in the run with strategy=known_probability)"),
    ],
)
def test_errors_remain_and_name_the_method(words: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SWEEP, *words.split()]) == 2
    assert said in capsys.readouterr().err
    assert not Path("r").exists()


@pytest.mark.parametrize("command", [SWEEP, BASIC])
def test_other_methods_are_added_to_a_folder_once(command: list[str]) -> None:
    methods = ["strategy=fedavg", "strategy=fedbuff local.lr=0.02", "server=adam"]
    for words in (*methods, methods[1]):
        assert main([*command, *words.split()]) == 0
    assert strategies() == {"0": "fedavg", "fedbuff_0": "fedbuff", "server-adam_0": "fedavg"}


def test_a_long_name_with_a_prefix_keeps_its_end() -> None:
    name = prefixed("async_fedavg_" * 3, "漢" * 78 + "_seed1")
    assert len(name.encode()) <= 250
    assert name.endswith("漢_seed1")


def test_the_index_keeps_texts_as_text_and_list_shows_who_waits(capsys: pytest.CaptureFixture[str]) -> None:
    index = Index(Path("r"), ["data.label=x", "gain=1"])
    index.add("-first", {"data": {"label": "=1+1"}, "gain": -1.5}, {"strategy": "@mine"}, "waiting")
    index.write()
    (row,) = csv.DictReader(Path("r/index.csv").read_text().splitlines())
    assert [row[key] for key in ("member", "strategy", "data.label", "gain")] == ["'-first", "'@mine", "'=1+1", "-1.5"]
    assert pd.read_parquet("r/index.parquet")["data.label"].tolist() == ["=1+1"]
    assert main(["list", "r"]) == 0
    assert capsys.readouterr().out == "r/-first: waiting\n1 run: 1 waiting\n"


def test_a_tracker_that_fails_in_a_member_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    Path("conf/tracker").mkdir(parents=True)
    Path("conf/tracker/broken.yaml").write_text("_target_: broken_tracker.Broken\n")
    Path("broken_tracker.py").write_text(
        "import fedsim\nclass Broken(fedsim.Tracker):\n    def begin(self, *_):\n        raise OSError('no project')\n"
    )
    assert main([*SWEEP, "tracker=broken"]) == 0
    assert capsys.readouterr().err.count("Broken receives no more metrics: no project") == 1
