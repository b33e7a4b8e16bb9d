"""The verdict claims no more than the runs show: misses, luck, divergence, equal results and further targets."""

from __future__ import annotations

import re

import numpy as np
import pytest
from scipy import stats
from support.written_runs import made_up_run

from fedsim.report.making import report_of_cases
from fedsim.runs.grouping.cases import Case

SECONDS = np.arange(101.0)
FAST, SLOW = [10, 13, 21, 8, 16], [31, 38, 66, 25, 47]


def runs(times, end=0.75, dip=0, diverges=False):
    """Runs that jump to about the accuracy ``end`` at their times, and then lose it for ``dip`` seconds."""
    made = []
    for seed, time in enumerate(times):
        is_good = (time == SECONDS) | (time + dip < SECONDS)
        curve = np.where(is_good, end + 0.002 * (time % 3), 0.3)
        loss = np.where(diverges & (SECONDS > 90), 1e3, 1.0)
        columns = {"time": SECONDS, "version": SECONDS, "val_accuracy": curve, "accuracy": curve, "loss": loss}
        made.append(made_up_run(seed=seed, config={"time_limit": 100}, summary={"stopped": "time_limit"}, **columns))
    return made


def report(groups, names=("",), targets=(0.5,), **options):
    cases = [Case(name, groups=groups, targets=targets, baseline=next(iter(groups)), **options) for name in names]
    return report_of_cases(cases, lambda _: None)


def verdict(*arguments, **options):
    return " ".join(report(*arguments, **options).verdict)


def caption(made):
    return " ".join(each.caption for each in made._paper_tables())


one_or_two_cases = pytest.mark.parametrize("names", [[""], ["IID", "Skewed"]])


@one_or_two_cases
def test_a_method_that_misses_the_target_where_its_rival_reaches_it_does_not_win(names):
    flaky, steady = [1] * 9 + [100], [60 + seed for seed in range(10)]
    assert stats.ttest_rel(np.log(flaky), np.log(steady)).pvalue < 0.001
    text = verdict({"Steady": runs(steady), "Flaky": runs([*flaky[:-1], 999])}, names)
    assert re.match("No (winner|case).* Flaky is ahead.*, but (it )?misses the target", text)


@one_or_two_cases
def test_a_leader_that_falls_back_is_named_if_another_method_would_lead_for_good(names):
    clause = "Ours falls back below the target, and Rival would lead with in_a_row=3"
    found = [clause in verdict({"Rival": runs(SLOW), "Ours": runs(FAST, dip=dip)}, names) for dip in (0, 2, 60)]
    assert found == [False, False, True]


def test_a_leader_whose_runs_end_at_the_target_does_not_fall_back():
    assert "falls back" not in verdict({"Rival": runs([90, 999, 999]), "Ours": runs([99, 99, 99])})


@one_or_two_cases
def test_a_diverged_method_is_called_diverged(names):
    made = report({"Wild": runs([11, 999, 20, 9, 15], diverges=True), "Ours": runs(FAST)}, names)
    assert "Wild has diverged" in " ".join(made.verdict)
    assert "Diverged: Wild" in caption(made)
    assert "not significant" not in " ".join(made.verdict) + caption(made)


@one_or_two_cases
@pytest.mark.parametrize("rank_by", ["", "late"])
def test_each_target_is_mentioned(names, rank_by):
    text = verdict({"A": runs(SLOW, 0.85), "B": runs(FAST)}, names, [0.5, 0.8, 0.9], rank_by=rank_by)
    assert "50 %" in text
    assert re.search("A wins significantly at 80 %.*; no method reaches 90 %", text)


@one_or_two_cases
def test_a_target_that_no_method_reaches_comes_first(names):
    text = verdict({"A": runs(SLOW), "B": runs(FAST)}, names, [0.9, 0.5])
    assert re.match("No method reaches 90 % validation accuracy.* B wins significantly at 50 %", text)


@pytest.mark.parametrize("third", [FAST, [2 * each for each in SLOW]])
def test_methods_with_equal_results_are_identical_and_have_draws(third):
    made = report({"A": runs(SLOW), "Copy": runs(SLOW), "Third": runs(third)})
    assert "A and Copy are identical" in " ".join(made.verdict)
    assert "5 draws" in next(row for row in made.overview.rows if row[0] == "Copy")
    assert "5 draws" in made._paper_latex()


def test_notes_explain_a_shared_p_value_and_a_larger_gap_that_is_less_significant():
    close, far = [11, 15, 24, 9, 18], [14, 60, 40, 30, 25]
    p_close, p_far = (stats.ttest_rel(np.log(each), np.log(FAST)).pvalue for each in (close, far))
    assert p_close < p_far < 0.05
    legend = report({"Ours": runs(FAST), "Close": runs(close), "Far": runs(far)}).overview.heading
    assert "A larger gap can be less significant" in legend
    legend = report({"B": runs([13, 14, 28, 9, 20]), "Ours": runs(FAST), "Far": runs(far)}).overview.heading
    assert "The p of Ours is that of its closest rival, Far" in legend
    legend = report({"Slow": runs(SLOW), "Ours": runs(FAST)}).overview.heading
    assert not re.search("closest rival|larger gap", legend)


def test_a_caption_explains_the_marks_of_all_columns():
    made = report({"Slow": runs(SLOW), "Ours": runs(FAST)})
    assert made.rankings["time"].first == ["Ours"]
    assert r"\underline" in made._paper_latex()
    assert "Underlined:" in caption(made)
    assert "> marks a lower bound" in caption(report({"Slow": runs([*SLOW[:4], 999]), "Ours": runs(FAST)}))
