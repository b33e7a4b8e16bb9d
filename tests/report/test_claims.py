"""The claims of a study: their statistics, their checks, and their place in a report."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from scipy import stats
from support.written_runs import made_up_run, write_run

from fedsim.core.errors import ConfigError
from fedsim.report.computed.claims import ClaimResult, claim_results
from fedsim.report.computed.comparison import compare
from fedsim.report.computed.measures import rankings
from fedsim.report.making import report_of_cases
from fedsim.report.wording.claim_texts import with_disagreements
from fedsim.runs import load
from fedsim.runs.grouping.cases import Case, Claim
from fedsim.runs.grouping.paired import Value
from fedsim.runs.grouping.planned import judge
from fedsim.runs.grouping.ranking import Ranking
from fedsim.studies.definition.file import read_study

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


def finals(*values, metric="accuracy", **more):
    return [made_up_run(seed=seed, **{metric: [each] * 2}, **more) for seed, each in enumerate(values)]


def planned(ours, theirs, by="final", **case):
    (result,) = claim_results([Case(groups={"A": ours, "B": theirs}, claims=[Claim("", "A", ["B"], by)], **case)])
    return result.comparisons[0]


@pytest.mark.parametrize(
    ("metric", "better", "outcome", "back"),
    [("auc", None, "confirmed", np.array), ("auc", "smaller", "contradicted", np.negative),
     ("distance", None, "contradicted", lambda ends: np.exp(np.negative(ends)))],
)  # fmt: skip
def test_a_claim_on_a_metric_follows_its_direction_and_scale(metric, better, outcome, back):
    ours, theirs = [0.8, 0.82, 0.85], [0.5, 0.51, 0.52]
    found = planned(finals(*ours, metric=metric), finals(*theirs, metric=metric), metric=metric, better=better)
    scale = np.log if metric == "distance" else np.array
    ends = sorted(back(stats.ttest_rel(scale(ours), scale(theirs)).confidence_interval()))
    assert (found.judgement.outcome, found.judgement.effect[1:3]) == (outcome, pytest.approx(ends))
    assert (found.case, found.against, found.by, found.flaws, found.is_share) == ("", "B", "final", {}, metric == "auc")


def test_the_interval_of_a_claim_ends_at_the_range_of_its_metric_unless_it_is_open():
    assert planned(finals(0.9, 0.7), finals(0.5, 0.6)).judgement.effect[1:3] == (-1, 1)
    assert planned(finals(0.9, 0.7, 0.8), finals(0.5, 0.6)).judgement.effect[1:3] == (-1, np.inf)


def test_a_claim_takes_its_own_measure_and_the_first_target_of_the_study():
    curve = {"accuracy": [0.1, 0.6, 0.2, 0.6, 0.6, 0.9, 0.7], "time": [0.0, 1, 2, 3, 8, 9, 10]}
    ours, theirs = [made_up_run(**curve)], [made_up_run(accuracy=[0.1] * 5 + [0.6] * 2)]
    leads = {
        by: planned(ours, theirs, by, targets=[0.5, 0.8], in_a_row=2).judgement.effect.value
        for by in ("time", "rounds", "updates", "late", "final")
    }
    assert leads == pytest.approx({"time": 50 / 3, "rounds": 5 / 3, "updates": 5 / 3, "late": 0.2, "final": 0.1})
    without = planned(ours, theirs, "time")  # the level that a report would choose does not count
    assert (without.target.level, without.judgement.seeds, without.is_share) == (None, 0, False)


@pytest.mark.parametrize(
    ("last", "flaw"),
    [
        ({"finished": False}, "lacks the result of 1 of its runs"),
        ({"accuracy": [0.9, np.inf]}, "lacks the result of 1 of its runs"),
        ({"loss": [1.0, 1e9]}, "has diverged"),
    ],
)
def test_a_method_with_a_lost_or_diverged_run_cannot_win_but_can_lose(last, flaw):
    ours = [*finals(0.8, 0.82, 0.85), made_up_run(**{"seed": 3, "accuracy": [0.9, 0.9]} | last)]
    low, high = finals(0.1, 0.11, 0.12, 0.13), finals(2.0, 2.01, 2.02, 2.03)
    assert planned(ours, low).flaws == {"A": flaw}
    outcomes = [planned(*each).judgement.outcome for each in ((ours, low), (low, ours), (high, ours))]
    assert outcomes == ["undecided", "undecided", "confirmed"]


def test_a_seed_counts_only_with_all_of_its_folds():
    def folds(*values):
        return [
            made_up_run(seed=at // 2, summary={"fold": at % 2, "folds": 2}, accuracy=[each])
            for at, each in enumerate(values)
        ]

    found = planned(folds(0.7, 0.9, 0.6, 0.8, 0.1), folds(0.5, 0.5, 0.5, 0.5, 0.5, 0.5))
    assert (found.judgement.seeds, found.judgement.effect.value) == (2, pytest.approx(0.25))
    assert found.flaws == {"A": "lacks the result of 1 of its runs"}


def test_each_case_counts_as_a_comparison_even_if_it_has_no_runs():
    claims = [Claim("", "A", ["B"], by, cases=["here", "lost"]) for by in ("final", "late")]
    claims.append(Claim("", "B", ["A"], "final", cases=["here"]))  # the same pair again
    cases = [Case("here", groups={"A": finals(0.5, 0.6)}, claims=claims), Case("other", groups={"A": finals(0.5)})]
    here, lost = claim_results(cases)[0].comparisons
    assert (here.case, lost.case, here.judgement.confidence) == ("here", "lost", 1 - 0.05 / 4)
    assert here.flaws == {"B": "lacks the result of all of its runs"}
    assert (lost.target, list(lost.flaws), lost.judgement.outcome) == (None, ["A", "B"], "undecided")


@pytest.mark.parametrize(
    ("rival", "measure", "changes", "why"),
    [
        ((0.1, 0.11, 0.12), "final", {}, "Holm's correction"),
        ((0.9, 0.92, 0.94), "final", {}, "Holm's correction"),
        ((0.1, 0.11, 0.12), "final", {"flaws": {"A": "has diverged"}}, "it does not rule out a win"),
        ((0.1, 0.11, 0.12), "", {}, "it compares the late auc with other options"),
        ((0.1, 0.9, 0.5), "final", {}, None),
        ((0.1, 0.11, 0.12), "final", {"case": "unranked"}, None),
    ],
)
def test_a_significant_ranking_beside_an_undecided_claim_is_explained(rival, measure, changes, why):
    undecided = planned(finals(0.5, 0.6), finals(0.6, 0.5))._replace(remarks=["Earlier"], **changes)
    samples = {k: dict(enumerate(map(Value, each))) for k, each in (("A", (0.5, 0.5, 0.5)), ("B", rival))}
    result = ClaimResult(Claim("", "A", ["B"], "final"), [undecided])
    (found,) = with_disagreements(
        result, {"": (measure, Ranking(samples, "late auc", larger_is_better=True))}
    ).comparisons
    assert len(found.remarks) == 1 + bool(why)
    assert not why or found.remarks[1].startswith(f"The general ranking finds a significant difference, because {why}")


def test_training_alone_is_judged_on_each_sites_own_rows():
    def at_sites(seed, pooled, own, reference=None):
        config = {"partition": {"_target_": "fedsim.data.Natural"}, "problem": {"client_test": 0}}
        about = {"config": config, "manifest": {"reference": reference}}
        run = made_up_run(seed=seed, accuracy=[pooled], summary={"metrics": {"loss": 1, "accuracy": pooled}}, **about)
        return replace(run, in_memory={**run.in_memory, "sites": pa.table({"client": [0, 1], "accuracy": own})})

    together = [at_sites(0, 0.9, [0.5, 0.7]), at_sites(1, 0.9, [0.6, 0.8])]
    alone = [at_sites(0, 0.1, [0.7, 0.9], "separate"), at_sites(1, 0.1, [0.8, 0.8], "separate")]
    found = planned(together, alone, metric="accuracy")
    assert (found.by, found.judgement.effect.value) == ("own_rows", pytest.approx(0.65 - 0.8))
    assert planned(together, alone, "time", metric="accuracy").by == "time"
    ranked = rankings(compare({"A": together, "B": alone}, [found.target], {}))
    own = ranked["own_rows"]
    assert {label: each.value for label, each in own.estimates.items()} == pytest.approx({"A": 0.65, "B": 0.8})
    assert replace(own, samples={}) == Ranking({}, "accuracy on own rows", "", False, True, ["B"], "accuracy")
    assert list(ranked["late"].samples) == ["A"]
    assert list(rankings(compare({"B": alone}, [found.target], {}))["late"].samples) == ["B"]


def test_a_claim_is_confirmed_at_the_level_of_the_claims_and_otherwise_judged_at_that_of_the_comparisons():
    ours, near, far = [0.8, 0.81, 0.83], [0.76, 0.75, 0.75], [0.5, 0.52, 0.51]
    groups = {"A": finals(*ours), "near": finals(*near), "far": finals(*far), "level": finals(0.85, 0.7, 0.8)}
    test = stats.ttest_rel(ours, near)
    assert 0.05 / 2 < test.pvalue < 0.05

    def report(method, *rivals):
        return report_of_cases(
            [Case(groups=groups, claims=[Claim("Better", method, each, "final") for each in rivals])]
        )

    for found, outcomes, level in (
        (report("A", ["far", "near"]), ["confirmed", "confirmed"], 0.95),
        (report("A", ["level", "near"]), ["undecided", "undecided"], 0.975),
        (report("A", ["far", "near"], ["far"]), ["confirmed", "undecided"], 0.975),
    ):
        judgements = [each.judgement for each in found.claims[0].comparisons]
        assert [each.outcome for each in judgements] == outcomes
        low, high = test.confidence_interval(level)
        assert judgements[1].effect[1:3] == pytest.approx([low, high])
        assert re.search(rf"Against near: .*\({100 * level:g} % confidence interval", found._markdown())
    assert report("near", ["A"]).claims[0].outcome == "contradicted"
    assert report("near", ["A", "far"]).claims[0].outcome == "undecided"
