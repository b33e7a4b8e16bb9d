"""The claims of a study: their statistics, their checks, and their place in a report."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import stats
from support.written_runs import write_run

from fedsim.core.errors import ConfigError
from fedsim.report.claims import claim_results
from fedsim.report.making import report_of_cases
from fedsim.runs import load
from fedsim.runs.grouping.cases import Case, Claim
from fedsim.runs.grouping.paired import Value
from fedsim.runs.grouping.planned import judge
from fedsim.studies.file import read_study

CLAIM = {"text": "Faster", "method": "A", "against": "B", "by": "time"}
STUDY = {"budget": {"rounds": 1}, "target": 0.5, "methods": {"A": None, "B": None}, "claims": CLAIM}


def test_effects_and_intervals_are_those_of_scipy():
    ours, theirs = np.array([10, 13, 21, 8.0]), np.array([31, 38, 66, 27.0])
    ratio = judge(ours, theirs, relative=True, comparisons=2)
    interval = stats.ttest_rel(np.log(theirs), np.log(ours)).confidence_interval(0.975)
    assert ratio.effect[:3] == pytest.approx([stats.gmean(theirs / ours), *np.exp(interval)])
    difference = judge(ours, theirs, relative=False, larger_is_better=True)
    assert difference.effect[1:3] == pytest.approx(stats.ttest_rel(ours, theirs).confidence_interval())
    assert (ratio.outcome, difference.outcome) == ("confirmed", "contradicted")


@pytest.mark.repeats_except(1)
@pytest.mark.parametrize("seeds", [2, 5])
@pytest.mark.parametrize("kind", ["normal", "log-normal", "misses", "rounds"])
def test_equal_methods_are_rarely_confirmed(kind, seeds):
    value = {
        "normal": Value,
        "log-normal": lambda x: Value(np.exp(x)),
        "misses": lambda x: Value(min(np.exp(x), 1.5), np.exp(x) > 1.5),
        "rounds": lambda x: Value(np.ceil(3 * np.exp(x / 4)), step=1),
    }[kind]
    draws = np.random.default_rng(0).normal(size=(1000, 2, seeds))
    outcomes = [judge(map(value, a), map(value, b), relative=kind != "normal").outcome for a, b in draws]
    assert outcomes.count("confirmed") <= 50


@pytest.mark.parametrize("last", [Value(10, missed=True), np.nan])
def test_a_method_with_a_miss_or_a_failed_run_cannot_win(last):
    assert judge([10, 11, 12, last], [50, 52, 61, 49], relative=True).outcome == "undecided"
    assert judge([10, 11, 12, 10], [50, 52, 61, Value(70, missed=True)], relative=True).outcome == "confirmed"


@pytest.mark.parametrize("wrong", [{"against": "C"}, {"against": "A"}, {"scenario": "x"}, {"by": "luck"}, {"metod": 1}])
def test_a_wrong_claim_is_rejected(wrong):
    with pytest.raises(ConfigError, match="claim 1"):
        read_study(STUDY | {"claims": CLAIM | wrong}, {})


@pytest.mark.parametrize(
    ("edit", "changed"),
    [
        ({"methods": {"A": {"local.lr": 1}, "B": {"grid": {"local.lr": [1, 2]}}, "C": None}}, []),
        ({"methods": {"A": {"local.lr": 1}, "B": None}}, ["local.lr"]),
        ({"scenarios": {"X": {"local.lr": 1}}}, []),
        ({"scenarios": {"X": {"local.lr": 1}, "Y": None}}, ["local.lr"]),
    ],
)
def test_only_an_override_that_reaches_its_runs_marks_a_claim(edit, changed):
    assert read_study(STUDY | edit, {"local.lr": 0.3}).claims[0].changed == changed


def test_a_number_in_quotation_marks_is_read_or_explained():
    assert read_study(STUDY | {"target": "0.8"}, {}).targets == [0.8]
    with pytest.raises(ConfigError, match="not the text '2'; give it without quotation marks"):
        read_study(STUDY | {"in_a_row": "2"}, {})


def test_overrides_mark_a_claim_or_leave_it_out():
    assert read_study(STUDY, {"clients": 7}).claims[0].changed == ["clients"]
    study = read_study(STUDY, {"target": None})
    assert (study.claims, len(study.warnings)) == ([], 1)


def test_each_format_begins_with_the_claim_and_the_time_is_given_once(tmp_path):
    def run(seed, time):
        table = {"accuracy": [0.1, 0.1, 0.9, 0.9], "time": [0.0, time - 0.1, time, 100.0]}
        return load(write_run(tmp_path / str(time), seed=seed, table=table))

    groups = {"A": [*map(run, range(3), (10.0, 12.0, 16.0))], "B": [*map(run, range(3), (40.0, 50.0, 60.0))]}
    case = Case(targets=[0.5], groups=groups, claims=[Claim("Faster", "A", ["B"], "time")])
    report = report_of_cases([case], warn=lambda _: None)
    latex = report.text("latex").partition(r"\caption{")[2]
    for text in (repr(report), report.verdict[0], report.text("rich"), report.text("markdown"), latex):
        assert text.startswith("Claim confirmed: Faster.")
    assert report._markdown().count("| time to ") + report._markdown().count("  time to ") == 1
    assert not report.figure().get_suptitle()


def report_of_times(folder, claim, **times):
    def run(seed, time):
        table = {"accuracy": [0.1, 0.1, 0.9, 0.9], "time": [0.0, time - 0.1, time, 100.0]}
        return load(write_run(folder / str(time), seed=seed, table=table))

    groups = {label: [*map(run, range(3), each)] for label, each in times.items()}
    return report_of_cases([Case(targets=[0.5], groups=groups, claims=[claim])], warn=lambda _: None)


def test_a_method_that_is_behind_has_no_lead(tmp_path):
    report = report_of_times(tmp_path, Claim("Faster", "B", ["A"], "time"), A=(10, 12, 16), B=(40, 50, 60))
    low, high = np.exp(stats.ttest_rel(np.log([40, 50, 60]), np.log([10, 12, 16])).confidence_interval())
    assert report.verdict[1].startswith("Against A: contradicted. B needs 3.97 times as long as A")
    assert f"interval {low:.2f} to {high:.2f}" in report.verdict[1]
    assert "lead" not in report.text("latex").lower()


@pytest.mark.parametrize(
    ("by", "rival", "reason"),
    [
        ("final", (40, 50, 60), "finds a significant difference, because it compares the time to target."),
        ("time", (15, 22, 36), "does not separate the two, because it corrects for all pairs of methods."),
    ],
)
def test_a_claim_says_why_the_ranking_differs(by, rival, reason, tmp_path):
    report = report_of_times(tmp_path, Claim("Better", "A", ["B"], by), A=(10, 12, 16), B=rival, C=(90, 9, 30))
    assert report.verdict[1].endswith(reason)


def test_a_report_from_python_draws_the_figure_that_its_study_states(tmp_path):
    groups = {name: [load(write_run(tmp_path / name))] for name in "AB"}
    stated = {"x": ["round"], "xlim": [0, 7], "ylim": [0.2, 0.6]}
    report = report_of_cases([Case(groups=groups, figure=stated)], warn=lambda _: None)
    (ax,) = report.figure().axes
    assert (ax.get_xlabel(), ax.get_xlim(), ax.get_ylim()) == ("round", (0, 7), (0.2, 0.6))
    (ax,) = report.figure(["time"]).axes
    assert ax.get_xlim() != (0, 7)
    assert ax.get_ylim() == (0.2, 0.6)


@pytest.mark.repeats
def test_claims_share_their_level_and_need_all_their_comparisons(tmp_path):
    def run(label, seed, value):
        return load(
            write_run(tmp_path / f"{label}{seed}", seed=seed, table={"accuracy": [value] * 2, "time": [0.0, 1.0]})
        )

    finals = {"A": [0.8, 0.81, 0.83], "far": [0.5, 0.52, 0.51], "near": [0.76, 0.75, 0.75], "above": [0.95, 0.97, 0.98]}
    groups = {label: [run(label, *each) for each in enumerate(values)] for label, values in finals.items()}

    def results(*rivals):
        return claim_results([Case(groups=groups, claims=[Claim("Better", "A", each, "final") for each in rivals])])

    near = stats.ttest_rel(finals["A"], finals["near"])
    assert 0.05 / 3 < near.pvalue < 0.05
    assert results(["near"])[0].outcome == "confirmed"
    found = results(["far"], ["far", "near"], ["far", "above"])
    assert [each.outcome for each in found] == ["confirmed", "undecided", "contradicted"]
    assert found[1].comparisons[1].judgement.effect[1:3] == pytest.approx(near.confidence_interval(1 - 0.05 / 3))
