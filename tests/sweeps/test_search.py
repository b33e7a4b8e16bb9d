"""A sweep whose values Optuna chooses."""

from __future__ import annotations

import contextlib
import json
import math
import signal
import sqlite3
from pathlib import Path

import pandas as pd
import pytest
import yaml

from fedsim.cli.main import main
from fedsim.configuration.overrides import parse, swept_values
from fedsim.runs import Run, load_all
from fedsim.runs.monitoring.progress import SweepProgress
from fedsim.sweeps.checking.validation import probes
from fedsim.sweeps.one_run.members import Objective

pytest.importorskip("optuna", reason="optuna is missing; `make setup` installs it")

QUICK = ["problem=quadratic", "clients=8", "cohort=2", "rounds=2", "strategy=fedbuff"]
OPTUNA = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=2"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_search_finds_the_best_of_its_trials_and_the_same_command_runs_none_again(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["run", "-m", "-j", "2", *QUICK, *OPTUNA, "local.lr=tag(log,interval(0.01,0.5))", "out=tried"]
    assert main(command) == 0
    table = pd.read_parquet("tried/index.parquet")
    assert len(table) == 2
    assert table["local.lr"].between(0.01, 0.5).all()
    worth = [pd.read_parquet(Path(path) / "metrics.parquet")["distance"].min() for path in table["path"]]
    assert table["objective"].tolist() == worth
    found = yaml.safe_load(Path("tried/optimization_results.yaml").read_text())
    best = table.loc[table["objective"].idxmin()]
    assert found["best_value"] == min(worth)
    assert found["best_params"] == {"local.lr": best["local.lr"]}
    assert f"best: local.lr={best['local.lr']}, {min(worth):.6g} ({best['path']})" in capsys.readouterr().out
    before = {path: path.stat().st_mtime_ns for path in folder.glob("tried/*/manifest.json")}
    assert main(command) == 0
    assert {path: path.stat().st_mtime_ns for path in folder.glob("tried/*/manifest.json")} == before
    assert pd.read_parquet("tried/index.parquet")["objective"].tolist() == worth


def test_there_is_no_best_of_trials_that_never_reach_the_target(capsys: pytest.CaptureFixture[str]) -> None:
    command = ["run", "-m", *QUICK, OPTUNA[0], "hydra.sweeper.n_trials=1", "target=1e-9", "local.lr=choice(0.01,0.02)"]
    assert main([*command, "out=tried"]) == 0
    said = capsys.readouterr().out
    assert "best: no trial, none reached the target" in said
    assert "inf" not in said


def test_a_search_needs_one_metric_for_all_runs(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["run", "-m", "model=logistic", "clients=5", "rounds=1", OPTUNA[0], "problem.metrics=accuracy,macro_f1"]
    assert main([*command, "out=tried"]) == 2
    expected = "cannot compare the largest val_accuracy of some runs with the largest val_macro_f1 of others"
    assert expected in capsys.readouterr().err
    assert not (folder / "tried").exists()


def test_an_interrupted_search_says_how_to_go_on(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(SweepProgress, "__enter__", lambda screen: signal.raise_signal(signal.SIGINT))
    command = ["run", "-m", *QUICK, *OPTUNA, "local.lr=interval(0.01,0.5)", "out=tried"]
    assert main(command) == 128 + signal.SIGINT
    assert "interrupted; to continue, run the same command again with out=tried" in capsys.readouterr().err


def test_a_trial_that_fails_is_worth_least_and_takes_no_other_down(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = "from fedsim.strategies.fedbuff import FedBuff\n\nclass Frail(FedBuff):\n"
    code += "    def start(self, fed):\n        1 / (self.server_lr - 2)\n        super().start(fed)\n"
    (folder / "frail.py").write_text(code)
    (folder / "frail.yaml").write_text("# Frail\n_target_: frail.Frail\nserver_lr: 1.0  # two is too many\n")
    command = ["run", "-m", "-j", "2", *QUICK[:4], "strategy=frail", "strategy.server_lr=1,2", *OPTUNA, "out=tried"]
    assert main([*command, "hydra/sweeper/sampler=grid"]) == 1
    table = pd.read_parquet("tried/index.parquet").set_index("strategy.server_lr").sort_index()
    assert table["status"].tolist() == ["complete", "failed"]
    assert table["objective"].tolist() == [table.loc[1, "final_distance"], math.inf]
    said = capsys.readouterr()
    assert "1 of 2 runs failed: server_lr2" in said.err
    assert "best: strategy.server_lr=1, " in said.out


def test_a_search_minimises_the_negated_best_validation_value_or_the_time_to_the_target(folder: Path) -> None:
    path = folder / "run"
    (path / "metrics.parquet").mkdir(parents=True)
    columns = {"val_accuracy": [0.1, 0.7, math.nan, 0.6], "accuracy": [0.9, 0.1, 0.1, 0.2]}
    columns["distance"] = [5.0, math.inf, 2.0, 3.0]
    pd.DataFrame(columns).to_parquet(path / "metrics.parquet/part-000000.parquet")
    assert Objective("val_accuracy", -1, None).score(Run(path, {}, {})) == -0.7
    assert Objective("distance", 1, None).score(Run(path, {}, {})) == 2.0
    for stopped, score in (("target", 12.5), ("rounds", math.inf)):
        (path / "summary.json").write_text(json.dumps({"stopped": stopped, "time": 12.5}))
        assert Objective("val_accuracy", 1, 0.8).score(Run(path, {}, {})) == score
    pd.DataFrame({"val_accuracy": [math.nan]}).to_parquet(path / "metrics.parquet/part-000000.parquet")
    assert Objective("val_accuracy", -1, None).score(Run(path, {}, {})) == math.inf


@pytest.mark.parametrize("target", [None, 0.8])
def test_a_diverged_trial_is_worth_least_whatever_it_has_reached(folder: Path, target: float | None) -> None:
    (folder / "metrics.parquet").mkdir()
    pd.DataFrame({"val_accuracy": [0.1, 0.9]}).to_parquet(folder / "metrics.parquet/part-000000.parquet")
    (folder / "summary.json").write_text(json.dumps({"stopped": "target", "time": 12.5, "diverged": True}))
    assert Objective("val_accuracy", -1, target).score(Run(folder, {}, {})) == math.inf


def test_there_is_no_best_of_trials_that_all_diverge(capsys: pytest.CaptureFixture[str]) -> None:
    command = ["run", "-m", *QUICK, OPTUNA[0], "hydra.sweeper.n_trials=1", "local.lr=choice(20,30)", "out=tried"]
    assert main(command) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "best: no trial, all diverged or failed"


def test_both_ends_of_an_interval_and_every_value_of_a_list_are_tried() -> None:
    given = ["strategy=fedavg,fedbuff", "local.lr=interval(0.01,0.5)", "cohort=range(1,9,4)", "rounds=choice(3,4,5)"]
    assert {each.key_or_group: swept_values(each) for each in parse(given)} == {
        "strategy": ["fedavg", "fedbuff"],
        "local.lr": ["0.01", "0.5"],
        "cohort": ["1", "5"],
        "rounds": ["3", "4", "5"],
    }


@pytest.mark.parametrize(
    ("sweep", "checked"),
    [("range(1,9,4)", [1, 5, 9]), ("range(1,8,4)", [1, 5]), ("range(0,0.3,0.1)", [0, 0.1, 0.2, 0.3])],
)
def test_a_range_is_checked_with_the_end_that_optuna_includes(sweep, checked) -> None:
    assert [float(each[0].partition("=")[2]) for each in probes([f"local.lr={sweep}"])] == checked


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["seed=0,1", "local.lr=0.1,0.2"], "seed=0,1: must be one value, a search would choose among several"),
        ([], "nothing to choose; write local.lr=interval(0.01,0.3)"),
        (["local.steps=range(2,0,-1)"], "the range of a search must ascend"),
        (["local.momentum=range(0,1,0.5)"], "local.momentum=1"),
        (["local.lr=interval(-1,0.5)"], "local.lr=-1.0: must be a number >= 0"),
        (["strategy=fedavg,fedbfuf"], "did you mean 'fedbuff'?"),
        (["strategy=fedavg,fedadam", "server=adam,yogi"], "server=yogi: strategy=fedadam means server=adam"),
        (["problem=none", "local.lr=0.1,0.2"], "this problem has no validation metric"),
        (["eval_every=0", "local.lr=0.1,0.2"], "eval_every=0 makes no evaluations"),
        (["hydra.sweeper.n_trials=0", "local.lr=0.1,0.2"], "hydra.sweeper.n_trials=0: must be a whole number >= 1"),
        (
            ["hydra.sweeper.direction=maximize", "local.lr=0.1,0.2"],
            "hydra.sweeper.direction=maximize: must be minimize",
        ),
    ],
)
def test_a_search_that_cannot_be_made_is_one_line_and_leaves_nothing(
    folder: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], said: str
) -> None:
    once = {word.partition("=")[0]: word for word in [*QUICK, *OPTUNA, *arguments]}  # a repeated key is warned of
    assert main(["run", "-m", *once.values(), "out=tried"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line
    assert list(folder.iterdir()) == []


@pytest.mark.filterwarnings("ignore:The ``declarative_base")  # in Optuna
def test_a_search_with_a_database_continues_with_new_values() -> None:
    import optuna

    url = "sqlite:///trials.db"
    stored = [f"hydra.sweeper.storage={url}", "hydra.sweeper.study_name=rates", "hydra/launcher=basic"]
    for _ in range(2):
        assert main(["run", "-m", *QUICK, *OPTUNA, *stored, "local.lr=interval(0.01,0.1)", "out=tried"]) == 0
    runs = load_all(["tried"])
    trials = optuna.load_study(study_name="rates", storage=url).trials
    assert len(runs) == 4
    expected = {run.config["local"]["lr"]: run.metrics["distance"].min() for run in runs}
    assert {trial.params["local.lr"]: trial.value for trial in trials} == expected


@pytest.mark.filterwarnings("ignore:The ``declarative_base")  # in Optuna
def test_the_best_trial_may_be_one_of_an_earlier_command(capsys: pytest.CaptureFixture[str]) -> None:
    stored = ["hydra.sweeper.storage=sqlite:///trials.db", "hydra.sweeper.study_name=rates"]
    for rates in ("0.05,0.1", "0.0001,0.0002"):
        assert main(["run", "-m", *QUICK, *OPTUNA, *stored, f"local.lr=interval({rates})", "out=tried"]) == 0
    best = min(load_all(["tried"]), key=lambda run: run.metrics["distance"].min())
    said = f"best: local.lr={best.setting('local.lr')}, {best.metrics['distance'].min():.6g} (an earlier trial)"
    assert capsys.readouterr().out.splitlines()[-1] == said


STORED = ["run", "-m", "hydra/sweeper=optuna", "hydra.sweeper.n_trials=1", "hydra/launcher=basic", "rounds=1"]
STORED += ["hydra.sweeper.storage=sqlite:///trials.db", "hydra.sweeper.study_name=rates", "local.lr=interval(0.01,0.1)"]
DIGITS = "data=digits model=logistic clients=4 cohort=2"


@pytest.mark.filterwarnings("ignore:The ``declarative_base")  # in Optuna
@pytest.mark.parametrize("names_objective", [True, False])
@pytest.mark.parametrize(
    ("first", "alike", "other"),
    [
        ("problem=quadratic", "problem=quadratic target=null", "problem=quadratic target=100"),
        ("problem=quadratic target=100", "problem=quadratic target=1e2 seed=1", "problem=quadratic target=50"),
        ("problem=quadratic target=100", "problem=quadratic target=100", "problem=quadratic"),
        (DIGITS, f"{DIGITS} problem.metrics=[accuracy,macro_f1]", f"{DIGITS} problem.metrics=macro_f1"),
    ],
)
def test_a_stored_study_takes_only_trials_of_its_objective(
    first: str, alike: str, other: str, names_objective: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*STORED, *first.split(), "out=first"]) == 0
    if not names_objective:
        with contextlib.closing(sqlite3.connect("trials.db")) as database, database:
            database.execute("DELETE FROM study_user_attributes")
    assert main([*STORED, *other.split(), "out=other"]) == 2
    assert "study_name=rates: its stored trials were compared by" in capsys.readouterr().err
    assert not Path("other").exists()
    assert main([*STORED, *alike.split(), "out=alike"]) == 0


@pytest.mark.filterwarnings("ignore:The ``declarative_base")  # in Optuna
def test_an_objective_is_remembered_if_a_file_has_set_it(capsys: pytest.CaptureFixture[str]) -> None:
    (file := Path("conf/experiment/mine.yaml")).parent.mkdir(parents=True)
    for target, status in ((100, 0), (100, 0), (50, 2)):
        file.write_text(f"# @package _global_\ntarget: {target}\n")
        assert main([*STORED, "problem=quadratic", "experiment=mine"]) == status
    assert "distance 100, not by virtual seconds to distance 50" in capsys.readouterr().err


@pytest.mark.parametrize("url", ["trials.db", "sqlite:///missing/trials.db", "unknown://me:secret@host/trials"])
def test_a_database_that_cannot_be_opened_gets_one_line(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    words = [*QUICK, *OPTUNA, f"hydra.sweeper.storage='{url}'", "local.lr=interval(0.01,0.1)", "out=tried"]
    assert main(["run", "-m", *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"fedsim: hydra.sweeper.storage={url.replace('secret', '***')}: cannot be opened")
    assert not Path("tried").exists()
