"""The judgement of a planned comparison, against scipy and by hand."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy import stats

from fedsim.runs.grouping.paired import Value
from fedsim.runs.grouping.planned import claim_outcome, judge

FAST, SLOW = [10.0, 13, 21, 8], [31.0, 38, 66, 27]


@pytest.mark.parametrize("relative", [False, True])
@pytest.mark.parametrize("comparisons", [1, 3])
@pytest.mark.parametrize("excess", [1e-6, -1e-6])
def test_a_comparison_is_decided_where_t_passes_its_quantile(relative, comparisons, excess):
    noise = np.array([-1.0, 0, 1, 0]) / 10
    gaps = noise + stats.t.isf(0.025 / comparisons, 3) * stats.sem(noise) * (1 + excess)
    rival = np.multiply(FAST, np.exp(gaps)) if relative else FAST + gaps
    options = {"relative": relative, "comparisons": comparisons}
    found = [
        judge(FAST, rival, **options),
        judge(rival, FAST, **options),
        judge(FAST, rival, larger_is_better=True, **options),
    ]
    expected = ["confirmed", "contradicted", "contradicted"] if excess > 0 else ["undecided"] * 3
    assert [each.outcome for each in found] == expected
    assert found[0][2:] == (relative, pytest.approx(1 - 0.05 / comparisons), 4, 0, 4, 0)
    assert [each[4:6] for each in found[1:]] == [(0, 4)] * 2


@pytest.mark.parametrize("relative", [False, True])
def test_equal_numbers_and_two_equal_gaps_decide_nothing(relative):
    assert judge(FAST, FAST, relative=relative).outcome == "undecided"
    twice = judge([1, 1], [2, 2], relative=relative, flawed=(True, True))
    assert twice.effect[:3] == pytest.approx((1 + relative, math.nan, math.nan), nan_ok=True)
    assert judge([1, 1, 1], [2, 2, 2], relative=relative).outcome == "confirmed"


def test_a_constant_gap_has_the_error_of_the_spacing_of_evaluations():
    ours, theirs = ([Value(each, step=2)] * 4 for each in (10, 12))
    for relative, gap, steps in ((False, 2, [2, 2]), (True, math.log(1.2), [2 / 10, 2 / 12])):
        half = stats.t.ppf(0.975, 3) * math.hypot(*steps) * stats.uniform.std() / 2
        ends = np.array([gap, gap - half, gap + half])
        assert judge(ours, theirs, relative=relative).effect[:3] == pytest.approx(np.exp(ends) if relative else ends)


@pytest.mark.parametrize("relative", [False, True])
@pytest.mark.parametrize("flaw", ["stated", "failed", "missed"])
def test_a_flaw_opens_only_the_end_at_which_its_side_would_win(flaw, relative):
    def flawed(values):
        return {"stated": values, "failed": [*values, math.nan], "missed": [*values[:3], Value(values[3], True)]}[flaw]

    def sound(values):
        return [*values, 50] if flaw == "failed" else values

    plain, is_stated = judge(FAST, SLOW, relative=relative).effect, flaw == "stated"
    ours = judge(flawed(FAST), sound(SLOW), relative=relative, flawed=(is_stated, False))
    theirs = judge(sound(FAST), flawed(SLOW), relative=relative, flawed=(False, is_stated))
    assert (ours.outcome, *ours.effect[:3]) == ("undecided", plain.value, 0 if relative else -math.inf, plain.high)
    assert (theirs.outcome, *theirs.effect[:3]) == ("confirmed", plain.value, plain.low, math.inf)
    assert (ours.effect.bound, theirs.effect.bound) == (("<", ">") if flaw == "missed" else ("", ""))
    assert (ours.seeds, ours.both_missed) == (4, 0)


def test_seeds_are_paired_by_name_and_those_that_both_miss_are_left_out():
    ours, theirs = (
        {str(seed): Value(each) for seed, each in enumerate(own)} | {"9": Value(99, True)} for own in (FAST, SLOW)
    )
    found = judge(dict(reversed(ours.items())), theirs, relative=True)
    assert found == judge(FAST, SLOW, relative=True)._replace(seeds=5, both_missed=1)
    nothing = judge([Value(99, True)], [Value(99, True)], relative=True)
    assert (nothing.outcome, np.isnan(nothing.effect[:3]).all()) == ("undecided", True)


@pytest.mark.parametrize(("least", "relative"), [(0.5, True), (0, False)])
def test_ratios_need_positive_numbers_on_both_sides(least, relative):
    assert (
        judge([least, 2], [3, 5], relative=True).relative
        is judge([3, 5], [least, 2], relative=True).relative
        is relative
    )


def test_a_claim_needs_all_of_its_comparisons_and_falls_with_one():
    won, lost, level = (judge(*each, relative=True) for each in ((FAST, SLOW), (SLOW, FAST), (FAST, FAST)))
    found = [claim_outcome(each) for each in ([won, won], [won, level], [won, level, lost], [])]
    assert found == ["confirmed", "undecided", "contradicted", "undecided"]
