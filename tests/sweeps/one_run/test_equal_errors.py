"""Equal errors of many runs are shown once, and each run's folder has its traceback."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.nodes import returned_by_a_node

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.runs.storage.pause import Pause
from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.one_run.failures import counting_failures
from fedsim.sweeps.one_run.members import Action, next_action

WORDS = ["problem=quadratic", "clients=2", "cohort=2"]

CODE = """
import os
from fedsim.strategies.fedavg import FedAvg

class Buggy(FedAvg):
    def aggregate(self, fed, replies):
        (rule,) = self.jobs.values()
        if rule.steps == 1:
            raise KeyError(fed.now)
        if rule.steps == 2:
            return replies[0].deltas
        if rule.steps == 3:
            os._exit(3)
        assert fed.version < 6, "late"
        return super().aggregate(fed, replies)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("buggy.py").write_text(CODE)
    Path("buggy.yaml").write_text("_target_: buggy.Buggy\n")
    yield
    sys.modules.pop("buggy", None)


def test_a_sweep_shows_each_error_once_and_recommends_no_report(capsys: Any) -> None:
    assert main(["run", "-m", *WORDS, "strategy=buggy", "local.steps=1,2,3", "seed=0,1", "out=all", "-j", "2"]) == 1
    said = "".join(capsys.readouterr())
    assert [said.count(each) for each in ("raise KeyError", "[0].deltas", "its process exited")] == [1, 1, 1]
    assert said.count("2 runs failed with the error of") == said.count("to repeat it alone") == 3
    assert "fedsim report" not in said
    assert all("raise KeyError" in Path(f"all/steps1_seed{seed}/run.log").read_text() for seed in (0, 1))


@pytest.mark.parametrize("launcher", ["fedsim", "basic"])
def test_a_study_counts_an_error_over_its_stages(launcher: str, capsys: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("fedsim.studies.folder.result.StudyResult.write", lambda *_: None)
    methods = {"A": {"grid": {"local.steps": [1, 4]}}, "B": {"local.steps": 1}}
    study = {"methods": methods, "budget": {"rounds": 1}, "seeds": [0, 1], "tuning": {"seeds": [5]}}
    fedsim.compare(study, *WORDS, "strategy=buggy", f"hydra/launcher={launcher}")
    said = capsys.readouterr().err
    assert said.count("raise KeyError") == said.count("3 runs failed with the error of") == 1


def on_a_node(seed: int, steps: int, pause: Pause | None = None) -> ClusterRun:
    words = [*WORDS, "strategy=buggy", "rounds=8", f"local.steps={steps}", f"seed={seed}"]
    run = ClusterRun(Path(f"seed{seed}"), *compose_run(words, Path.cwd()))
    returned_by_a_node(run.path, run.config, run.choices, pause=pause)
    return run


def test_runs_on_a_cluster_keep_their_tracebacks_and_can_start_again(capsys: Any) -> None:
    with counting_failures():
        runs = [on_a_node(seed, steps=1) for seed in (0, 1)]
    said = capsys.readouterr().err
    assert said.count("raise KeyError") == said.count("2 runs failed with the error of seed0") == 1
    for run in runs:
        assert "raise KeyError" in (run.path / "run.log").read_text()
        assert next_action(Assembly(run.config, run.choices), run.path, False) is Action.REPLACE


def test_a_paused_run_that_fails_on_a_cluster_keeps_its_log_and_its_traceback() -> None:
    log = on_a_node(0, 4, Pause(0.25, None)).path / "run.log"
    before = log.read_text()
    on_a_node(0, 4)
    assert log.read_text().startswith(before)
    assert "AssertionError: late" in log.read_text().removeprefix(before)
