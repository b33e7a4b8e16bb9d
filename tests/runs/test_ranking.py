"""Paired statistics and rankings, against scipy and in simulations without training."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy import stats
from support.written_runs import made_up_run

from fedsim.runs.grouping.folds import fold_of, of_each_seed, run_key, seed_count
from fedsim.runs.grouping.paired import Value, compare_pair, estimate, holm, seeds_needed
from fedsim.runs.grouping.ranking import Ranking


def sample(values, budget=math.inf, first_seed=0, step=0.0):
    return {str(seed): Value(min(each, budget), each > budget, step) for seed, each in enumerate(values, first_seed)}


def times(rng, methods, seeds):
    """Return equal methods: a factor for each seed, times one for each run."""
    return 25 * rng.lognormal(0, 0.3, seeds) * rng.lognormal(0, 0.2, (methods, seeds))


def test_a_ratio_has_the_paired_t_interval_of_the_logarithms():
    ours, theirs = times(np.random.default_rng(0), 2, 7)
    pair = compare_pair(dict(reversed(sample(ours).items())), sample(theirs), relative=True)
    test = stats.ttest_rel(np.log(ours), np.log(theirs))
    assert pair.estimate[:3] == pytest.approx([stats.gmean(ours / theirs), *np.exp(test.confidence_interval())])
    assert (pair.wins, pair.losses, pair.seeds) == (sum(ours < theirs), sum(ours > theirs), 7)
    assert pair.p == pytest.approx(test.pvalue)


def test_other_seeds_get_the_test_of_welch():
    ours, theirs = [1.0, 2.0, 4.0], [3.0, 9.0, 20.0, 7.0]
    pair = compare_pair(sample(ours), sample(theirs, first_seed=2), relative=False)
    test = stats.ttest_ind(ours, theirs, equal_var=False)
    assert [*pair.estimate[1:3], pair.p] == pytest.approx([*test.confidence_interval(), test.pvalue])
    assert (pair.wins, pair.seeds) == (0, 0)


def test_misses_make_bounds_and_a_seed_that_both_miss_says_nothing():
    slow, fast = sample([200, 50, 300], budget=100), sample([25, 50, 400], budget=100)
    pair = compare_pair(slow, fast, relative=True)
    assert (pair.estimate.value, pair.estimate.bound) == (pytest.approx(2), ">")
    assert (pair.wins, pair.losses, pair.seeds) == (0, 1, 3)
    assert compare_pair(fast, slow, relative=True).estimate.bound == "<"
    assert compare_pair(sample([200, 50], 100), sample([50, 200], 100), relative=True).estimate.bound == "~"


def test_a_method_that_ends_early_without_the_target_never_wins():
    quitter = sample([1.0, 1.1, 9, 9, 9, 9], budget=2)
    ranking = Ranking({"quitter": quitter, "steady": sample([50, 52, 51, 49, 53, 50])}, relative=True)
    assert not ranking.beats("quitter", "steady")
    assert ranking.pair("quitter", "steady").wins == 2
    never = Ranking({"never": sample([9] * 3, budget=2), "steady": sample([50, 52, 51])}, relative=True)
    assert never.order == ["steady", "never"]


def test_holm_multiplies_by_the_remaining_comparisons_and_keeps_the_order():
    assert holm([0.04, 0.01, 0.03, 0.5]) == pytest.approx([0.09, 0.04, 0.09, 0.5])
    assert holm([0.01, 0.2], comparisons=6) == pytest.approx([0.06, 1])


def test_one_evaluation_apart_with_every_seed_is_no_certainty():
    close = compare_pair(sample([5, 5, 6], step=1), sample([6, 6, 7], step=1), relative=True)
    far = compare_pair(sample([5, 5, 5], step=1), sample([50, 50, 50], step=1), relative=True)
    assert far.p < 0.01 < 0.05 < close.p


@pytest.mark.parametrize(("seeds", "budget", "step"), [(3, math.inf, 10), (10, 30, 0)])
def test_eight_equal_methods_differ_in_at_most_one_study_of_twenty(seeds, budget, step):
    rng, studies, false = np.random.default_rng(1), 200, 0
    for _ in range(studies):
        values = np.ceil(times(rng, 8, seeds) / step) * step if step else times(rng, 8, seeds)
        ranking = Ranking({str(i): sample(row, budget, step=step) for i, row in enumerate(values)}, relative=True)
        false += any(ranking.beats(a, b) for a in ranking.samples for b in ranking.samples)
    assert false <= stats.binom.ppf(0.99, studies, 0.05)


@pytest.mark.parametrize("seeds", [2, 3, 10])
def test_intervals_cover_the_truth(seeds):
    rng, studies, covered = np.random.default_rng(2), 1000, np.zeros(2)
    for _ in range(studies):
        ours, theirs = times(rng, 2, seeds)
        ratio = compare_pair(sample(2 * ours), sample(theirs), relative=True).estimate
        mean = estimate(sample(theirs), relative=True)
        covered += (ratio.low < 2 < ratio.high, mean.low < 25 < mean.high)
    low, high = stats.binom.interval(0.999, studies, 0.95)
    assert all(low <= each <= high for each in covered)


@pytest.mark.parametrize(("effect", "comparisons"), [(0.3, 1), (0.8, 28), (1.5, 3)])
def test_the_needed_seeds_decide_four_studies_of_five(effect, comparisons):
    def power(seeds):
        return stats.nct.sf(stats.t.isf(0.025 / comparisons, seeds - 1), seeds - 1, effect * math.sqrt(seeds))

    assert abs(seeds_needed(effect, comparisons) - next(n for n in range(2, 200) if power(n) >= 0.8)) <= 1
    assert seeds_needed(0.01, comparisons) is None


@pytest.mark.parametrize("seeds", [2, 5, 1000])
def test_the_needed_seeds_change_where_both_quantiles_are_reached(seeds):
    effect = stats.t.ppf([0.975, 0.8], seeds - 1).sum() / math.sqrt(seeds)
    assert seeds_needed(effect * (1 + 1e-7)) == seeds
    assert seeds_needed(effect * (1 - 1e-7)) == (seeds + 1 if seeds < 1000 else None)


def test_equal_values_are_a_draw_unless_one_is_a_miss():
    for larger in (False, True):
        assert compare_pair(sample([1, 2]), sample([1, 2]), relative=False, larger_is_better=larger)[1:3] == (0, 0)
    assert compare_pair(sample([100], 100), sample([101], 100), relative=True).wins == 1


@pytest.mark.parametrize(("first_seed", "values"), [(0, [5, 5, 6]), (9, [5, 5, 5])])
def test_a_constant_gap_has_the_error_of_two_roundings(first_seed, values):
    pair = compare_pair(
        sample(values, step=1), sample(np.add(values, 1), first_seed=first_seed, step=1), relative=False
    )
    deviation = math.sqrt(2) * stats.uniform.std()
    assert [pair.effect, pair.p] == pytest.approx([1 / deviation, 2 * stats.t.sf(math.sqrt(3) / deviation, 2)])


def test_two_seeds_of_which_one_is_common_are_not_paired():
    pair = compare_pair(sample([1, 2]), sample([5, 9], first_seed=1), relative=False)
    assert (pair.seeds, pair.p) == (0, pytest.approx(stats.ttest_ind([1, 2], [5, 9], equal_var=False).pvalue))


def test_only_undecided_pairs_share_the_level_of_a_new_study():
    a, b = np.array([1.0, 2, 3, 4]), np.array([1.5, 1.9, 3.4, 4.1])
    ranking = Ranking({"a": sample(a), "b": sample(b), "far": sample([101, 103, 102, 104])})
    assert ranking.seeds_to_decide("a", "b") == seeds_needed((b - a).mean() / (b - a).std(ddof=1), comparisons=1)
    assert Ranking({"a": sample(a), "b": sample(a + 9 + b / 100)}).seeds_to_decide("a", "b") == 5  # more than now


def test_with_one_seed_only_the_best_is_marked():
    assert Ranking({"b": sample([2]), "a": sample([1])}).best == ["a"]


@pytest.mark.parametrize("kind", ["metric", "cost", "misses"])
def test_marks_never_contradict_the_order_of_the_means(kind):
    rng, gaps, ties, sign = np.random.default_rng(3), 0, 0, -1 if kind == "metric" else 1
    for _ in range(100):
        values = 20 * rng.lognormal(rng.normal(0, 0.3, (5, 1)), rng.choice([0.02, 0.5], (5, 1)), (5, 5))
        budgets = rng.uniform(15, 40, 5) if kind == "misses" else [math.inf] * 5
        samples = {str(i): sample(row, budget) for i, (row, budget) in enumerate(zip(values, budgets, strict=True))}
        ranking = Ranking(samples, relative=sign > 0, larger_is_better=sign < 0)
        means = {label: sign * each.value for label, each in ranking.estimates.items() if ranking.reached(label)}
        assert [label for label in samples if ranking.mark(label) == "best"] == ranking.order[:1]
        assert kind == "misses" or ranking.best == [min(means, key=means.get)]
        for label in ranking.tied:
            assert not ranking.beats(ranking.order[0], label)
            assert all(ranking.mark(other) for other in means if means[other] < means[label])
        gaps, ties = gaps + ([*ranking.best, *ranking.tied] != ranking.first), ties + bool(ranking.tied)
    assert min(gaps, ties) > 10


def test_equal_means_are_both_best():
    assert Ranking({"a": sample([1, 2]), "b": sample([2, 1]), "c": sample([2, 2])}).best == ["a", "b"]


@pytest.mark.parametrize(("metric", "scale", "largest"), [("val_auc", 1, 1), ("accuracy", 100, 0), ("r2", 1, 0)])
def test_the_interval_of_a_difference_stays_within_the_range_of_the_metric(metric, scale, largest) -> None:
    samples = {"a": sample([0.9 * scale, 0.7 * scale]), "b": sample([0.5 * scale, 0.6 * scale])}
    free = stats.ttest_1samp([0.4 * scale, 0.1 * scale], 0).confidence_interval()
    interval = Ranking(samples, metric=metric).pair("a", "b").estimate[1:3]
    assert interval == pytest.approx((-largest, largest) if largest else tuple(free))


@pytest.mark.parametrize("values", [[3.0, 5], [3.0, 5, 11]])
def test_a_mean_has_the_t_interval_of_its_values_or_their_logarithms(values):
    plain, of_logarithms = (stats.ttest_1samp(each, 0).confidence_interval() for each in (values, np.log(values)))
    assert estimate(sample(values), False) == pytest.approx((np.mean(values), *plain, ""))
    assert estimate(sample(values), True) == pytest.approx((stats.gmean(values), *np.exp(of_logarithms), ""))
    assert estimate(sample([9], budget=4), False) == pytest.approx((4, math.nan, math.nan, ">"), nan_ok=True)


@pytest.mark.parametrize(("first_seed", "count", "common"), [(1, 4, 3), (2, 4, 0), (2, 3, 2), (2, 9, 0), (1, 9, 3)])
def test_seeds_are_paired_if_more_than_half_of_the_smaller_sample_are_common(first_seed, count, common):
    ours, theirs = sample([1, 4, 9, 16]), sample(range(20, 20 + count), first_seed=first_seed)
    pair = compare_pair(ours, theirs, relative=False)
    assert (pair.wins, pair.losses, pair.seeds) == (common, 0, common)
    assert compare_pair(theirs, ours, relative=False)[1:4] == (0, common, common)
    assert compare_pair(ours, theirs, relative=False, larger_is_better=True)[1:3] == (0, common)


@pytest.mark.parametrize("first_seed", [0, 9])
def test_no_test_is_made_with_one_seed_with_misses_alone_or_with_the_same_gap_twice(first_seed):
    def compared(ours, theirs, budget=math.inf):
        pair = compare_pair(sample(ours, budget), sample(theirs, budget, first_seed), relative=False)
        return pytest.approx([*pair.estimate[:3], pair.wins, pair.losses, pair.p, pair.effect], nan_ok=True)

    nan, wins = math.nan, int(first_seed == 0)
    assert compared([1], [3, 3]) == [-2, nan, nan, wins, 0, 1, nan]
    assert compared([9, 9], [9, 9], budget=5) == [nan, nan, nan, 0, 0, 1, nan]
    assert compared([1, 1], [3, 3]) == [-2, nan, nan, 2 * wins, 0, 1, nan]
    assert compared([1, 1], [1, 1]) == [0, 0, 0, 0, 0, 1, 0]
    assert compared([1, 1, 1], [3, 3, 3]) == [-2, -2, -2, 3 * wins, 0, 0, math.inf]


@pytest.mark.parametrize("scale", [1e-12, 1, 1e12])
def test_gaps_are_equal_up_to_rounding_errors_in_any_unit(scale):
    def p(deviation, step=0.0, seeds=2):
        ours, theirs = np.ones(seeds), 3 + deviation * np.arange(seeds)
        return compare_pair(*(sample(scale * each, step=scale * step) for each in (ours, theirs)), relative=False).p

    assert (p(1e-12), p(1e-6)) == (1, pytest.approx(0, abs=1e-6))
    assert p(1e-12, 1, 3) == pytest.approx(p(0, 1, 3))
    assert p(1e-6, 1, 3) < 1e-9 < p(0, 1, 3)


def test_a_constant_ratio_has_the_error_of_two_relative_roundings():
    ours, theirs = np.array([2.0, 4, 8]), np.array([4.0, 8, 16])
    deviation = stats.uniform.std() * math.sqrt(np.mean(ours**-2 + theirs**-2))
    pair = compare_pair(sample(ours, step=1), sample(theirs, step=1), relative=True)
    assert pair.effect == pytest.approx(math.log(2) / deviation)


@pytest.mark.parametrize("first_seed", [0, 9])
@pytest.mark.parametrize(("budget", "is_tested"), [(19, False), (25, False), (100, True)])
def test_a_lead_is_tested_unless_the_leader_misses_the_target_where_its_rival_reaches_it(budget, is_tested, first_seed):
    ahead, behind = sample([1, 2, 1, 30], budget), sample([20, 20, 20, 20], first_seed=first_seed)
    for pair in (compare_pair(ahead, behind, relative=False), compare_pair(behind, ahead, relative=False)):
        assert (pair.p < 1) == is_tested


def test_a_run_that_has_ended_before_its_rival_arrived_is_no_win_and_no_loss():
    assert compare_pair(sample([9], budget=2), sample([5]), relative=False)[1:3] == (0, 0)


def test_holm_never_exceeds_one():
    assert (holm([0.6, 0.7]), holm([0.0]), holm([])) == ([1, 1], [0], [])


A = np.array([10.0, 20, 30, 40])
NOISE = np.array([1.0, -1, 0, 0])


@pytest.mark.parametrize(("relative", "larger"), [(False, False), (False, True), (True, False), (True, True)])
@pytest.mark.parametrize("excess", [1e-6, -1e-6])
def test_a_method_is_beaten_where_the_corrected_p_value_passes_five_percent(relative, larger, excess):
    gaps = (NOISE + stats.t.isf(0.025 / 3, 3) * stats.sem(NOISE) * (1 + excess)) * (-0.01 if larger else 0.01)
    samples = {"b": A * np.exp(gaps) if relative else A + gaps, "a": A, "single": [1 if larger else 99], "other": A}
    ranking = Ranking({k: sample(v) for k, v in samples.items()}, "", "", relative, larger, outsiders=["other"])
    assert ranking.order == ["a", "b", "single"]
    assert (ranking.beats("a", "b"), ranking.beats("b", "a"), ranking.is_tested) == (excess > 0, False, True)
    assert ranking.first == (["a", "single"] if excess > 0 else ranking.order)
    assert [ranking.mark(label) for label in samples] == ["" if excess > 0 else "tied", "best", "", ""]
    p_values = [ranking.pair(*each).p for each in (("b", "a"), ("a", "single"), ("b", "other"), ("other", "b"))]
    assert p_values == pytest.approx([0.05, 1, math.nan, math.nan], rel=1e-4, nan_ok=True)
    assert ranking.pair("a", "b")[1:3] == (4, 0)
    assert not ranking.beats("a", "single")


def test_two_seeds_can_decide_and_one_method_has_no_mark():
    assert Ranking({"b": sample([101, 102.1]), "a": sample([1, 2])}).first == ["a"]
    assert Ranking({"b": sample([2, 1.5]), "a": sample([1, 2])}).mark("b") == "tied"
    alone = Ranking({"a": sample([1, 2])})
    assert (alone.first, alone.mark("a"), alone.is_tested) == (["a"], "", False)
    lone = Ranking({"a": sample([1]), "b": sample([2, 3])})
    assert (lone.first, lone.tied, lone.is_tested) == (["a", "b"], [], False)


def test_a_miss_counts_as_the_slowest_run_of_its_seed_and_loses_a_tie():
    ranking = Ranking({"quitter": sample([4, 9], 5), "steady": sample([6, 20]), "slow": sample([6, 30])})
    assert ranking.order == ["steady", "quitter", "slow"]
    assert (ranking.best, ranking.tied) == (["steady"], ["quitter", "slow"])
    level = Ranking({"missing": sample([4, 9], 5), "reaching": sample([4, 5])})
    assert (level.order, level.best) == (["reaching", "missing"], ["reaching"])
    never = Ranking({"a": sample([9, 9], 5), "b": sample([9, 9], 6)})
    assert (never.first, never.best, never.mark("a")) == ([], [], "")


def test_a_method_with_only_the_easy_seeds_is_not_first_if_another_beats_it():
    ranking = Ranking({"easy": sample([11, 12.1, 13]), "all": sample([1, 2, 3, 900, 900]), "last": sample([999])})
    assert ranking.order == ["all", "easy", "last"]


def test_a_mean_is_geometric_in_the_order_and_equal_only_up_to_rounding():
    samples = {"even": sample([5, 5]), "uneven": sample([1, 16])}
    assert [Ranking(samples, relative=each).order[0] for each in (False, True)] == ["even", "uneven"]
    assert Ranking({"a": sample([0.3]), "b": sample([0.1 + 0.2]), "c": sample([0.3 + 1e-9])}).best == ["a", "b"]


def test_a_tie_is_not_marked_if_an_unmarked_method_shows_a_better_mean():
    samples = {"a": sample([1, 10, 3]), "b": sample([9, 9, 3]), "d": sample([9, 9, 4.5])}
    assert Ranking(samples).tied == ["b", "d"]
    for budget, tied in ((7.5, ["b", "d"]), (7.4, ["b"]), (6.9, [])):
        assert Ranking(samples | {"c": {"1": Value(budget, True), "3": Value(budget)}, "e": sample([7.6])}).tied == tied


def test_all_undecided_pairs_share_the_level_of_a_new_study():
    b = A + 0.3 + NOISE
    ranking = Ranking({"a": sample(A), "b": sample(b), "c": sample(A - NOISE), "same": sample(A)})
    assert ranking.seeds_to_decide("a", "b") == seeds_needed(0.3 / NOISE.std(ddof=1), comparisons=6)
    assert ranking.seeds_to_decide("a", "same") is None
    assert Ranking({"a": sample(A), "b": sample(b[:3] + 99)}).seeds_to_decide("a", "b") == 4


def test_the_folds_of_a_seed_count_once():
    runs = [made_up_run(seed=seed, summary={"fold": k, "folds": 12}, loss=[1]) for seed in (3, 4) for k in (0, 11)]
    plain = [
        made_up_run(seed=5, summary=each, loss=[1]) for each in ({"fold": 1}, {"folds": 2}, {"fold": True, "folds": 2})
    ]
    assert [fold_of(run) for run in (runs[1], *plain)] == [(11, 12), None, None, None]
    assert [run_key(run) for run in (*runs, plain[0])] == ["3/0", "3/11", "4/0", "4/11", "5"]
    assert of_each_seed({run_key(run): run for run in runs}) == {"3": runs[:2], "4": runs[2:]}
    assert (seed_count(runs), seed_count(runs + plain)) == (2, 5)
