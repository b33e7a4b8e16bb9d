"""A revised study or sweep reuses finished work, and does not hide what has failed or was edited."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from matplotlib.figure import Figure
from support.written_runs import write_run

import fedsim
from fedsim import plots
from fedsim.cli.main import main
from fedsim.report import make_report
from fedsim.runs.grouping.study_record import STUDY_RECORD, StudyRecord
from fedsim.strategies.fedavg import FedAvg
from fedsim.studies import StudyResult
from fedsim.studies.definition.file import read_study
from fedsim.studies.folder.edits import EDITED, first_plan, with_marks

CODE = """from fedsim.strategies.fedbuff import FedBuff
class Fragile(FedBuff):
    def on_reply(self, fed, reply):
        assert fed.version < 2 or fed.rng("luck").uniform(1)[0] >= 0.25
        super().on_reply(fed, reply)
"""
SETTINGS = {"problem": "quadratic", "clients": 4, "cohort": 2}
METHODS = {"A": {"strategy": "fedavg"}, "B": {"strategy": "fedbuff"}}
STUDY = {"settings": SETTINGS, "budget": {"updates": 8}, "seeds": [0], "methods": METHODS}
CLAIM = {"text": "Faster", "method": "A", "against": "B", "by": "time"}
OTHER = CLAIM | {"by": "late"}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("fedsim.report.base.BaseReport.write", lambda *_, **__: None)
    monkeypatch.setattr("fedsim.studies.folder.result.write_figures", lambda *_, **__: None)
    Path("fragile.py").write_text(CODE)
    Path("fragile.yaml").write_text("_target_: fragile.Fragile\n")
    yield
    sys.modules.pop("fragile", None)


def compare(*words: str, out: str = "study", **changes: Any) -> StudyResult:
    return fedsim.compare(STUDY | changes, "hydra/launcher=basic", *words, out=out)


@pytest.mark.parametrize(
    ("short", "long", "more", "continues"),
    [
        ("time_limit=1.3", "time_limit=3", "eval_seconds=0.5", True),
        ("updates=5", "updates=12", "compression=topk", True),
        ("rounds=3", "rounds=6", "eval_every=2", True),
        ("rounds=3", "rounds=6", "privacy=gaussian", True),
        ("rounds=3", "rounds=6", "schedule=cosine", False),
        ("rounds=3", "rounds=6", "privacy=gaussian privacy.epsilon=8", False),
        ("bytes=1001", "bytes=1002", "", False),
    ],
)
def test_a_longer_budget_gives_the_result_of_a_new_run(short: str, long: str, more: str, continues: bool) -> None:
    methods = {"A": METHODS["A"]} if "privacy" in more else METHODS
    words = [*more.split(), "strategy.weighting=uniform"]
    first = compare(short, *words, "checkpoint.keep_final=true", methods=methods)
    longer = fedsim.compare(STUDY | {"methods": methods}, long, *words, out="study", jobs=1)
    for label, (new,) in compare(long, *words, out="new", methods=methods).groups.items():
        (run,), (old,) = longer.groups[label], first.groups[label]
        assert ("run resumed at" in (run.path / "run.log").read_text()) == continues
        assert all(run.manifest[key] == new.manifest[key] for key in ("model_sha256", "events_sha256"))
        pd.testing.assert_frame_equal(run.metrics, new.metrics, check_exact=True)
        assert fedsim.load(old.path).manifest == old.manifest


class Annealed(FedAvg):
    def __init__(self, length=None):
        super().__init__()
        self.length = length

    def aggregate(self, fed, replies):
        return fed.model + (1 - fed.version / (self.length or fed.round_limit)) * fedsim.mean_update(replies, "samples")


def test_an_own_method_continues_unless_it_has_read_its_limit() -> None:
    methods = {"Fixed": {"strategy": Annealed, "strategy.length": 9}, "Reading": {"strategy": Annealed}}
    for rounds, out in ((3, "study"), (6, "new"), (6, "study")):
        words = f"rounds={rounds}", "checkpoint.keep_final=true"
        groups = fedsim.compare(STUDY | {"methods": methods}, *words, out=out, jobs=1).groups
    for label, (run,) in groups.items():
        assert ("run resumed at" in (run.path / "run.log").read_text()) == (label == "Fixed")
        assert run.manifest["model_sha256"] == fedsim.load(f"new/final/{run.path.name}").manifest["model_sha256"]


@pytest.mark.parametrize("launcher", ["fedsim", "basic"])
def test_a_sweep_redoes_only_the_runs_of_edited_code(launcher: str, capsys: Any) -> None:
    words = ["run", "-m", "strategy=fedbuff,fragile", "seed=0,1,2,3", "updates=8", "out=sweep"]
    words += [f"{key}={value}" for key, value in SETTINGS.items()]
    assert main([*words, "-j", "1"]) == 1
    before = fedsim.load("sweep/fedbuff_seed0").manifest
    Path("fragile.py").write_text(CODE.replace("0.25", "0"))
    del sys.modules["fragile"]
    assert main(words) == 2
    assert "--redo" in capsys.readouterr().err
    assert main([*words, "--redo", f"hydra/launcher={launcher}"]) == 0
    assert fedsim.load("sweep").table.status.tolist() == ["complete"] * 8
    assert [run.settings["strategy"] for run in fedsim.load("sweep/.outdated")] == ["fragile"] * 4
    assert fedsim.load("sweep/fedbuff_seed0").manifest == before


def test_a_loaded_study_has_its_failures_its_numbers_and_its_warnings() -> None:
    slow = {"grid": {"local.lr": [1e-5, 1e-4]}}
    result = compare(methods={"Mine": {"strategy": "fragile"}, "Slow": slow}, seeds=[0, 1, 2, 3], target=3)
    runs = fedsim.load("study")
    assert (runs.table.status == "failed").sum() == len(result.failed) > 0
    assert set(runs.filter(status="failed").table.method) == {"Mine"}
    for run, row in zip(runs, runs.table.itertuples(), strict=True):
        if run.finished:
            time, distance = run.metrics.time, run.metrics.distance
            assert row.time_to_target == min(time[distance <= 3], default=math.inf)
            assert row.late_distance == pytest.approx(distance[time > 0.8 * time.max()].mean())
    assert set(runs.curves().method) == {"Mine", "Slow"}
    assert "edge of the grid" in repr(result)
    assert repr(make_report("study")) == repr(make_report(runs)) == repr(result)


def test_an_edited_target_stays_marked() -> None:
    compare(target=6, claims=CLAIM)
    for report in (*(compare(target=12, claims=CLAIM).report for _ in range(2)), make_report("study")):
        assert report.claims[0].claim.changed == ["target"]
        assert "(from 6 to 12)" in report.verdict[-1]


@pytest.mark.parametrize(
    ("edit", "changed"),
    [
        ({}, []),
        ({"title": "New", "methods": METHODS | {"C": None}}, []),
        ({"target": 12}, ["target"]),
        ({"target": 12, "seeds": [1]}, []),
        ({"seeds": [0, 1]}, ["seeds"]),
        ({"claims": [CLAIM | {"by": "bytes"}, OTHER]}, [EDITED]),
        ({"claims": [CLAIM]}, [EDITED]),
    ],
)
def test_edits_after_the_first_result_mark_a_claim(edit: dict[str, Any], changed: list[str], tmp_path: Path) -> None:
    content = STUDY | {"target": 6, "claims": [CLAIM, OTHER]}
    first_plan(read_study(content, {"updates": 2}), tmp_path, False).write(tmp_path)  # a trial with an override
    study = read_study(content | edit, {})
    assert with_marks(study, first_plan(study, tmp_path, False)) == (study, [])
    write_run(tmp_path / "final/run", seed=0)
    assert with_marks(study, first_plan(study, tmp_path, False))[0].claims[0].changed == changed


@pytest.mark.parametrize("text", ["[", '{"warnings": 1}', '{"failed": [["a"]]}', '{"claims": {"a": 1}}'])
def test_a_damaged_record_is_named(text: str) -> None:
    Path(STUDY_RECORD).write_text(text)
    with pytest.raises(fedsim.FedsimError, match=STUDY_RECORD):
        StudyRecord.read(Path())


def test_the_panel_of_a_scenario_follows_the_labels_of_the_study() -> None:
    methods = {"Ours": {"strategy": "fedbuff", "strategy.staleness": "hinge"}, "FedBuff": {"strategy": "fedbuff"}}
    compare(methods=methods, scenarios={"Mild": {"compute.sigma": 0.5}, "Hard": {"compute.sigma": 2}})
    runs, colours = fedsim.load("study"), {"Ours": "red", "FedBuff": "black"}

    def drawn(runs: Any, **options: Any) -> dict[str, str]:
        plots.metric_against_time(runs, ax := Figure().subplots(), **options)
        return {label: line.get_color() for line, label in zip(*ax.get_legend_handles_labels(), strict=True)}

    assert drawn(runs.filter(scenario="Hard"), colors=colours) == colours
    assert drawn(runs, colors=colours)["Ours, Mild"] == "red"
    assert drawn(runs.filter(scenario="Hard"))["FedBuff"] == drawn(runs.filter(method="FedBuff")[:1])["FedBuff"]


def test_tuning_follows_the_ranking_also_in_a_used_folder() -> None:
    methods = METHODS | {"A": {"grid": {"local.lr": [0.01, 0.1]}}}
    result = compare(methods=methods)
    assert result.choices["A"].criterion.by == result.report.measure == "late"
    assert compare(methods=methods, target=3).choices["A"].criterion.by == "speed"
