"""A run that keeps its final state continues to the result of one long run. A budget that is cut short is named."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support.small_runs import small

import fedsim
from fedsim.cli.main import main
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import GaussianNoise
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

QUICK = ["run", "problem=quadratic", "clients=4", "cohort=2"]
UNIFORM = partial(FedAvg, weighting="uniform")
KEEP = "checkpoint.keep_final=true"


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def simulate(kind: Any, out: str, limits: dict[str, Any], **more: Any) -> fedsim.Run:
    schedule = fedsim.CheckpointSchedule(keep_final=True, client_gigabytes=0)
    stop = fedsim.Stop(**limits)
    return fedsim.simulate(kind(), small(), stop=stop, clients=8, cohort=4, out=out, checkpoint=schedule, **more)


def results(path: str) -> list[Any]:
    run = fedsim.load(path)
    hashes = [run.manifest[f"{name}_sha256"] for name in ("model", "events", "config")]
    tables = [table.to_json() for table in (run.metrics, run.links, run.clients, run.events.drop(columns="group"))]
    return [*hashes, *tables, run.summary, Path(path, "best_model.safetensors").read_bytes()]


def files(path: str) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in Path(path).rglob("*") if each.is_file()}


@pytest.mark.parametrize(
    ("kind", "budgets", "more"),
    [
        (Scaffold, [{"rounds": 1}, {"rounds": 3}, {"rounds": 5}], {"eval_every": 2}),
        (FedBuff, [{"time_limit": 0.8}, {"updates": 30}], {"compression": TopK()}),
        (DFedAvg, [{"bytes": 5000}, {"rounds": 4}], {}),
        (UNIFORM, [{"patience": 1}, {"patience": 3}], {"privacy": GaussianNoise(noise_by="client")}),
    ],
)
def test_a_continued_run_equals_one_long_run(kind: Any, budgets: list[dict[str, Any]], more: dict[str, Any]) -> None:
    simulate(kind, "long", budgets[-1], **more)
    for number, limits in enumerate(budgets):
        simulate(kind, "run", limits, resume=number > 0, **more)
    assert results("run") == results("long")
    assert len(list(Path("run/checkpoint").glob("checkpoint-*"))) == 1


def test_the_command_continues_only_with_the_final_state_and_a_larger_budget(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main([*QUICK, "rounds=4", "out=long"]) == main([*QUICK, "rounds=2", KEEP, "out=run"]) == 0
    before = files("run") | files("long")
    capsys.readouterr()
    for words, message in {
        "long rounds=5": "run it again with checkpoint.keep_final=true",
        "run rounds=1": "rounds=1: the run has reached this limit already",
        "run time_limit=1000": "rounds=2: the run has reached this limit already; raise it, or give rounds=null",
        "run rounds=4 local.lr=1": "local.lr=1: cannot change",
    }.items():
        assert main(["resume", *words.split()]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert message in line
    assert files("run") | files("long") == before
    for _ in range(2):
        assert main(["resume", "run", "rounds=4", "checkpoint.seconds=5"]) == 0
    assert results("run") == results("long")
    assert fedsim.load("run").manifest["final_state"]


def test_a_kill_at_any_write_leaves_a_run_that_the_same_command_completes(monkeypatch: pytest.MonkeyPatch) -> None:
    assert main([*QUICK, "rounds=3", "out=long"]) == main([*QUICK, "rounds=2", KEEP, "out=run"]) == 0
    rename, copies = os.replace, []

    def copy_and_rename(*paths: Any) -> None:
        if len(copies) < 5:  # the later writes are those of every run
            copies.append(shutil.copytree("run", f"killed{len(copies)}"))
        rename(*paths)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", copy_and_rename)
        assert main(["resume", "run", "rounds=3"]) == 0
    for path in copies:
        assert main(["resume", path, "rounds=3"]) == 0
        assert results(path) == results("long")


def test_a_schedule_follows_the_new_budget_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert main([*QUICK, "rounds=2", "schedule=linear", KEEP, "out=run"]) == main(["resume", "run", "rounds=6"]) == 0
    assert "schedule.rounds=6: the run has so far followed a plan for 2 rounds" in caplog.text
    assert fedsim.load("run").metrics["distance"][3:].is_unique  # with the old schedule, the rate would be 0


def test_noise_for_an_epsilon_allows_no_more_rounds() -> None:
    privacy = GaussianNoise(noise_by="client", epsilon=8)
    simulate(UNIFORM, "run", {"rounds": 2}, privacy=privacy)
    with pytest.raises(fedsim.ConfigError, match=r"rounds=4: the noise of run was chosen to spend privacy\.epsilon"):
        simulate(UNIFORM, "run", {"rounds": 4}, privacy=privacy, resume=True)


def test_a_link_to_a_folder_is_a_folder() -> None:
    Path("real").mkdir()
    Path("link").symlink_to("real")
    simulate(FedAvg, "link", {"rounds": 3})
    simulate(FedAvg, "link", {"rounds": 1}, overwrite=True)
    simulate(FedAvg, "link", {"rounds": 2}, resume=True)
    assert fedsim.load("real").summary["round"] == 2
