"""Studies with scenarios and a varied setting."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import yaml

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import Interrupted
from fedsim.runs import is_complete
from fedsim.studies import StudyResult
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.running.launch import Launch, folders_of

STUDY: dict[str, Any] = {
    "settings": {"problem": "quadratic", "clients": 4, "cohort": 2, "local.steps": 1},
    "budget": {"updates": 6},
    "seeds": [0],
    "scenarios": {"=few/../$a$": None, "many": {"local.steps": 30}},
    "vary": {"strategy.buffer_size": [1, 2]},
    "methods": {
        "Avg": {"strategy": "fedavg", "grid": {"strategy.server_lr": [1, 3]}},
        "Buff": {"strategy": "fedbuff"},
    },
}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(**changes: Any) -> str:
    Path("study.yaml").write_text(yaml.safe_dump({**STUDY, **changes}, sort_keys=False))
    return "study.yaml"


def last_distances(folder: str) -> pd.DataFrame:
    """The settings and the last distance of the runs in a folder, read without fedsim."""
    rows = []
    for path in Path(folder).glob("*/config.yaml"):
        config, metrics = yaml.safe_load(path.read_text()), pd.read_parquet(path.parent / "metrics.parquet")
        strategy = config["strategy"]
        rows.append(
            (config["local"]["steps"], strategy["server_lr"], strategy.get("buffer_size", 0), metrics.distance.iloc[-1])
        )
    return pd.DataFrame(rows, columns=["steps", "rate", "buffer", "distance"])


def test_each_case_is_tuned_by_itself_and_a_stopped_study_continues(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    started: list[Path] = []

    def launch(self: Launch, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str]) -> None:
        for run, path in zip(runs, folders_of(runs, folder).values(), strict=True):
            if not is_complete(path):
                Assembly({**run.config, "out": str(path)}, run.choices).run()
                started.append(path)
                if len(started) in (3, 6):  # once in each stage
                    raise Interrupted("stop", signal.SIGINT)

    monkeypatch.setattr(Launch, "__call__", launch)
    for _ in range(2):
        with pytest.raises(Interrupted):
            fedsim.compare(write())
    result = fedsim.compare(write())
    tuning, final = last_distances("runs/study/tuning"), last_distances("runs/study/final")
    assert (len(started), len(tuning), len(final)) == (10, 4, 6)  # FedAvg has no buffer, so it runs once per scenario
    best = tuning.sort_values("distance").groupby("steps").rate.first()
    assert best[1] != best[30]
    table = pd.read_csv("runs/study/report.csv")
    assert len(table) == 8
    for scenario, size, method, distance in table[["scenario", "strategy.buffer_size", "group", "final"]].to_numpy():
        steps = {"'=few/../$a$": 1, "many": 30}[scenario]
        (run,) = final[(final.steps == steps) & (final.buffer == size * (method == "Buff"))].itertuples()
        assert distance == pytest.approx(run.distance)
        assert method == "Buff" or run.rate == best[steps]
    assert result.chosen["Avg, many, strategy.buffer_size=2"] == {"strategy.server_lr": best[30]}
    assert "\n" + r"=few/../\$a\$, strategy.buffer_size=1: " in Path("runs/study/report.md").read_text()
    assert {path.stem for path in Path("runs/study").glob("*.png")} == {
        "report", "report_ratios", "report_cost", "report_vary",
    }  # fmt: skip
    assert fedsim.report.make_report("runs/study").tables == result.report.tables

    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    untuned = fedsim.compare("runs/study/chosen.yaml", out="runs/study")
    assert untuned.table.final.equals(result.table.final)
    assert len(started) == 10
    assert fedsim.report.make_report("runs/study").tables == untuned.report.tables  # without notes on the tuning
    assert [each.rows for each in untuned.report.tables] == [each.rows for each in result.report.tables]


def test_a_method_precedes_the_varied_value_which_precedes_scenario_and_study() -> None:
    scenarios = {"a": {"clients": 5, "budget": {"rounds": 3}}}
    methods = {"A": {}, "B": {"local.steps": 9, "clients": 6}}
    content = {**STUDY, "scenarios": scenarios, "vary": {"local.steps": [2]}, "methods": methods}
    plan = Plan(read_study(content, {"local.steps": (3, 4)}), [], trust=True, rerun=False)
    configs = {each.name: plan.runs(each, {}, [0])[0].config for each in plan.methods}
    found = {
        name: (each["local"]["steps"], each["clients"], each["rounds"], each["updates"])
        for name, each in configs.items()
    }
    assert found == {
        "A, a, local.steps=3": (3, 5, 3, None), "B, a, local.steps=3": (9, 6, 3, None),
        "A, a, local.steps=4": (4, 5, 3, None), "B, a, local.steps=4": (9, 6, 3, None),
    }  # fmt: skip
    assert "vary: local.steps: is not varied for B, whose own value takes precedence" in plan.printed


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"scenarios": ["a"]}, "must be a mapping"),
        ({"scenarios": {"a\nb": {}}}, "a label must be one line"),
        ({"scenarios": {"a": {"seed": 1}}}, "scenario a: seed=1: the study sets it"),
        ({"scenarios": {"a": {"metric": "loss"}}}, "belongs to the whole study"),
        ({"scenarios": {"a": {"clints": 3}}}, "scenario a: clints=3: unknown key"),
        ({"scenarios": {"a": {}, "b": {"clients": -1}}}, "b, strategy.buffer_size=1: clients=-1"),
        ({"scenarios": {"a": {"strategy.buffer_size": 1}}}, "which vary sets, too"),
        ({"scenarios": {"a": {"model._target_": "os.system"}}}, "add --trust"),
        ({"vary": {"clients": 3}}, "must be one setting with a list of values"),
        ({"vary": {"clients": [3], "cohort": [1]}}, "write other settings as scenarios"),
        ({"vary": {"local.lr": [1, 1.0]}}, "has 1.0 twice"),
        ({"vary": {"local.lr": ["${oc.env:HOME}"]}}, "add --trust"),
        ({"vary": {"rounds": [1, 2]}}, "vary sets the budget"),
        ({"vary": {"strategy": ["fedau"]}}, "own value"),
        ({"vary": {"privacy.epsilon": [1, 2]}}, "privacy=gaussian"),
        ({"chosen": {"other": {}}}, "is no case of the study"),
        ({"chosen": {"many, strategy.buffer_size=1": {"Buff": {"strategy._target_": "os.system"}}}}, "add --trust"),
        ({"vary": None, "scenarios": {"b, c": {}, "c": {}}, "methods": {"a": {}, "a, b": {}}}, "two pairs"),
    ],
)
def test_a_wrong_study_gets_one_line_before_anything_runs(
    changes: dict[str, Any], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", write(**changes)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not Path("runs").exists()
