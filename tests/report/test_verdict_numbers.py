"""Whom the verdicts on methods and on a varied setting name, and with which numbers, given one number per seed."""

from __future__ import annotations

import csv
import io
import math
import re
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats
from statsmodels.stats.power import TTestPower
from support.written_runs import made_up_run

from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.outcome import Outcome
from fedsim.report.computed.targets import Target
from fedsim.report.computed.varied import ablations
from fedsim.report.wording.ablation import ablation_tables, ablation_verdict
from fedsim.report.wording.paper import as_text_table
from fedsim.report.wording.verdict import mishaps, reservations, verdict
from fedsim.report.writing.pair_files import ablation_csv
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.paired import Estimate, Value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import difference_texts, interval_decimals

HALF = Target("accuracy", "accuracy", 0.5, False, "larger")
MISS = math.inf
A, TWICE, TENFOLD = np.array([10.0, 20, 40]), np.array([19.0, 40, 84.21]), np.array([99.0, 200, 404.04])
NOISE = np.array([-1.0, 0, 1])
GOOD, POOR = np.array([0.8, 0.81, 0.82]), np.array([0.59, 0.61, 0.63])


def samples(numbers):
    return {
        label: {str(seed): Value(min(each, 500), each == MISS) for seed, each in enumerate(own) if each is not None}
        for label, own in numbers.items()
    }


def by_time(**numbers):
    return Ranking(samples(numbers), "time to target", "s", relative=True)


def by_accuracy(**numbers):
    return Ranking(samples(numbers), "late accuracy", larger_is_better=True, metric="accuracy")


def comparison_of(labels, target=HALF, baselines=(), groups=(), diverged=()):
    runs = {label: [made_up_run(accuracy=[0.5])] for label in labels} | dict(groups)
    return Comparison(runs, [target], [], dict(baselines), [], {}, {}, {label: {"0": "exploded"} for label in diverged})


def sentences(ranking, measure="time", percent=False, others=(), **about):
    found = verdict(comparison_of(ranking.samples, **about), {measure: ranking, **dict(others)}, measure, percent)
    return list(filter(None, found))


def ratio_interval(ours, theirs):
    low, high = np.exp(stats.ttest_rel(np.log(ours), np.log(theirs)).confidence_interval())
    return f"{low:.2f} to {high:.2f}"


def test_a_clear_winner_is_compared_with_the_runner_up_and_with_the_baseline():
    p = stats.ttest_rel(np.log(A), np.log(TWICE)).pvalue
    low, high = np.exp(stats.ttest_rel(np.log(TENFOLD), np.log(A)).confidence_interval())
    assert sentences(by_time(C=TENFOLD, A=A, B=TWICE), baselines={"A": "C"}) == [
        "A is significantly the best of 3 methods in time to accuracy >= 0.5: 20.0 s (3 seeds).",
        f"It beats each of the others, with p = {p:.3f} against its closest rival, B.",
        f"The runner-up, B, needs 2.00 times as long (95 % confidence interval {ratio_interval(TWICE, A)}).",
        "The baseline C needs 10.0 times as long "
        f"(95 % confidence interval {low:.2f} to {high:.1f}), which is significant.",
    ]
    (margin,) = sentences(by_time(C=TENFOLD, A=A, B=TWICE), baselines={"A": "B"})[2:]
    assert re.fullmatch(r"The runner-up, the baseline B, needs 2.00 times as long \(95.*which is significant.", margin)
    assert sentences(by_time(A=A, B=TWICE), percent=True)[:2] == [
        "A is significantly the better of 2 methods in time to 50 % accuracy: 20.0 s (3 seeds).",
        f"It beats B with p = {p:.3f}.",
    ]


def test_a_metric_has_a_difference_or_points_and_a_distance_a_factor():
    ranking, automatic = by_accuracy(C=POOR - 0.2, B=POOR, A=GOOD), replace(HALF, is_automatic=True)
    low, high = stats.ttest_rel(GOOD, POOR).confidence_interval()
    about = {"target": automatic, "others": {"time": by_time(A=A)}, "baselines": {"A": "C"}}
    first, _, margin, baseline = sentences(ranking, "late", **about)
    assert baseline.startswith(f"The baseline C is {np.mean(GOOD - POOR) + 0.2:.3f} behind (95 % confidence")
    assert first.endswith("in mean accuracy over the last fifth of the run: 0.810 (3 seeds).")
    assert margin == f"The runner-up, B, is 0.200 behind (95 % confidence interval {low:.3f} to {high:.3f})."
    first, _, margin, _ = sentences(ranking, "late", True, **about)
    assert "81.0 % (3 seeds)" in first
    assert f"is 20.0 points behind (95 % confidence interval {100 * low:.1f} to {100 * high:.1f})" in margin
    by_distance = Ranking(samples({"A": A, "B": TWICE, "C": TENFOLD}), "late distance", relative=True)
    assert sentences(by_distance, "late", **about)[2:3] == [
        f"The runner-up, B, is behind by a factor of 2.00 (95 % confidence interval {ratio_interval(TWICE, A)})."
    ]


@pytest.mark.parametrize(
    ("numbers", "in_points", "texts"),
    [
        ((0.0042, -1.5, 1.5084), True, "+0.0 -1.5 +1.5"),
        ((7.312, 7.001, 7.623), True, "+7.31 +7.00 +7.62"),
        ((2.5, 0.02, 4.98), True, "+2.50 +0.02 +4.98"),
        ((0.03, math.nan, math.nan), True, "+0.03"),
        ((1234.5, 234.5, 2234.5), False, "+1235 +235 +2235"),
        ((0.25, 0.112, math.inf), False, "+0.25 +0.11"),
        ((2e-9, 1e-9, 3e-9), False, "+2e-09 +1e-09 +3e-09"),
    ],
)
def test_a_difference_has_the_precision_of_its_interval(numbers, in_points, texts):
    assert " ".join(difference_texts(*numbers, in_points)).startswith(texts)


@pytest.mark.parametrize(
    ("halves", "scale", "decimals"),
    [([0.5], 1, 2), ([0.004, 30, 0.05], 1, 3), ([0.004, 30, 0.05], 100, 1), ([300], 1, 0), ([1e-7], 1, 6),
     ([0, 1e-14, math.nan, math.inf, 2], 1, 1), ([0, math.nan], 1, 4), ([], 1, 4)],
)  # fmt: skip
def test_decimals_show_two_digits_of_the_median_interval(halves, scale, decimals):
    assert interval_decimals([Estimate(1, 1 - each, 1 + each) for each in halves], 4, scale) == decimals


@pytest.mark.parametrize(
    ("label", "shown"), [("Test accuracy", "test accuracy"), ("Matthews score", "Matthews score"), ("mAcc", "mAcc")]
)
def test_a_label_loses_only_the_capital_of_a_plain_word(label, shown):
    target = replace(HALF, labels={"accuracy": label})
    assert f"in mean {shown} over" in sentences(by_accuracy(A=GOOD, B=POOR), "late", target=target)[0]


@pytest.mark.parametrize(
    ("level", "times", "start"),
    [(0.5, [MISS], "No method reaches accuracy >= 0.5. A"), (0.5, [0], "The initial model already reaches accuracy"),
     (None, [MISS], "A is"), (0.5, None, "A is")],
)  # fmt: skip
def test_a_verdict_by_the_metric_says_why_the_target_does_not_decide(level, times, start):
    others = {"time": Ranking(samples({"A": times}))} if times else {}
    first, *_ = sentences(by_accuracy(A=GOOD, B=POOR), "late", target=replace(HALF, level=level), others=others)
    assert first.startswith(start)


def test_traffic_is_given_in_megabytes():
    values = {"A": {"0": Value(2e6)}, "B": {"0": Value(5e6)}}
    first, margin, _ = sentences(Ranking(values, "traffic to target", "bytes"), "bytes")
    assert first.endswith("in traffic to accuracy >= 0.5 (2.00 MB, 1 seed), but no difference could be tested.")
    assert margin == "The runner-up, B, is 3.00 MB behind."


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ({"A": A}, ["A is the only method to rank, with 20.0 s as its time"]),
        ({"A": [5], "B": [5], "C": [6]}, ["A and B are identical in time", "C, needs 1.20 times", "at least 5 seeds"]),
        ({"A": [5, 5], "B": [10, 10]}, ["could be tested", "B, needs 2.00 times as long.", "at least 5 seeds"]),
        (
            {"A": A, "B": A},
            ["A and B are identical in time"],
        ),
        (
            {"A": A, "B": A, "C": [9, 25, 50], "D": TENFOLD},
            ["their lead over C is not significant.", "The next method, C,"],
        ),
        ({"A": A, "B": [9, 20, 50]}, ["its lead over B is not significant.", "(95 % confidence", "at least 5 seeds"]),
        ({"A": A, "B": [None, None, None, 200, 201]}, ["(2 to 3 seeds)", "p = ", "; the seeds are not paired)"]),
        (
            {"A": A, "B": TWICE, "C": [300]},
            ["No winner is established", "B, needs 2.00", "The lead over C could not be tested.", "at least 5 seeds"],
        ),
        (
            {"A": [10, 20, MISS], "B": [MISS] * 3},
            [
                "(more than 46.4 s, 3 seeds)",
                "B, never reaches the target, which A reaches with 2 of 3 seeds; the gap is not significant.",
                "at least 5 seeds",
            ],
        ),
        ({"A": [10, MISS], "B": [20, MISS]}, ["could be tested", "B, needs 2.00 times as long.", "Too many runs miss"]),
        (
            {"A": [10, 20, 30, MISS, MISS], "B": [12, 19, 40, MISS, MISS]},
            ["its lead over B is not significant", "B, needs", "Too many runs miss"],
        ),
        (
            {"A": [1, MISS, MISS], "B": [None, MISS, MISS, 400]},
            ["A is ahead", "B, reaches the target with 1 of 3 seeds, and A with 1 of 3 seeds", "Too many"],
        ),
        (
            {"A": A, "B": [125, 250, MISS]},
            ["A is significantly", "p < 0.001", "B, needs more than 12.5 times as long (a run that misses the target"],
        ),
    ],
)
def test_ties_misses_and_few_seeds_are_put_as_they_are(numbers, expected):
    found = sentences(by_time(**numbers))
    for sentence, part in zip(found, expected, strict=True):
        assert part in sentence


def test_only_a_lead_that_the_correction_has_undone_is_said_to_be_so():
    near, far = A * np.exp(0.3 + NOISE / 10), A * np.exp(0.6 + NOISE)
    assert 0.05 / 3 < stats.ttest_rel(np.log(near), np.log(A)).pvalue < 0.05
    assert "not significant after the correction for multiple" in sentences(by_time(A=A, B=near, C=far))[1]
    assert "correct" not in sentences(by_time(A=A, C=far))[1]


def test_the_same_gap_with_all_seeds_has_the_interval_of_two_roundings():
    values = {label: dict.fromkeys("012", Value(time, step=4)) for label, time in (("A", 8), ("B", 12))}
    error = stats.uniform.std() * np.hypot(4 / 8, 4 / 12) / np.sqrt(3)
    low, high = np.exp(stats.t.interval(0.95, 2, np.log(1.5), error))
    assert sentences(Ranking(values, "time to target", relative=True))[1] == (
        f"The runner-up, B, needs 1.50 times as long (95 % confidence interval {low:.2f} to {high:.2f})."
    )


@pytest.mark.parametrize(("seeds", "effect"), [(4, 0.6), (5, 0.6), (5, 0.05), (8, 0.2)])
def test_seeds_are_estimated_from_five_on_and_never_in_hundreds(seeds, effect):
    times, noise = np.arange(10.0, 10 + seeds), stats.zscore(np.arange(seeds), ddof=1)
    outlook = sentences(by_time(A=times, B=times * np.exp((effect + noise) / 10)))[-1]
    needed = TTestPower().solve_power(effect, alpha=0.05, power=0.8)
    if seeds < 5:
        assert outlook == "Run a new study with at least 5 seeds."
    elif needed > 100:
        assert outlook == "Judging by these runs, even 100 seeds would not separate A and B in time to the target."
    else:
        advised = 5 * math.ceil(needed / 5)
        assert outlook == f"Run a new study with about {advised} seeds to separate A and B in time to the target."


def test_seeds_are_advised_for_the_runner_up_and_not_for_a_negligible_gap():
    times, noise = np.arange(10.0, 15), stats.zscore(np.arange(5), ddof=1)
    ranking = by_time(A=times, B=times * np.exp((0.8 + noise) / 10), C=times * np.exp(0.3 + noise))
    assert sentences(ranking)[-1].endswith("A and B in time to the target; a win over all methods may need more.")
    ends = times / 20
    small, large = (sentences(by_accuracy(A=ends, B=ends - (0.8 + noise) * gap), "late")[-1] for gap in (4e-4, 4e-3))
    assert small == "The gap in mean accuracy between A and B is too small to be worth more seeds."
    assert large.startswith("Run a new study with about")


def test_methods_that_have_gone_wrong_are_named_but_references_are_not():
    groups = {"Open": [made_up_run(accuracy=[0.5], finished=each) for each in (False, False)]}
    groups["Pooled"] = [made_up_run(accuracy=[0.5], finished=False, manifest={"reference": "pooled"})]
    comparison = comparison_of("AB", groups=groups, diverged=["B", "Pooled"])
    assert (
        mishaps([comparison], ["x, y", "z"]) == 'B has diverged; "x, y" and z have failed; 2 unfinished runs left out.'
    )
    assert reservations([comparison_of("AB")], [], [], []) == ["", ""]
    assert reservations([comparison_of("AB")], [], ["a", "b"], [])[1] == "However, a and b."
    assert verdict(comparison_of("A"), {}, None) == ["Nothing is ranked, because the runs have no metric."]


def outcome(value, scenario="", times=None, late=None, **about):
    """A case of ``vary``. With times, they decide its verdict."""
    ranked = {"time": by_time(**times)} if times else {}
    ranked["late"] = by_accuracy(**late or dict.fromkeys(times, GOOD))
    return Outcome(
        Case(scenario, "alpha", value), comparison_of(ranked["late"].samples, **about), ranked, next(iter(ranked))
    )


def cells(table, section=""):
    return [[cell.text for cell in row] for row in table.sections[section]]


def test_the_values_of_a_setting_are_tested_against_each_other_for_each_method():
    same = {"Same": [made_up_run(accuracy=[0.5])]}  # a method without the setting has the same runs in all cases
    found = ablations(
        [
            outcome("1", times={"M": TWICE, "N": A, "O": [5], "Same": A, "Once": A}, groups=same),
            outcome("2", times={"M": A, "N": [9, 20, 50], "O": [6], "Same": A}, groups=same),
        ]
    )
    assert [(each.measure, each.method) for each in found] == [
        (by, label) for by in ("time", "late") for label in "MNO"
    ]
    assert ablation_verdict(found) == [
        "Effect of alpha on the time to 50 % accuracy: for M, 2 is significantly better than 1; for N, no two values "
        "differ significantly; for O, too few seeds have a result for a test.",
        "Effect of alpha on the mean accuracy over the last fifth of simulated time: for M, N and O, no two values "
        "differ significantly.",
    ]
    test = stats.ttest_rel(np.log(A), np.log(TWICE))
    of_time, of_metric = ablation_tables(found)
    assert (of_time.name, as_text_table(of_time).columns[2], of_metric.name) == (
        "vary-time",
        "Ratio against best",
        "vary-metric",
    )
    assert cells(of_time)[:2] == [
        ["M", "1", f"2.00 ({ratio_interval(TWICE, A)})", "0/3", f"{test.pvalue:.3f}"],
        ["M", "2", "best", "-", "-"],
    ]
    assert cells(of_time)[5] == ["O", "2", "1.20", "0/1", "-"]
    assert ("bound" in of_time.caption, "in one scenario" in of_time.caption) == (False, False)
    head, row, *rest = csv.reader(io.StringIO(ablation_csv(found)))
    assert (len(head), len(rest), row[:7], row[10:14]) == (
        16,
        5,
        ["", "M", "alpha", "2", "1", "time", "ratio"],
        ["", "3", "0", "3"],
    )
    expected = [stats.gmean(A / TWICE), *np.exp(test.confidence_interval()), test.pvalue]
    assert [float(each) for each in (*row[7:10], row[14])] == pytest.approx(expected)
    assert rest[-1][6] == "difference"


def test_each_scenario_is_tested_by_itself_and_only_with_one_target():
    row = [outcome("1", "X", late={"M": GOOD}), outcome("2", "X", late={"M": POOR})]
    row += [outcome("1", "Y", times={"M": A}), outcome("2", "Y", times={"M": TWICE}, target=replace(HALF, level=0.6))]
    found = ablations(row)
    assert [(each.outcome, each.measure) for each in found] == [(row[0], "late"), (row[2], "late")]
    assert ablation_verdict(found)[0].endswith("of simulated time (X): for M, 1 is significantly better than 2.")
    (table,) = ablation_tables(found)
    assert (table.columns[2], "in one scenario" in table.caption) == ("Difference in points", True)
    assert (cells(table, "X")[1][2][:6], cells(table, "Y")[1][2][:5]) == ("-20.0 ", "+0.0 ")
    assert ablations([each._replace(case=Case(each.case.scenario)) for each in row]) == []


def test_an_unfinished_value_is_left_out_and_a_diverged_one_only_of_the_metric():
    unfinished = {"M": [made_up_run(accuracy=[0.5], finished=each) for each in (True, False)]}
    row = [outcome("1", times={"M": [MISS] * 3}), outcome("2", times={"M": [None, None, None, MISS]})]
    row += [outcome("3", times={"M": [MISS] * 3}, diverged=["M"]), outcome("4", times={"M": A}, groups=unfinished)]
    row[3].rankings["time"] = replace(row[3].rankings["time"], relative=False)
    found = ablations(row)
    assert [each.ranking.outsiders for each in found] == [["4"], ["3", "4"]]
    table = ablation_tables(found)[0]
    assert [each[2:4] for each in cells(table)] == [
        ["never reached", "-"],
        ["-", "-"],
        ["-", "3 draws"],
        ["left out", "-"],
    ]
    assert (table.columns[2], "gives a bound." in table.caption) == ("Difference in s", True)
    assert [each.measure for each in ablations(row[::2])] == ["time"]


@pytest.mark.parametrize(
    ("reached", "words"), [("", "never reaches the target"), ("2", "reaches the target with 1 of")]
)
def test_a_baseline_that_only_seems_faster_by_giving_up_gets_no_ratio(reached, words):
    ranking = by_time(A=A, B=TWICE, C=TENFOLD)
    ranking.samples["Quitter"] = {seed: Value(1 + int(seed), missed=seed != reached) for seed in "012"}
    (sentence,) = [each for each in sentences(ranking, baselines={"A": "Quitter"}) if "baseline" in each]
    assert words in sentence
    assert "times" not in sentence
