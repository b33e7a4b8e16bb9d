"""The laws of the partitions by label and by what else is known: each one against its own."""

from __future__ import annotations

from collections import Counter
from itertools import permutations

import numpy as np
import pytest
from scipy.stats import beta, chisquare, kstest
from support.spreads import balanced, counted, law_holds, parts_of

from fedsim.core.randomness import Randomness
from fedsim.data.partitions import (
    AppflClass,
    DualDirichlet,
    LabelTable,
    Natural,
    Pathological,
    log_dirichlet,
)

# ---- by label --------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["random", "deterministic", "first-deterministic"])
@pytest.mark.parametrize("classes_per_client", [1, 3, 10])
def test_pathological_clients_hold_exactly_so_many_classes(mode: str, classes_per_client: int) -> None:
    counts = counted(Pathological(classes_per_client, mode), balanced(6007), 40)
    held = counts > 0
    assert (held.sum(axis=1) == classes_per_client).all()
    for label in range(10):
        cut = counts[held[:, label], label]
        assert len(cut) == 0 or cut.max() - cut.min() <= 1
        assert cut.sum() in (0, 600, 601)
    wanted = (np.arange(40)[:, None] + np.arange(classes_per_client)) % 10
    if mode == "deterministic":
        assert np.array_equal(np.sort(wanted, axis=1), np.nonzero(held)[1].reshape(40, -1))
    if mode == "first-deterministic":
        assert held[np.arange(40), np.arange(40) % 10].all()


@pytest.mark.parametrize(("mode", "others"), [("random", 10), ("first-deterministic", 9)])
def test_pathological_classes_are_any(mode: str, others: int) -> None:
    held = counted(Pathological(3, mode), balanced(40_000), 4000) > 0
    if mode != "random":
        held[np.arange(4000), np.arange(4000) % 10] = False
    # Without replacement every class has the same chance; pairs too.
    assert law_holds(chisquare(held.sum(axis=0)).pvalue)
    pairs = (held[:, :, None] & held[:, None, :]).sum(axis=0)[np.triu_indices(10, 1)]
    left = 3 if mode == "random" else 2
    expected = 4000 * left * (left - 1) / (others * (others - 1))
    if mode != "random":
        expected *= 0.8  # neither of the two may be the first
    assert abs(pairs - expected).max() < 4.5 * np.sqrt(expected)


def test_pathological_clients_have_the_same_classes_in_any_population() -> None:
    few, many = (counted(Pathological(2), balanced(6000), clients) > 0 for clients in (30, 300))
    assert np.array_equal(few, many[:30])


def test_pathological_rounding_favours_no_client() -> None:
    # 20 clients share 110 examples of each class: cut in one order, the same ten would get one more every time.
    sizes = Pathological(10, "deterministic").split(balanced(1100), 20, Randomness(0)).sizes
    assert sizes.min() > 50
    assert sizes.max() < 60


def test_log_dirichlet_has_the_moments_of_its_law() -> None:
    concentration = np.array([0.05, 0.5, 2.0])
    total = concentration.sum()
    shares = np.exp(log_dirichlet(np.tile(concentration, (40_000, 1)), Randomness(0)("x").generator()))
    assert np.allclose(shares.sum(axis=1), 1)
    for found, expected in (
        (shares, concentration / total),
        (shares**2, concentration * (concentration + 1) / (total * (total + 1))),
    ):
        assert (abs(found.mean(axis=0) - expected) < 4.5 * found.std(axis=0) / 200).all()
    tiny = log_dirichlet(np.full((9, 4), 1e-9), Randomness(1)("x").generator())
    assert np.isfinite(tiny).all()


# ---- by what else is known -------------------------------------------------------------------------


def test_natural_clients_are_the_ids() -> None:
    ids = np.array([5, 9, 5, 2, 9, 9, 2, 5, 7])
    table = LabelTable(np.zeros(9, dtype=np.int64), 1, ids)
    parts = parts_of(Natural().split(table, 4, Randomness(0)))
    assert {tuple(part) for part in parts} == {(0, 2, 7), (1, 4, 5), (3, 6), (8,)}
    parts = parts_of(Natural(2).split(table, 3, Randomness(0)))
    assert {tuple(part) for part in parts} == {(0, 2, 7), (1, 4, 5), (3, 6)}
    parts = parts_of(Natural(3).split(table, 1, Randomness(0)))
    assert tuple(parts[0]) in {(0, 2, 7), (1, 4, 5)}


def test_natural_clients_are_the_same_in_any_population_and_any_of_them() -> None:
    table = LabelTable(np.zeros(60, dtype=np.int64), 1, np.arange(60) % 12)
    taken = np.zeros(12)
    for seed in range(600):
        few, many = (parts_of(Natural().split(table, clients, Randomness(seed))) for clients in (4, 9))
        assert all(np.array_equal(a, b) for a, b in zip(few, many, strict=False))
        taken[[part[0] % 12 for part in few]] += 1
    assert law_holds(chisquare(taken).pvalue)


# ---- APPFL -----------------------------------------------------------------------------------------

BOUNDS = {1: (10, 10), 2: (7, 8), 3: (6, 8), 4: (5, 7), 5: (5, 6), 6: (4, 6), 7: (4, 5), 8: (3, 5), 100: (3, 5)}


@pytest.mark.parametrize("clients", BOUNDS)
def test_appfl_clients_keep_to_the_table_and_hold_all_classes(clients: int) -> None:
    seen = set()
    for seed in range(40):
        held = counted(AppflClass(), balanced(6000), clients, seed) > 0
        assert held.any(axis=0).all()
        seen |= set(held.sum(axis=1).tolist())
    minimum, maximum = BOUNDS[clients]
    assert seen == set(range(minimum, maximum + 1))


def test_appfl_clients_have_any_number_of_classes_within_the_bounds_and_any_classes() -> None:
    held = counted(AppflClass(2, 6), balanced(60_000), 3000) > 0
    assert law_holds(chisquare(np.bincount(held.sum(axis=1), minlength=7)[2:]).pvalue)
    assert abs(held.mean(axis=0) - 0.4).max() < 4.5 * np.sqrt(0.4 * 0.6 / 3000)


def test_appfl_draws_until_every_class_is_held() -> None:
    # One class each, as many clients as classes: only permutations are left, all of them as likely.
    found = Counter(
        tuple(counted(AppflClass(1, 1), balanced(9, 3), 3, seed).argmax(axis=1).tolist()) for seed in range(500)
    )
    assert set(found) == set(permutations(range(3)))
    assert law_holds(chisquare(list(found.values())).pvalue)


def test_appfl_cuts_by_normal_weights() -> None:
    sizes = AppflClass().split(balanced(400_000, 1), 2000, Randomness(0)).sizes
    weights = sizes * 10 / 200  # N(10, 3) but for one in two thousand
    assert kstest(weights, "norm", args=(10, 3)).pvalue > 1e-3
    # As many holders as examples: one for each, whatever the weights.
    assert AppflClass().split(balanced(50, 1), 50, Randomness(0)).sizes.tolist() == [1] * 50


def test_appfl_given_bounds_move_the_other() -> None:
    assert AppflClass(maximum_classes=2).bounds(100, 10) == (2, 2)
    assert AppflClass(minimum_classes=8).bounds(100, 10) == (8, 8)
    assert AppflClass().bounds(100, 4) == (3, 4)
    assert AppflClass().bounds(1, 2) == (2, 2)


def test_dual_dirichlet_sizes_of_one_class_are_a_beta_law() -> None:
    # One class, two clients: the share of the first is Beta(alpha1 / 2, alpha1 / 2), exactly.
    table = balanced(10_000, 1)
    shares = [DualDirichlet(5.0, minimum=0).split(table, 2, Randomness(seed)).sizes[0] / 10_000 for seed in range(300)]
    assert kstest(shares, beta(2.5, 2.5).cdf).pvalue > 1e-3


def test_dual_dirichlet_with_even_mixes_has_dirichlet_sizes() -> None:
    clients, found = 20, []
    for seed in range(150):
        sizes = DualDirichlet(8.0, 1e9, 0).split(balanced(5000), clients, Randomness(seed)).sizes / 5000
        found.append((sizes**2).sum())
    a = 8.0 / clients
    error = np.std(found) / np.sqrt(len(found))
    assert np.mean(found) == pytest.approx((a + 1) / (clients * a + 1), abs=4 * error + 1e-3)


def test_dual_dirichlet_mixes_follow_the_class_frequencies() -> None:
    # Even sizes and many clients: sum_k p_k q_kj is the frequency, and each client's mix is its q_i.
    sizes, alpha = np.array([85_000, 10_000, 5_000]), 4.0
    prior = sizes / 100_000
    counts = counted(DualDirichlet(1e9, alpha, 0), LabelTable(np.repeat([0, 1, 2], sizes), 3), 1000)
    mix = counts / counts.sum(axis=1, keepdims=True)
    expected = prior * (1 - prior) / (alpha + 1) + prior**2
    error = (mix**2).std(axis=0) / np.sqrt(1000)
    assert (abs((mix**2).mean(axis=0) - expected) < 4 * error).all()
    assert counts.sum(axis=0).tolist() == sizes.tolist()


def test_dual_dirichlet_treats_clients_alike() -> None:
    sizes = np.array([DualDirichlet().split(balanced(600), 6, Randomness(seed)).sizes for seed in range(600)])
    error = sizes.std(axis=0) / np.sqrt(600)
    assert (abs(sizes.mean(axis=0) - 100) < 4 * error).all()
