"""Which groups, times and folds are held out, on cases that can be worked by hand."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest

from fedsim.core.randomness import Randomness
from fedsim.data.splitting.folds import deal
from fedsim.data.splitting.holding_out import Ties, too_large

SEEDS = range(6)


def split(share, groups=None, times=None, sites=None, classes=None, seed=0, of_each_site=False, **more):
    groups, times, sites, classes = (
        each if each is None else np.array(each) for each in (groups, times, sites, classes)
    )
    parts = Ties(groups, times, **more).split(share, Randomness(seed)("split"), sites, classes, of_each_site)
    return tuple(each.tolist() for each in parts)


@pytest.mark.parametrize(("share", "first_held"), [(0.01, 9), (0.24, 9), (0.26, 6), (0.5, 6), (0.7, 2), (0.99, 2)])
def test_the_latest_rows_are_held_out_and_equal_times_stay_together(share, first_held):
    times = [1, 1, 2, 2, 2, 2, 5, 5, 5, 9]
    assert split(share, times=times) == (list(range(first_held)), list(range(first_held, 10)))


def test_two_times_or_groups_can_be_split_and_one_cannot():
    assert split(0.2, times=[2, 1]) == ([1], [0])
    assert split(0.2, times=[3, 3]) == split(0.2, [7, 7]) == split(0.2, [7, 7], [1, 2]) == ([0, 1], [])
    assert {split(share, [7, 8], seed=seed)[1][0] for share in (0.01, 0.99) for seed in SEEDS} == {0, 1}
    ones = np.ones(2, int)
    assert [Ties(*each).too_few[:16] for each in ((ones, None), (None, ones), (ones, ones))] == [
        "all rows are of ", "all rows have th", "no group (data.g",
    ]  # fmt: skip


def test_ties_of_some_rows_keep_their_groups_and_times():
    some = Ties(np.array([5, 6, 7]), np.array([1, 2, 3])).of(np.array([2, 0]))
    assert (some.groups.tolist(), some.times.tolist(), len(some)) == ([7, 5], [3, 1], 2)


@pytest.mark.parametrize(("share", "count"), [(0.01, 1), (0.24, 2), (0.25, 3), (0.5, 5), (0.99, 9)])
def test_the_share_of_the_groups_is_rounded_and_the_seed_draws_them(share, count):
    groups, found = np.tile(np.arange(10) * 3, 2), set()
    for seed in SEEDS:
        kept, held = split(share, groups, seed=seed)
        assert (len(held), len(set(groups[held])), sorted(kept + held)) == (2 * count, count, list(range(20)))
        found.add(tuple(held))
    assert len(found) > 2


@pytest.mark.parametrize("seed", SEEDS)
def test_each_site_and_class_gives_its_share_and_a_group_counts_for_its_rarest_class(seed):
    patients = np.array(list(product(range(4), range(3), range(2))))  # four of each class at each site
    groups = np.tile(np.arange(24), 2)
    sites, classes = 5 * patients[groups, 2], np.concatenate([np.ones(24, int), patients[:, 1]])
    _, held = split(0.25, groups, sites=sites, classes=classes, seed=seed)
    assert sorted(patients[np.unique(groups[held]), 1:].tolist()) == sorted(map(list, product(range(3), range(2))))


@pytest.mark.parametrize("seed", SEEDS)
def test_on_request_each_site_with_three_groups_gives_one(seed):
    sites = np.repeat([0, 1, 2, 3], [3, 3, 2, 4])
    _, usual = split(0.08, range(12), sites=sites, seed=seed)
    _, held = split(0.08, range(12), sites=sites, seed=seed, of_each_site=True)
    assert len(usual) == 1
    assert set(usual) <= set(held)
    assert sites[held].tolist() == sorted({0, 1, 3, *sites[usual]})


@pytest.mark.parametrize(
    ("size", "share", "is_large"), [(9, 0.2, True), (8, 0.2, False), (10, 0.5, False), (11, 0.5, True)]
)
def test_a_large_group_has_four_times_the_median_and_more_than_the_share(size, share, is_large):
    groups = np.repeat([9, 0, 1, 2, 3, 4], [size, 2, 2, 2, 2, 2])
    assert too_large(groups, share).tolist() == [is_large] * size + [False] * 10


@pytest.mark.parametrize(("size", "count"), [(20, 8), (80, 10)])
def test_in_place_of_a_large_group_the_others_give_the_share_of_all_rows_up_to_half_of_theirs(size, count):
    groups = np.repeat(np.arange(21), [1] * 10 + [size] + [1] * 10)
    sites, classes, replaced = groups % 2, groups // 2 % 2, 0
    for seed in range(12):
        _, usual = split(0.2, groups, sites=sites, classes=classes, seed=seed, keeps_large=False)
        kept, held = split(0.2, groups, sites=sites, classes=classes, seed=seed)
        assert sorted(kept + held) == list(range(len(groups)))
        if 10 in usual:
            replaced += 1
            assert (10 in groups[held], np.bincount(sites[held]).tolist()) == (False, [count // 2] * 2)
            assert abs(classes[held].sum() - count / 2) <= 1
        else:
            assert held == usual
    assert replaced


def test_a_group_that_is_large_only_among_the_others_may_be_held_out():
    groups = np.repeat(np.arange(7), [1000, 50, 1, 1, 1, 1, 1])
    replaced = [seed for seed in range(60) if 0 in split(0.1, groups, seed=seed, keeps_large=False)[1]]
    assert any(1 in groups[split(0.1, groups, seed=seed)[1]] for seed in replaced)


@pytest.mark.parametrize(
    ("groups", "share", "kept", "held"),
    [
        ("aabbccdded", 0.2, [0, 1, 2, 3, 4, 5, 6, 7], [8]),  # e is only late, and d would exceed the share
        ("aabbccdcdd", 0.3, [0, 1, 2, 3, 4, 5], [8, 9]),  # d has the larger part of late rows
        ("aaaaaabcde", 0.4, [0, 1, 2, 3, 4, 5], [6, 7, 8, 9]),
        ("ccccabbdab", 0.4, [0, 1, 2, 3, 4], [6, 7, 9]),  # d, and then b with two late rows of three
        ("aaaaaaabab", 0.3, [0, 1, 2, 3, 4, 5, 6], [7, 9]),
    ],
)
def test_with_groups_and_times_the_late_rows_of_the_latest_groups_are_held_out(groups, share, kept, held):
    for seed in (0, 1):
        assert split(share, list(map(ord, groups)), range(10), seed=seed) == (kept, held)


def test_folds_get_the_groups_of_each_site_and_rarest_stratum_in_turn():
    patients = np.array(list(product(range(3), range(3), range(2))))  # three of each stratum at each site
    groups = np.tile(np.arange(18), 2)
    strata = np.concatenate([np.full(18, 1), patients[:, 1]])
    sites = np.concatenate([patients[:, 2], np.zeros(18, int)])  # the first row decides
    folds = deal(3, 7 * groups, sites, strata)
    assert folds[:18].tolist() == folds[18:].tolist()
    assert sorted(np.column_stack([folds[:18], patients[:, 1:]]).tolist()) == patients.tolist()


def test_folds_do_not_follow_the_order_of_the_rows_and_stay_those_of_stored_runs():
    zeros = np.zeros(30, int)
    order = Randomness(0)("folds").permutation(30)
    assert deal(4, np.arange(30), zeros, zeros)[np.argsort(order)].tolist() == [n % 4 for n in range(30)]
