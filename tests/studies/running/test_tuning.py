"""Studies that extend their grids, and prune hopeless runs."""

import os
import signal
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import Interrupted
from fedsim.report import make_report
from fedsim.studies.definition.file import read_study
from fedsim.studies.folder.result import StudyResult
from fedsim.studies.running.search import next_value

METHOD = '''
from fedsim.strategies.fedavg import FedAvg
import fedsim, math

class Scripted(FedAvg):
    """Its validation error is least at a=16, b=3, and its test error says the opposite."""

    def __init__(self, local, a: float = 1.0, b: int = 3, largest=1e9, fails=(), unsaved=False):
        super().__init__(local)
        if a > largest:
            raise fedsim.ConfigError(f"a={a}: must be at most {largest}")
        self.a, self.b, self.fails, self.unsaved = a, b, fails, unsaved

    def metrics(self, fed):
        if self.unsaved:
            self.stream = (each for each in range(3))
        if fed.version > 4 and self.a in self.fails:
            raise RuntimeError("late failure")
        error = abs(math.log2(self.a) - 4) + abs(self.b - 3)
        return {"val_error": error, "error": -error}
'''
SETTINGS = {"problem": "quadratic", "clients": 4, "cohort": 2, "local.steps": 2}
RATES = [0.001, 0.003, 0.01, 0.03]
HERE = "hydra/launcher=basic"
WRITE = StudyResult.write


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """No figures are drawn."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    Path("scripted_method.py").write_text(METHOD)
    Path("scripted.yaml").write_text("_target_: scripted_method.Scripted\n")
    yield
    sys.modules.pop("scripted_method", None)


def study(tuning, method=(), **more):
    methods = {"M": {"grid": {"local.lr": RATES}, **dict(method)}}
    return {"settings": SETTINGS, "budget": {"rounds": 8}, "seeds": [0], "tuning": tuning, "methods": methods, **more}


def scripted(tuning, grid, **settings):
    method = {"strategy": {**settings}, "grid": {"strategy": grid}}
    content = study({**tuning, "metric": "error"}, method, settings={**SETTINGS, "strategy": "scripted"})
    return fedsim.compare(content, HERE, out="out")


def tried(result):
    return [tuple(each.values.values()) for each in result.choices["M"].candidates]


def stored(out):
    """The metrics of each tuning run, and for complete ones their hashes."""
    return {
        run.path.name: (
            run.metrics.to_json(double_precision=15),
            *map(run.manifest.get, ("model_sha256", "events_sha256")),
        )
        for run in fedsim.load(f"{out}/tuning")
    }


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ([0.03, 0.1, 0.3], 0.9),
        ([0.0125, 0.00625], 0.003125),
        ([0, 0.1], 0.2),
        ([0.3, 0.0], -0.3),
        ([-1, -3], -5),
        ([3, 4], 5),
        ([100, 2], 1),
        ([0.5, 1, 2], 4.0),
        ([1e-8, 1e-9], 1e-10),
        ([1, 2], 4),
        ([0, 3], 6),
        ([3, 0], -3),
        ([3.0, 1.0], 0.333333),
        ([1.0, 1 + 2**-20], (1 + 2**-20) ** 2),
        ([1.0, 1.00001], 1.00002),
    ],
)
def test_the_next_value_continues_the_grid(numbers, expected):
    assert repr(next_value(numbers)) == repr(expected)


def test_only_real_numbers_go_below_one():
    assert next_value([2, 1], has_fractions=True) == 0.5
    for numbers in ([2, 1], [1.0, np.inf], [np.inf, 1.0]):
        with pytest.raises(fedsim.ConfigError):
            next_value(numbers)


@pytest.mark.parametrize("changes", [{"tuning.extend": -1}, {"tuning.extend": True}, {"tuning.prune": 0.25}])
def test_wrong_values_are_rejected_with_their_key(changes):
    with pytest.raises(fedsim.ConfigError, match=f"^{next(iter(changes))}="):
        read_study(study({}), changes)


def test_a_study_prunes_and_extends_its_grid():
    result = scripted({"extend": 2, "prune": True}, {"a": [2, 4, 8]})
    assert (result.chosen, tried(result)) == ({"M": {"strategy.a": 16}}, [(2,), (4,), (8,), (16,), (32,)])
    runs = {run.setting("strategy.a"): run for run in fedsim.load("out/tuning")}
    assert {a: run.metrics["round"].max() for a, run in runs.items()} == {2: 2, 4: 8, 8: 8, 16: 8, 32: 8}
    assert [a for a, run in runs.items() if "pruned at" in run.describe()] == [2]
    (final,) = result.groups["M"]
    assert (final.seed, final.setting("strategy.a"), {run.seed for run in runs.values()}) == (0, 16, {100})
    (case,) = result.cases
    assert (case.tuned_by, case.trials, case.failed) == ("final val_error", "M 5 (2 added, 1 pruned)", [])
    assert result.report.notes[0] == "M: strategy.a=16, chosen by final val_error with seed 100, among 5 trials"
    assert (result.report.warnings, result.failed) == ([], [])


def test_a_grid_grows_by_validation_data_until_its_best_values_are_inside():
    result = scripted({"extend": 3, "prune": True}, {"a": [4, 8], "b": [1, 2]})
    assert tried(result)[4:] == [(16, 2), (32, 2), (16, 4)]
    assert result.chosen["M"] == {"strategy.a": 16, "strategy.b": 2}
    assert not result.failed
    assert not [line for line in result.report.warnings if "edge" in line]
    assert sum("pruned at" in run.describe() for run in fedsim.load("out/tuning")) == 1
    WRITE(result)
    table = Path("out/tuning.md").read_text()
    assert (table.count("added"), table.count("stopped")) == (3, 1)
    assert "settings tried: M 7 (3 added, 1 pruned)." in repr(make_report("out"))
    assert "settings tried: M 7" in Path("out/report.md").read_text()


@pytest.mark.parametrize(
    ("extend", "last", "remedy"),
    [(0, 2, "with tuning.extend=3"), (1, 4, "raise tuning.extend"), (5, 4, "strategy.a=8: must be at most 5")],
)
def test_the_warning_says_why_a_grid_ends_at_its_best_value(extend, last, remedy):
    result = scripted({"extend": extend}, {"a": [1, 2]}, largest=5)
    assert tried(result)[-1] == (last,)
    (line,) = [line for line in result.report.warnings if "edge" in line]
    assert remedy in line


def test_a_grid_that_diverges_everywhere_grows_downwards():
    result = fedsim.compare(study({"extend": 1}, {"grid": {"local.lr": [30.0, 30000.0]}}), HERE, out="out")
    assert result.chosen["M"] == {"local.lr": 0.03}


def test_the_next_best_go_on_if_all_others_fail():
    content = study({"prune": True, "metric": "error"}, {"strategy": "scripted", "+strategy.fails": [8, 16]})
    content["methods"]["M"]["grid"] = {"strategy.a": [1, 2, 4, 8, 16]}
    result = fedsim.compare(content, out="out", jobs=2)
    assert (result.chosen["M"], len(result.failed)) == ({"strategy.a": 4}, 2)
    assert result.choices["M"].pruned == [{"strategy.a": 1}]


def test_runs_that_cannot_be_saved_are_not_pruned():
    result = scripted({"prune": True}, {"a": [8, 16, 32]}, unsaved=True)
    assert [len(each.runs) for each in result.choices["M"].candidates] == [1, 1, 1]
    assert any("M: is not pruned, because its runs cannot be saved" in line for line in result.report.warnings)


def test_a_paused_run_never_mixes_two_versions_of_the_code():
    content = study({"metric": "error"}, {"strategy": "scripted", "grid": {"strategy.a": [1, 8, 16]}})
    fedsim.compare(content, HERE, "tuning.prune=true", out="out")
    Path("scripted_method.py").write_text(METHOD.replace("- 4)", "- 10)"))
    del sys.modules["scripted_method"]
    result = fedsim.compare(content, HERE, out="out", allow_changes=True)
    assert set(result.choices["M"].candidates[0].runs[0].metrics.val_error) == {10}


IMAGES = {"problem": "classification", "data": "digits", "model.hidden": 8}
KINDS = {
    "schedule": ({"rounds": 8}, "round", {"schedule": "linear", "strategy": "scaffold_m"}),
    "asynchronous": ({"time_limit": 9}, "time", {"strategy": "fedasync", "compression": "topk"}),
    "private": ({"rounds": 8}, "round", {"privacy": "gaussian", "privacy.epsilon": 8, "privacy.clip": 0.05,
                                         "strategy.weighting": "uniform"}),
    "rare evaluations": ({"updates": 20}, "updates", {"eval_every": 4}),
    "peers": ({"bytes": 20000}, "bytes", {"strategy": "dfedavg", "cohort": 4}),
    "own layers": ({"rounds": 8}, "round", {**IMAGES, "model.batch_norm": True, "problem.buffers": "local",
                                            "problem.client_test": 0.2, "problem.client_validation": 0.2}),
}  # fmt: skip


@pytest.mark.parametrize("kind", KINDS)
def test_the_best_at_a_quarter_go_on_as_if_they_had_not_paused(kind):
    budget, column, method = KINDS[kind]
    content = study({"by": "final"}, method, budget=budget)
    whole = fedsim.compare(content, HERE, out="whole").choices["M"]
    result = fedsim.compare(content, HERE, "tuning.prune=true", out="pruned")
    runs = [each.runs[0] for each in whole.candidates]
    rows = {run: np.argmax(run.column(column) >= sum(budget.values()) / 4) for run in runs}
    sign = -1 if whole.criterion.larger_is_better else 1
    kept = sorted(runs, key=lambda run: sign * run.column(whole.criterion.column)[rows[run]])[:2]
    best = runs.index(min(kept, key=lambda run: sign * run.column(whole.criterion.column)[-1]))
    kept += runs[max(0, best - 1) : best + 2]  # in these studies, no neighbour is better
    expected, found = stored("whole"), stored("pruned")
    assert {name for name in found if found[name] == expected[name]} == {run.path.name for run in kept}
    assert set(runs) - set(kept)
    for run in set(runs) - set(kept):
        assert len(fedsim.load(f"pruned/tuning/{run.path.name}").metrics) == rows[run] + 1
    # What the folder has already changes no decision, and pruned runs can still be completed.
    again = fedsim.compare(content, HERE, "tuning.prune=true", out="whole")
    assert repr(again.choices["M"].rows()) == repr(result.choices["M"].rows())
    fedsim.compare(content, HERE, out="pruned")
    assert stored("pruned") == expected


def test_signals_and_jobs_change_nothing(monkeypatch):
    content = study({"prune": True, "extend": 1}, scenarios={"few": {}, "many": {"clients": 8}})
    expected = fedsim.compare(content, "overwrite=true", out="jobs", jobs=2)
    statuses = {"complete": 6, "pruned": 4}
    assert pd.read_csv("jobs/tuning/index.csv").status.value_counts().to_dict() == statuses
    assert sum("run resumed" in each.read_text() for each in Path("jobs").glob("tuning/*/run.log")) == 4
    run, instants = Assembly.run, []

    def interrupt(sim):
        instants.append(sim.now)
        if len(instants) % 23 == 0:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(Assembly, "run", lambda self, observer, **more: run(self, interrupt, **more))
    stops = 0
    while True:
        try:
            result = fedsim.compare(content, HERE, out="stopped")
            break
        except Interrupted:
            stops += 1
    assert stops > 3
    assert (result.chosen, stored("stopped")) == (expected.chosen, stored("jobs"))
    instants.clear()
    assert fedsim.compare(content, HERE, out="stopped").chosen == expected.chosen
    assert not instants


def test_each_fold_is_pruned_by_itself():
    x = np.random.default_rng(0).normal(size=120)
    pd.DataFrame({"x": x, "y": x > 0}).to_csv("rows.csv", index=False)
    settings = {"data": "table", "data.path": "rows.csv", "data.label": "y", "data.folds": 2, "partition": "iid"}
    tuning = {"prune": True, "extend": 1, "metric": "loss"}
    result = fedsim.compare(study(tuning, settings={**settings, "clients": 2, "cohort": 2}), HERE, out="out")
    assert [(len(each.pruned), len(each.added)) for each in result.choices.values()] == [(2, 1)] * 2
    WRITE(result)
    assert tuning.items() <= yaml.safe_load(Path("out/chosen.yaml").read_text())["tuning"].items()


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("how", ["address", "job", "pool"])
def test_a_cluster_continues_paused_runs(how, monkeypatch):
    import ray

    content = study({"prune": True, "extend": 1})
    address = ray.get_runtime_context().gcs_address
    fedsim.compare(content, HERE, out="local")
    if how == "address":
        fedsim.compare(content, out="remote", address=address, jobs=1)
    elif how == "job":
        monkeypatch.setattr("fedsim.sweeps.launcher.job_address", lambda: address)
        fedsim.compare(content, out="remote", jobs=1)
    else:
        fedsim.compare(content, HERE, "pool=ray", "pool.workers=1", out="remote")
    complete = {name: each for name, each in stored("local").items() if all(each)}
    assert complete.items() <= stored("remote").items()
    assert sorted(fedsim.load("remote/tuning").table.status) == ["complete"] * 3 + ["pruned"] * 2
    assert sum("run resumed at" in each.read_text() for each in Path("remote").glob("tuning/*/run.log")) == 2
