"""Paired statistics and rankings, against scipy and in simulations without training."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy import stats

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


@pytest.mark.repeats
@pytest.mark.sample(1)
@pytest.mark.parametrize(("seeds", "budget", "step"), [(3, math.inf, 10), (10, 30, 0)])
def test_eight_equal_methods_differ_in_at_most_one_study_of_twenty(seeds, budget, step):
    rng, studies, false = np.random.default_rng(1), 200, 0
    for _ in range(studies):
        values = np.ceil(times(rng, 8, seeds) / step) * step if step else times(rng, 8, seeds)
        ranking = Ranking({str(i): sample(row, budget, step=step) for i, row in enumerate(values)}, relative=True)
        false += any(ranking.beats(a, b) for a in ranking.samples for b in ranking.samples)
    assert false <= stats.binom.ppf(0.99, studies, 0.05)


@pytest.mark.sample(1)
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


@pytest.mark.repeats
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
