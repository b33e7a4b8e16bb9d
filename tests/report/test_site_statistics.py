"""The intervals of the report by site: simulated studies on noise decide little, and real gains are found."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from fedsim.data.splitting.folds import deal
from fedsim.problems.evaluating.row_groups import jackknife_parts
from fedsim.report.computed.site_statistics import (
    Difference,
    Gain,
    Score,
    Spread,
    decide,
    difference,
    mean_difference,
    too_small,
)

SITES, FOLDS = 8, 5


def auc_score(risk, ill, patient):
    """Return the AUC of some rows, also without each of the parts that a run forms."""
    kept = np.ones((1 + len(parts := jackknife_parts(np.arange(len(ill)), patient, 20)), len(ill)))
    for at, rows in enumerate(parts, 1):
        kept[at, rows] = 0
    wins = (np.sign(risk[ill, None] - risk[~ill]) + 1) / 2
    with np.errstate(invalid="ignore"):
        values = (kept[:, ill] @ wins * kept[:, ~ill]).sum(1) / (kept[:, ill].sum(1) * kept[:, ~ill].sum(1))
    return Score(values[0], values[1:])


def simulated_study(rng, patients, visits=1, share=0.5, signal=0.0, features=6, folds=FOLDS):
    """Cross-validate ridge regression together and alone, and return the gains of the sites and their mean."""
    patient = np.repeat(np.arange(SITES * patients), visits)
    x, site = rng.normal(size=(SITES * patients, features)), patient % SITES
    latent = (signal * x.sum(1) / features**0.5 + rng.normal(size=len(x))) / np.hypot(signal, 1)
    ill, x = (latent > stats.norm.isf(share))[patient], x[patient] + 0.05 * rng.normal(size=(len(patient), features))
    fold = deal(FOLDS, patient, site, ill.astype(int))

    def fit(rows):
        return np.linalg.solve(x[rows].T @ x[rows] + np.eye(features), x[rows].T @ (ill[rows] - ill[rows].mean()))

    together, alone = ([{} for _ in range(SITES)] for _ in range(2))
    for k in range(folds):
        joint = fit(fold != k)
        for at in range(SITES):
            rows = (fold == k) & (site == at)
            for scores, weights in ((together, joint), (alone, fit((fold != k) & (site == at)))):
                if 0 < ill[rows].mean() < 1:
                    scores[at][k] = auc_score(x[rows] @ weights, ill[rows], patient[rows])
    units = patients * folds // FOLDS
    leads = [difference({"0": ours}, {"0": theirs}, units) for ours, theirs in zip(together, alone, strict=True)]
    return decide(leads), decide([mean_difference([each for each in leads if each])])[0]


NOISE = {
    "rows": {"patients": 200},
    "visits": {"patients": 30, "visits": 8},
    "rare": {"patients": 100, "share": 0.08},
    "one split": {"patients": 200, "folds": 1},
    "visits in one split": {"patients": 60, "visits": 8, "folds": 1},
}


@pytest.mark.parametrize("name", NOISE)
def test_noise_is_decided_in_at_most_one_report_of_twenty(name: str) -> None:
    rng, trials = np.random.default_rng(0), 200
    studies = [simulated_study(rng, **NOISE[name]) for _ in range(trials)]
    allowed = stats.binom.ppf(0.975, trials, 0.05)
    assert sum(any(each.answer in ("gains", "loses") for each in sites) for sites, _ in studies) <= allowed
    assert sum(mean.answer != "unclear" for _, mean in studies) <= allowed
    assert all(np.isfinite(mean.low) for _, mean in studies)


def test_a_gain_of_a_tenth_in_auc_is_usually_decided() -> None:
    rng = np.random.default_rng(0)
    means = [simulated_study(rng, 100, signal=0.9, features=30)[1] for _ in range(40)]
    assert np.mean([each.value for each in means]) == pytest.approx(0.1, abs=0.015)
    assert np.mean([each.answer == "gains" for each in means]) > 0.8


def test_the_variance_of_a_mean_is_that_of_its_units_and_doubles_with_folds() -> None:
    hits = np.random.default_rng(0).random((2, 2, 15))
    ours, theirs = ({"0": {k: Score(x.mean(), (x.sum() - x) / 14) for k, x in enumerate(own)}} for own in hits)
    errors = stats.sem(hits[0] - hits[1], axis=1)
    assert difference(ours, theirs, 30).spread.variance == pytest.approx(2 * (errors**2).sum() / 4)
    del theirs["0"][1]
    single = difference(ours, theirs, 15)
    assert (single.value, single.spread.variance) == pytest.approx(((hits[0, 0] - hits[1, 0]).mean(), errors[0] ** 2))


def test_intervals_exclude_zero_where_holm_decides() -> None:
    p_values = [0.012, 0.2, 0.016, 0.03]  # the levels are 0.0125, 0.0167 and 0.025
    gains = decide([Difference(stats.t.isf(p / 2, 30), {}, 50, Spread(1, 30)) for p in p_values])
    assert [each.answer for each in gains] == ["gains", "unclear", "gains", "unclear"]
    assert gains[1].detectable == pytest.approx(stats.t.isf(0.0125, 30) + stats.t.ppf(0.8, 30))


@pytest.mark.parametrize(
    "lead", [Difference(1, {}, 9, Spread(1e-4, 8)), Difference(0.1, {"0": 0.1, "1": 0.1}, 50, Spread(), 0.25)]
)
def test_few_units_and_equal_seeds_decide_nothing(lead: Difference) -> None:
    assert decide([lead])[0].answer == "unclear"


def test_an_interval_ends_at_the_largest_possible_gain() -> None:
    (gain,) = decide([Difference(0.5, {}, 12, Spread(0.09, 4))], largest=1)
    assert (gain.low, gain.high) == pytest.approx((0.5 - 0.3 * stats.t.ppf(0.975, 4), 1))


@pytest.mark.parametrize(
    ("units", "variance", "expected"), [(12, 0.05, [1]), (12, np.nan, [1]), (150, 3e-4, []), (400, 0.05, [])]
)
def test_only_a_small_site_that_hides_the_gain_is_left_out(units: int, variance: float, expected: list[int]) -> None:
    large = [Difference(gain, {}, 400, Spread(1e-4, 19)) for gain in (0.03, 0.05, 0.04)]
    assert too_small([None, Difference(-0.2, {}, units, Spread(variance, 5)), *large]) == expected


def scores(*seeds, first=0):
    """Each seed has a list of folds, and each fold a value, or a value and those without each part."""
    return {
        str(seed): {k: Score(*each) if isinstance(each, tuple) else Score(each) for k, each in enumerate(folds)}
        for seed, folds in enumerate(seeds, first)
    }


def test_a_difference_takes_the_common_seeds_and_folds_or_else_any_pairing() -> None:
    ours = scores([5, 7, 99], [8, 14, 99], [99, 99, 99])
    found = difference(ours, scores([1, 1], [2, 4, 0]), 30, 0.25)
    assert (found.value, found.by_seed, found.units, found.redrawn) == (6.5, {"0": 5, "1": 8}, 30, 0.25)
    assert np.isnan(found.of_units.variance)
    assert difference(ours, scores([2], first=1), 30).by_seed == {"1": 6}
    assert difference(ours, scores([1], [2], first=7), 30).by_seed == {"0": 4, "1": 6}
    assert difference(ours, {}, 30) is difference(ours, {"0": {5: Score(1)}}, 30) is None


def test_the_spread_adds_that_of_the_seeds_by_satterthwaite_or_corrects_it_by_nadeau_and_bengio() -> None:
    by_seed, of_units = {"0": 1.0, "1": 2.0, "2": 6.0}, Spread(0.5, 9)
    of_mean = stats.sem([1, 2, 6]) ** 2
    freedom = (0.5 + of_mean) ** 2 / (0.5**2 / 9 + of_mean**2 / 2)
    assert Difference(3, by_seed, 50, of_units).spread == pytest.approx((0.5 + of_mean, freedom))
    assert Difference(3, by_seed, 50, of_units, 0.25).spread == pytest.approx((7 * (1 / 3 + 0.25), 2))
    assert Difference(3, {"0": 1, "1": 5}, 50, of_units, 0.25).spread == pytest.approx((8 * 0.75, 1))
    assert Difference(3, {"0": 3}, 50, of_units).spread == of_units
    assert np.isnan(Difference(3, {"0": 3}, 50, of_units, 0.25).spread.variance)
    assert Difference(3, {"0": 3, "1": 3}, 50, Spread(0, 9)).spread == (0, np.inf)


def of_units(*seeds):
    zeros = [[(0, [0] * len(without)) for _, without in folds] for folds in seeds]
    return difference(scores(*seeds), scores(*zeros), 50).of_units


@pytest.mark.parametrize(
    ("folds", "expected"),
    [
        ([(1, [0, 2])], (1, 1)),
        ([(1, [0, 2, 0, 2])], (3, 3)),
        # The squares are 0.9 x (81, 1, ..., 1), whose variance is 0.81 x 576.
        ([(1, [10] + [0] * 9)], (81, 2 * 81**2 / (10 * 0.81 * 576))),
        ([(1, [0, 2]), (5, [4, 6])], (2 * (1 + 1) / 4, 2)),
        # The second fold drops out: 4 x 1/8, and (5 - 3)^2 / 2. The variance of these squares is 0.5625.
        ([(1, [0, 2]), (5, [4, 6, np.nan])], (2 * 2.5, 2)),
        ([(1, [np.nan, 1]), (2, [np.nan]), (6, [np.inf])], (2 * 14 / 6, 2)),
        ([(1, [np.nan, 1]), (5, [5])], (2 * 2, 1)),
        ([(1, [0, 2, np.nan])], (np.nan, np.inf)),
        ([(1, [1])], (np.nan, np.inf)),
        ([(1, [0, 2]), (5, [])], (np.nan, np.inf)),
    ],
)
def test_the_jackknife_is_that_worked_by_hand(folds: list, expected: tuple) -> None:
    assert of_units(folds) == pytest.approx(expected, nan_ok=True)


def test_the_jackknife_averages_seeds_and_needs_equal_parts() -> None:
    assert of_units([(1, [0, 2])], [(3, [0, 6])]) == (4, 1)
    assert of_units([(1, [1]), (3, [np.nan])], [(1, [1]), (7, [np.nan])]) == (4, 1)
    assert np.isnan(of_units([(1, [0, 2])], [(1, [0, 1, 2])]).variance)


def test_the_mean_over_sites_is_unweighted_and_grows_with_shared_units() -> None:
    north = Difference(1, {"0": 0, "1": 2, "2": 1}, 20, Spread(2, 4), 0.1)
    south = Difference(4, {"0": 5, "1": 3}, 70, Spread(6, 9), 0.3)
    assert mean_difference([north, south]) == Difference(2.5, {"0": 2.5, "1": 2.5}, 90, Spread(2, 64 / 5), 0.2)
    assert mean_difference([north, south], 1.5).of_units == (3, 64 / 5)
    unknown = replace(south, of_units=Spread())
    found = mean_difference([north, unknown], 3)
    assert (found.of_units, found.redrawn) == (pytest.approx((3 * 2 * stats.sem([1, 4]) ** 2, 1)), 0)
    assert (mean_difference([unknown]).redrawn, mean_difference([])) == (0.3, None)


@pytest.mark.parametrize("sign", [1, -1])
def test_each_interval_has_the_level_at_which_holm_tests_it(sign: int) -> None:
    leads = [Difference(sign * t * 0.2, {}, 10, Spread(0.04, 8)) for t in (0.5, 9, 1)]
    gains = decide([None, *leads, Difference(9, {}, 9, Spread(0.04, 8))], largest=2)
    assert [each.answer for each in gains] == ["", "unclear", "gains" if sign > 0 else "loses", "unclear", "unclear"]
    for gain, lead, family in zip(gains[1:4], leads, (2, 3, 2), strict=True):
        ends = stats.t.interval(1 - 0.05 / family, 8, lead.value, 0.2)
        detectable = ends[1] - lead.value + 0.2 * stats.t.ppf(0.8, 8)
        assert gain == pytest.approx((lead.value, *np.clip(ends, -2, 2), detectable))
    assert gains[4] == pytest.approx((9, np.nan, np.nan, np.nan), nan_ok=True)


@pytest.mark.parametrize(
    ("value", "error", "is_tested"), [(0, 1e-12, False), (0, 2e-12, True), (1e3, 9e-7, False), (-1e3, 2e-6, True)]
)
def test_an_error_of_the_size_of_rounding_is_no_proof(value: float, error: float, is_tested: bool) -> None:
    assert np.isfinite(decide([Difference(value, {}, 50, Spread(error**2, 9))])[0].low) == is_tested


def test_an_interval_that_touches_zero_is_unclear() -> None:
    found = [Gain(0.1, *ends).answer for ends in ((0, 1), (-1, 0), (1e-9, 1), (-1, -1e-9))]
    assert found == ["unclear", "unclear", "gains", "loses"]


def sites(*small: tuple[int, float], large: int = 3) -> list[Difference]:
    return [Difference(0, {}, units, Spread(variance)) for units, variance in (*small, *[(100, 1)] * large)]


def test_the_smallest_sites_are_left_out_until_the_mean_is_nearly_as_precise_as_it_can_be() -> None:
    # The error is 1 / sqrt(3) without the small site, and sqrt(3 + variance) / 4 with it: 1.5 times that at 9.
    assert [too_small(sites(each)) for each in ((49, 8.9), (49, 9.1), (50, 99))] == [[], [0], []]
    assert too_small(sites((30, 2), (20, 99))) == [1]
    assert too_small(sites((30, 99), (20, 2))) == [1, 0]
    assert too_small(sites(*[(20, 1e3)] * 10, large=12)) == list(range(10))
    # One of eleven must stay, so the least error is sqrt(1012) / 13. With three it is sqrt(3012) / 15.
    assert too_small(sites(*[(20, 1e3)] * 11, large=12)) == list(range(8))
    assert too_small([None]) == []


def test_holm_begins_with_the_largest_t_and_not_with_the_largest_gain() -> None:
    leads = [Difference(t * error, {}, 50, Spread(error**2, 30)) for t, error in ((2.1, 10), (2.5, 0.1))]
    assert [each.answer for each in decide(leads)] == ["gains", "gains"]  # the quantiles are 2.36, and then 2.04
