"""The late metric follows the budget of a run, over a share that the user can set."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support.releases import unpacked
from support.written_runs import made_up_run, write_run

import fedsim
from fedsim.cli.main import main
from fedsim.report import make_report
from fedsim.report.computed.choice import Criterion
from fedsim.report.computed.late import late_mean
from fedsim.report.making import report_of_cases
from fedsim.runs.grouping.cases import Case, Claim
from fedsim.runs.storage.pause import Pause

ROUNDS = np.arange(11)
# The last fifth has rounds 9 and 10, and by the other counts rounds 10, 8 to 10, 7 to 10 and 6 to 10.
PROGRESS = {
    "time": [*range(10), 100.0],
    "updates": [*range(8), 98, 99, 100],
    "up_bytes": [*range(7), 97, 98, 99, 100],
    "down_bytes": [0] * 11,
    "joules": [*range(6), 96.0, 97, 98, 99, 100],
}
STUDY = {
    "settings": {"problem": "quadratic", "problem.dimension": 4, "clients": 6, "cohort": 3},
    "budget": {"rounds": 10},
    "seeds": [0, 1],
    "methods": {"A": {"grid": {"local.lr": [0.01, 0.03]}}, "B": {"strategy": "fedbuff", "local.lr": 0.01}},
    "claims": [{"text": "A wins", "method": "A", "against": ["B"], "by": "late"}],
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(stopped="rounds", seed=0, **limits):
    accuracy = (ROUNDS + seed) / 100
    return made_up_run(seed=seed, config=limits, summary={"stopped": stopped}, accuracy=accuracy, **PROGRESS)


def after_round(run, first, column="distance"):
    """The mean of a column at the ends of the rounds after the given one."""
    return run.metrics.groupby("round")[column].first().loc[first + 1 :].mean()


@pytest.mark.parametrize(
    ("limit", "first", "words"),
    [
        ("time_limit", 10, "simulated time"),
        ("rounds", 9, "the rounds"),
        ("updates", 8, "the updates"),
        ("bytes", 7, "the traffic"),
        ("joules", 6, "the energy"),
    ],
)
def test_the_limit_that_has_ended_a_run_selects_the_evaluations(limit, first, words):
    ended = run(limit, **{"rounds": 1000, "time_limit": 1e6, limit: 10 if limit == "rounds" else 100})
    report = make_report({"A": [ended]})
    assert report.rankings["late"].estimates["A"].value == pytest.approx(ROUNDS[first:].mean() / 100)
    assert f"over the last fifth of {words}" in report.table().text("markdown")


@pytest.mark.parametrize(
    ("stopped", "limits", "first"),
    [
        ("target", {"rounds": 20, "time_limit": 1000}, 9),
        ("target", {"rounds": 200, "time_limit": 1000}, 10),
        ("patience", {}, 10),
        ("app", {"time_limit": 1000}, 9),
        (["damaged"], {"rounds": "many", "updates": 200}, 8),
    ],
)
def test_a_run_that_ends_early_follows_the_limit_of_which_it_has_used_most(stopped, limits, first):
    assert late_mean(run(stopped, **limits), "accuracy") == pytest.approx(ROUNDS[first:].mean() / 100)


def test_a_caption_does_not_name_one_budget_for_runs_with_several():
    report = make_report({"A": [run()], "B": [run("time_limit")]})
    assert "over the last fifth of each run's budget" in report.table().text("markdown")


@pytest.mark.parametrize("spacing", [{}, {"eval_seconds": 0.01}])
def test_the_speed_of_devices_does_not_change_the_late_metric_of_equal_models(spacing):
    settings = {"problem": "quadratic", "clients": 6, "cohort": 2, "rounds": 20, "local.steps": 2, **spacing}
    runs = fedsim.sweep({"compute": ["lognormal", "constant"]}, out="runs", jobs=1, **settings)
    assert runs[0].summary["time"] != runs[1].summary["time"]
    assert list(runs.table["late_distance"]) == pytest.approx([after_round(runs[1], 16)] * 2, rel=1e-12)


def test_a_paused_run_is_scored_by_the_rounds_that_it_has_made():
    table = {"accuracy": ROUNDS / 100, "round": ROUNDS, "time": [0.0, 1, 2, 3, 99, 100, 101, 102, 103, 104, 105]}
    paused = Pause(0.5).cut(fedsim.load(write_run(Path("run"), table=table, rounds=10)))
    assert Criterion("accuracy", True, "late").score(paused) == 0.05


@pytest.mark.parametrize(
    ("share", "first", "words"),
    [(0.3, 8, "3 rounds"), ("7/10", 4, "7 rounds"), (1, 1, "10 rounds"), ("0.25", 8, "25 % of the rounds")],
)
def test_a_report_takes_another_share(share, first, words):
    report = make_report({"A": [run(seed=0), run(seed=1)], "B": [run(seed=0), run(seed=1)]}, late_share=share)
    assert report.table().frame["mean"].loc["A"].item() == pytest.approx(ROUNDS[first:].mean() + 0.5)
    assert f"over the last {words}" in report.table().text("markdown")
    assert "fifth" not in "".join(map(report.text, ("markdown", "latex"))) + " ".join(report.verdict)


def test_a_fraction_gives_exactly_the_last_50_of_300_rounds():
    long = made_up_run(summary={"stopped": "rounds"}, loss=np.arange(301.0))
    assert make_report({"A": [long]}, late_share="50/300").rankings["late"].estimates["A"].value == 275.5


@pytest.mark.parametrize("share", ["0", "50", "-0.1", "nan", "1/0", "half", "true"])
def test_a_wrong_share_is_rejected_in_one_line(share, capsys):
    write_run(Path("runs/a"))
    Path("study.yaml").write_text(json.dumps(STUDY))
    assert main(["report", "runs", f"--late-share={share}"]) == 2
    assert main(["compare", "study.yaml", f"late_share={share}"]) == 2
    assert capsys.readouterr().err.count("must be above 0 and at most 1") == 2


def test_the_best_setting_is_chosen_over_the_given_share(capsys):
    for lr, curve in ((0.1, [0.1] + [0.6] * 10), (0.2, [0.1] * 9 + [0.7] * 2)):
        table = {"accuracy": curve, "val_accuracy": curve, "round": ROUNDS, "time": ROUNDS * 1.0}
        write_run(Path(f"runs/{lr}"), table=table, local={"lr": lr}, rounds=10)
    for flags, chosen in (([], "0.2"), (["--late-share", "0.5"], "0.1")):
        assert main(["report", "runs", "--best", "local.lr", "--by", "late", "--format", "csv", *flags]) == 0
        assert list(pd.read_csv("runs/report.csv")["group"].str[-3:].unique()) == [chosen]
    assert main(["plot", "time", "runs", "--late-share", "0.5"]) == 2
    assert "late_share=0.5: has no effect on the figure time" in capsys.readouterr().err


def test_the_share_of_a_study_holds_for_its_tuning_claims_and_stored_tables():
    result = fedsim.compare(STUDY | {"late_share": "5/10"}, out="study", jobs=1)
    for candidate, (_, score, _) in zip(result.choices["A"].candidates, result.choices["A"].rows(), strict=True):
        assert score == pytest.approx(after_round(candidate.runs[0], 5))
    runs = fedsim.load("study")
    assert list(runs.table["late_distance"]) == pytest.approx([after_round(each, 5) for each in runs])
    assert result.report.rankings["late"].samples == make_report("study").rankings["late"].samples
    assert "in mean distance over the last 5 rounds" in " ".join(Path("study/report.md").read_text().split())
    assert "late_share: 0.5" in Path("study/chosen.yaml").read_text()

    other = make_report("study", late_share=0.2)
    assert other.rankings["late"].samples != result.report.rankings["late"].samples
    assert other.claims[0].comparisons[0].judgement == result.claims[0].comparisons[0].judgement
    assert "write 'late_share: 0.2' in the study" in other.remarks[-1]
    assert fedsim.compare(STUDY, out="study", jobs=1).claims[0].claim.changed == ["late_share"]


def test_a_claim_names_the_budget_of_its_runs():
    groups = {label: [run("updates", seed) for seed in range(2)] for label in "AB"}
    report = report_of_cases([Case(groups=groups, claims=[Claim("A wins", "A", ["B"], "late")], late_share=0.1)])
    assert "in mean accuracy over the last 10 % of the updates" in " ".join(report.text("markdown").split())


def test_a_study_that_was_tuned_over_time_says_so_until_it_is_repeated():
    shutil.copytree(unpacked("0.14.0") / "study/complete", "study")
    note = "over the last fifth of each run's time, but methods are ranked by that over the last fifth of the rounds"
    assert note in " ".join(make_report("study").remarks)
    fedsim.compare(unpacked("0.14.0") / "study.yaml", out="study", jobs=1, allow_changes=True)
    assert "were tuned" not in " ".join(make_report("study").remarks)


def test_a_stored_study_with_a_wrong_share_is_rejected():
    shutil.copytree(unpacked("0.14.0") / "study/complete", "study")
    (path,) = Path("study").glob("*cases.json")
    path.write_text(path.read_text().replace('"in_a_row"', '"late_share": "all", "in_a_row"'))
    with pytest.raises(fedsim.ConfigError, match="is not a list of cases"):
        make_report("study")
