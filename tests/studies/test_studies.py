"""Studies, from the file to the table."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import yaml

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.runs import is_complete
from fedsim.runs.grouping.groups import as_groups
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.running.launch import Launch, folders_of

RATES = [0.01, 0.1, 30]

STUDY: dict[str, Any] = {
    "settings": {"problem": "quadratic", "clients": 4, "cohort": 2, "local": {"steps": 2}},
    "budget": {"updates": 12},
    "seeds": [0, 1],
    "methods": {
        "=Avg & co": {"strategy": "fedavg", "grid": {"local.lr": RATES}},
        "Buff": {"strategy": "fedbuff", "strategy.buffer_size": 2, "local.lr": 0.05},
    },
}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the runs that were made. They run in this process, and those with the rate 0.7 fail."""
    names = []

    def launch(self: Launch, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str]) -> None:
        for run, path in zip(runs, folders_of(runs, folder).values(), strict=True):
            if not is_complete(path) and run.config["local"]["lr"] != 0.7:
                names.append(run.name)
                Assembly({**run.config, "out": str(path)}, run.choices).run()

    monkeypatch.setattr(Launch, "__call__", launch)
    return names


def write(**changes: Any) -> str:
    Path("study.yaml").write_text(yaml.safe_dump({**STUDY, **changes}, sort_keys=False))
    return "study.yaml"


def last_values(folder: str) -> pd.DataFrame:
    """Strategy, rate, seed and last distance of the runs in a folder, read without fedsim."""
    rows = []
    for path in Path(folder).glob("*/config.yaml"):
        config, metrics = yaml.safe_load(path.read_text()), pd.read_parquet(path.parent / "metrics.parquet")
        name = config["strategy"]["_target_"].rpartition(".")[2]
        rows.append((name, config["local"]["lr"], config["seed"], metrics["distance"].iloc[-1]))
    return pd.DataFrame(rows, columns=["strategy", "lr", "seed", "distance"])


def models(result: Any) -> dict[str, list[str]]:
    return {label: [run.manifest["model_sha256"] for run in runs] for label, runs in result.groups.items()}


def test_choice_and_table_agree_with_the_files_of_the_runs(started: list[str]) -> None:
    result = fedsim.compare(write(figure={"x": "updates", "xlim": [0, 9]}))
    tuning, final = last_values("runs/study/tuning"), last_values("runs/study/final")
    assert sorted(zip(tuning.lr, tuning.seed, strict=True)) == [(lr, 100) for lr in RATES]
    best = tuning.sort_values("distance").lr.iloc[0]
    assert result.chosen == {"=Avg & co": {"local.lr": best}, "Buff": {}}
    assert set(final.lr[final.strategy == "FedAvg"]) == {best}
    by_seed = final.pivot(index="seed", columns="strategy", values="distance")
    table = pd.read_csv("runs/study/report.csv")
    assert list(table.final) == pytest.approx(list(by_seed.mean()))
    assert table.final_difference[1] == pytest.approx((by_seed.FedBuff - by_seed.FedAvg).mean())
    assert list(result.table.group) == ["=Avg & co", "Buff"]
    assert [each.get_xlim() for each in result.figure().axes] == [(0, 9)]
    assert f"local.lr={best}" in repr(result)
    assert "=Avg &amp; co" in result._repr_html_()

    started.clear()
    assert models(fedsim.compare("runs/study/chosen.yaml", out="runs/study")) == models(result)
    assert started == []
    assert not Path("runs/study/tuning.md").exists()


def test_a_changed_study_reuses_equal_runs_and_shows_no_others(
    started: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    fedsim.compare(write(seeds=[0]))
    started.clear()
    methods = {
        "Renamed": {"strategy": "fedavg", "grid": {"local.lr": [0.7, *RATES]}},
        "Buff": {**STUDY["methods"]["Buff"], "local.lr": 0.02},
        "Broken": {"strategy": "fedavg", "local.lr": 0.7},
    }
    assert main(["compare", write(methods=methods), "--format", "csv", "seed=0"]) == 1
    assert [name.partition("_")[0] for name in started] == ["fedbuff"]
    output = capsys.readouterr()
    assert "Renamed: not all runs are complete, so these cannot be chosen: local.lr=0.7" in output.err
    assert "Broken: is left out" in output.err
    assert [run.setting("local.lr") for run in as_groups("runs/study")["Buff"]] == [0.02]
    assert [line.partition(",")[0] for line in output.out.splitlines()] == ["group", "Renamed", "Buff"]


def test_a_study_begins_with_its_verdict_and_has_lines_for_runs_only_on_request(
    capsys: pytest.CaptureFixture[str],
) -> None:
    study = write(methods={"Calm": {"local.lr": 0.1}, "Wild": {"local.lr": 30}}, seeds=[0], target=1e-9, in_a_row=2)
    assert main(["compare", study, "--jobs=1"]) == 0
    quiet = capsys.readouterr()
    assert quiet.out.startswith(
        "No method reaches distance <= 1e-09 in 2 evaluations in a row. Calm is the only method"
    )
    assert yaml.safe_load(Path("runs/study/chosen.yaml").read_text())["in_a_row"] == 2
    assert main(["compare", study, "--jobs=1", "--verbose", "overwrite=true"]) == 0
    verbose = capsys.readouterr()
    assert verbose.out.splitlines()[2:] == quiet.out.splitlines()
    assert ["the run diverges" in each.err for each in (quiet, verbose)] == [False, True]


@pytest.mark.usefixtures("started")
def test_a_label_that_names_another_strategy_gets_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    methods = {"FedAvg": None, "FedBuff": {"cohort": 3}, "SCAFFOLD": {"strategy": "fedavg"}}
    methods["FedProx"] = {"local.prox": 0.1}
    assert main(["compare", write(methods=methods, seeds=[0]), r'out="a\${b}"']) == 0
    assert Path("a${b}/report.md").exists()
    text = capsys.readouterr().err
    assert text.count("a label chooses nothing") == 1
    assert "add strategy: fedbuff" in text


@pytest.mark.parametrize(
    ("label", "method", "choice"),
    [
        ("SCAFFOLD", {"local.lr": 0.05}, "scaffold"), ("fedprox", {}, "fedprox"),
        ("FedAdam", {"grid": {"local.lr": [0.01, 0.1], "strategy.server_lr": [1, 2]}}, "fedadam"),
    ],
)  # fmt: skip
def test_such_a_label_with_only_rates_is_rejected(label: str, method: dict[str, Any], choice: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=f"{label}: runs strategy=fedavg, .* add strategy: {choice}, or"):
        fedsim.compare(STUDY | {"methods": {label: method}}, dry_run=True)
    fedsim.compare(STUDY | {"methods": {label: method | {"strategy": "fedavg"}}}, dry_run=True)


@pytest.mark.parametrize(
    ("label", "shared"),
    [
        ("FedProx", "local.prox=0.1"),
        ("FedAdam", "server=adam"),
        ("FedSAM", "local=sam"),
        ("FedBuff", "strategy=fedbuff"),
    ],
)
def test_shared_settings_may_make_the_method_of_a_label(label: str, shared: str, caplog: Any, capsys: Any) -> None:
    settings = STUDY["settings"] | dict([shared.split("=")])
    fedsim.compare(STUDY | {"settings": settings, "methods": {label: {"local.lr": 0.05}}}, dry_run=True)
    assert "a label chooses nothing" not in capsys.readouterr().err + caplog.text


def planned(content: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The configuration of the first run of each method."""
    plan = Plan(read_study(content, {}), [], trust=True, rerun=False)
    return {each.label: plan.runs(each, each.points[0], [0])[0].config for each in plan.study.methods}


def test_there_is_one_limit_and_references_have_their_own() -> None:
    methods = {"A": {"strategy": "fedavg"}, "C": {"strategy": "centralized", "epochs": 3}}
    settings = {"experiment": "own", "compression": "topk", "cohort": 3}
    Path("conf/experiment").mkdir(parents=True)
    own = {"problem": "quadratic", "time_limit": 9, "patience": 2, "attack": "noise", "attack.share": 0.1}
    Path("conf/experiment/own.yaml").write_text(yaml.safe_dump({**own, "strategy.weighting": "uniform"}))
    method, reference = planned({"settings": settings, "budget": {"bytes": 1e9}, "methods": methods}).values()
    limits = ("rounds", "time_limit", "updates", "bytes", "patience")
    assert [method[key] for key in limits] == [None, None, None, 10**9, None]
    assert [reference[key] for key in limits] == [3, None, None, None, None]
    assert (reference["local"]["epochs"], reference["local"]["steps"]) == (1, None)
    assert reference["compression"] != method["compression"]
    assert reference["attack"] != method["attack"]
    assert reference["cohort"] != method["cohort"]


def test_the_centralized_line_keeps_no_statistics_at_clients() -> None:
    settings = {"data": "digits", "clients": 4, "model.batch_norm": True}
    settings |= {"problem.buffers": "local", "problem.client_test": 0.2}
    methods = {"A": {"strategy": "fedavg"}, "C": {"strategy": "centralized", "epochs": 1}}
    method, reference = planned({**STUDY, "settings": settings, "methods": methods}).values()
    assert (method["problem"]["buffers"], reference["problem"]["buffers"]) == ("local", "average")


def test_a_shared_setting_is_for_the_methods_that_use_it() -> None:
    settings = {**STUDY["settings"], "strategy.buffer_size": 3, "topology": "full", "local.lr": 0.3}
    methods = {"A": {"strategy": "fedavg", "local.lr": 0.2}, "B": {"strategy": "fedbuff"}, "D": {"strategy": "dfedavg"}}
    methods["C"] = {"strategy": "fedcompass"}
    a, b, d, c = planned({**STUDY, "settings": settings, "methods": methods}).values()
    assert (a["local"]["steps"], c["local"]["steps"]) == (2, None)
    assert (a["local"]["lr"], b["local"]["lr"], b["strategy"]["buffer_size"]) == (0.2, 0.3, 3)
    assert d["topology"] != a["topology"]


def method(**settings: Any) -> dict[str, Any]:
    return {"methods": {**STUDY["methods"], "M": settings}}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"method": {}}, "study: has the unknown key method, did you mean 'methods'"),
        ({"tuning.extend": 1}, "write tuning: {extend: 1}"),
        ({"methods": None}, "methods: must be given"),
        ({"methods": ["fedavg"]}, "must be a mapping"),
        ({"budget": None}, "budget: must have one of time_limit, updates, bytes, joules, rounds"),
        ({"budget": {"updates": 5, "rounds": 2}}, "budget: has updates and rounds"),
        ({"budget": {"time_limit": -1}}, "budget.time_limit=-1"),
        ({"seeds": 3}, "seeds=3: must be a list"),
        ({"seeds": [1, 1]}, "seeds: has 1 twice"),
        ({"tuning": {"seeds": [1]}}, "1 is a final seed, too"),
        ({"tuning": {"by": "time"}}, "tuning.by=time: needs a target"),
        ({"figure": {"ylim": [1, 0]}}, "ylim=1,0"),
        ({"figure": {"x": "seconds"}}, "figure.x=seconds"),
        ({"baseline": "buff"}, "did you mean 'Buff'"),
        ({"metric": "distanse"}, "did you mean 'distance'"),
        ({"settings": {"rounds": 5}}, "write it under budget"),
        ({"settings": {"problem": "quadratic", "strategy.bufer_size": 5}}, "strategy.bufer_size=5"),
        ({"settings": {"problem": "quadratic", "eval_every": 0}}, "eval_every=0: a study needs evaluations"),
        ({"settings": {"problem.validation": 0}}, "test data must not decide"),
        ({"settings": {"problem.client_test": 0.2}, "metric": "client_accuracy"}, "needs client_eval_every"),
        ({"settings": {}, "target": 70}, "target=70"),
        (method(strategy="fedvag"), "did you mean 'fedavg'"),
        (method(seed=1), "method M: seed=1: the study sets it"),
        (method(**{"strategy.buffer_size": 2}), "method M: strategy.buffer_size=2"),
        (method(grid={"local.lr": [0.1, -1]}), "method M: local.lr=-1"),
        (method(grid={"local.lr": 0.1}), "must be a list of values"),
        (method(grid={"cohort": [1, 2]}, cohort=1), "in its settings and in its grid"),
        (method(strategy="centralized"), "add epochs"),
        (method(epochs=2), "is for centralized and local"),
        (method(**{"local.lr": [0.1, 0.2]}), "write the list under the method's grid"),
        ({"settings": {"grid": {"local.lr": [0.1, 0.2]}}}, "belongs to a method"),
        ({"methods": {"M": "fedavg"}}, "such as {strategy: fedavg}"),
        (method(privacy="gaussian", **{"privacy.epsilon": 8, "strategy.weighting": "uniform"}), "M: privacy.epsilon"),
        (method(privacy="gaussian", grid={"strategy.weighting": ["uniform", "samples"]}), "must be uniform"),
    ],
)
def test_a_wrong_study_gets_one_line_before_anything_runs(
    changes: dict[str, Any], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", write(**changes)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not Path("runs").exists()


def test_no_method_and_no_file_of_the_user_is_lost(capsys: pytest.CaptureFixture[str]) -> None:
    Path("twice.yaml").write_text("budget: {rounds: 1}\nmethods:\n  A: {}\n  A: {strategy: fedbuff}\n")
    Path("report.md").write_text("mine")
    assert main(["compare", "twice.yaml"]) == main(["compare", write(), "out=."]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert "duplicate key A" in first
    assert "report.md: exists" in second


@pytest.mark.parametrize(
    "settings",
    [
        {"strategy": "foreign"},
        {"grid": {"strategy": ["fedavg", "foreign"]}},
        {"strategy._target_": "foreign.Mine"},
        {"strategy": {"_target_": "foreign.Mine"}},
        {"problem.metrics": [{"_target_": "foreign.Mine"}]},
        {"local.lr": "${oc.env:HOME}"},
        {"strategy": "flower", "strategy.app": "."},
        {"model": "huggingface", "model.name": ".", "model.trust_remote_code": True},
        {"tracker": "tensorboard"},
    ],
)
def test_a_file_runs_no_code_unless_it_is_trusted(settings: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    Path("foreign.py").write_text("open('ran', 'w').close()\n")
    Path("foreign.yaml").write_text("_target_: foreign.Mine\n")
    assert main(["compare", write(settings={}, methods={"M": settings})]) == 2
    assert "add --trust" in capsys.readouterr().err
    assert not Path("ran").exists()


@pytest.mark.usefixtures("started")
def test_a_trusted_file_may_name_an_own_strategy() -> None:
    Path("own_of_study.py").write_text("from fedsim.strategies.fedavg import FedAvg\nclass Mine(FedAvg): pass\n")
    Path("own.yaml").write_text("_target_: own_of_study.Mine\n")
    assert main(["compare", write(methods={"M": {"strategy": "own"}}), "--trust", "seed=0", "rounds=1"]) == 0
    assert last_values("runs/study/final").strategy.tolist() == ["Mine"]


SMALL = {**STUDY, "seeds": [0], "methods": {"A": {"grid": {"local.lr": [0.01, 0.1]}}}}


def test_a_killed_script_continues_to_the_same_table() -> None:
    Path("script.py").write_text(f"import fedsim\nfedsim.compare({SMALL!r}, out='killed', jobs=1)\n")  # with no guard
    with subprocess.Popen([sys.executable, "script.py"], start_new_session=True) as process:
        deadline = time.monotonic() + 600
        while not any(Path("killed").glob("tuning/*/manifest.json")) and time.monotonic() < deadline:
            if process.poll() is not None:
                break
            time.sleep(0.02)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    assert any(Path("killed").glob("tuning/*/manifest.json"))
    continued, whole = fedsim.compare(SMALL, out="killed"), fedsim.compare(SMALL, "hydra/launcher=basic", out="whole")
    assert models(continued) == models(whole)
    for name in ("report.csv", "tuning.md"):
        assert Path("killed", name).read_text() == Path("whole", name).read_text()


@pytest.mark.usefixtures("cluster")
def test_a_cluster_makes_the_same_runs(request: pytest.FixtureRequest) -> None:
    import ray

    remote = fedsim.compare(SMALL, out="remote", address=ray.get_runtime_context().gcs_address, jobs=1)
    assert list(pd.read_csv("remote/tuning/index.csv").status) == ["complete"] * 2
    started = request.getfixturevalue("started")
    assert models(fedsim.compare(SMALL, out="local")) == models(remote)
    assert len(started) == 3


def test_a_sweep_from_python_returns_its_own_runs() -> None:
    small: dict[str, Any] = {"problem": "quadratic", "clients": 4, "cohort": 2, "out": Path("a (b), c"), "jobs": 1}
    runs = fedsim.sweep({"local.lr": np.array([0.01, 0.1])}, "rounds=2", seed=range(1), **small)
    assert sorted(run.setting("local.lr") for run in runs) == [0.01, 0.1]
    (again,) = fedsim.sweep("local.lr=0.1", rounds=2, **small)
    assert again.path in [run.path for run in runs]
    assert again.path in small["out"].iterdir()


@pytest.mark.parametrize("settings", [{"local": fedsim.LocalSGD()}, {"seed": []}, {"jobs": 0}])
def test_a_sweep_from_python_rejects_what_is_no_setting(settings: dict[str, Any]) -> None:
    with pytest.raises(fedsim.ConfigError):
        fedsim.sweep(**settings)


@pytest.mark.usefixtures("started")
def test_a_study_uses_the_folder_of_a_sweep_only_with_overwrite(capsys: pytest.CaptureFixture[str]) -> None:
    Path("study.yaml").write_text(yaml.safe_dump({**STUDY, "methods": {"Buff": STUDY["methods"]["Buff"]}}))
    assert main(["run", "problem=quadratic", "rounds=1", "out=old/member"]) == 0
    Path("old/multirun.yaml").touch()
    assert main(["compare", "study.yaml", "out=old"]) == 2
    assert "or overwrite=true to replace its report" in capsys.readouterr().err
    assert main(["compare", "study.yaml", "out=old", "overwrite=true"]) == 0
    assert is_complete(Path("old/member"))
    assert list(as_groups("old")) == ["Buff"]
