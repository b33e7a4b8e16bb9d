"""Every partition: nothing lost, nothing twice, whole sizes, and what is refused."""

from __future__ import annotations

import inspect
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.stats import chisquare
from support import ROOT
from support.spreads import Array, balanced, law_holds, parts_of

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import partitions
from fedsim.data.partitions import (
    AppflClass,
    Dirichlet,
    DualDirichlet,
    EqualDirichlet,
    FlwrDatasets,
    Iid,
    LabelTable,
    Natural,
    Partition,
    Pathological,
    Sampled,
    Shard,
    Size,
    apportion,
)

CONF = ROOT / "conf" / "partition"


# ---- all of them -----------------------------------------------------------------------------------


def every(clients: int, examples: int, classes: int, minimum: int) -> list[Partition]:
    """One or more of every kind that fit ``examples`` of ``classes`` classes."""
    some = min(2, classes)
    sizes = [(3 * client + 1) % (examples // clients + 1) for client in range(clients)]
    return [
        Iid(minimum),
        Dirichlet(0.2, minimum),
        Shard(1),
        Size(sizes),
        Size(fractions=[1 / clients] * clients),
        *(Pathological(some, mode) for mode in ("random", "deterministic", "first-deterministic")),
        AppflClass(1, classes),
        DualDirichlet(minimum=minimum),
        EqualDirichlet(),
        DualDirichlet(1e-9, 1e-9, minimum),
        Natural(1),
    ]


@st.composite
def cases(draw: st.DrawFn) -> tuple[Partition, LabelTable, int]:
    """A partition, and a table and clients that it can spread."""
    classes, clients = draw(st.integers(1, 5)), draw(st.integers(1, 8))
    first = draw(st.integers(0, 2))  # classes without examples before it, and one after
    extra = draw(st.lists(st.integers(0, classes - 1), max_size=60))
    labels = np.array([*(list(range(classes)) * 8), *extra], dtype=np.int64)[:: draw(st.sampled_from([1, -1]))] + first
    ids = np.arange(len(labels)) % draw(st.integers(8, 8 * classes)) * draw(st.sampled_from([1, 7, 11]))
    table = LabelTable(labels, classes + first + 1, ids)
    options = every(clients, len(labels), classes, draw(st.integers(0, len(labels) // clients)))
    return draw(st.sampled_from(options)), table, clients


def check_left_over(partition: Partition, table: LabelTable, parts: list[Array]) -> None:
    """Examples no one holds are those that the rule leaves out, and no others."""
    held = np.concatenate(parts)
    left = np.setdiff1d(np.arange(len(table)), held)
    if isinstance(partition, Size) and partition.sizes:
        assert len(left) == len(table) - sum(partition.sizes)
    elif isinstance(partition, Pathological):
        assert not set(table.labels[left]) & set(table.labels[held])
    elif isinstance(partition, Natural):
        assert table.ids is not None
        assert not set(table.ids[left]) & set(table.ids[held])
        assert [len(set(table.ids[part])) for part in parts] == [1] * len(parts)
    else:
        assert len(left) == 0


@settings(max_examples=400, deadline=None)
@given(cases(), st.integers(0, 2**32))
def test_nothing_is_lost_or_held_twice(case: tuple[Partition, LabelTable, int], seed: int) -> None:
    partition, table, clients = case
    spread = partition.split(table, clients, Randomness(seed))
    parts = parts_of(spread)
    held = np.concatenate(parts)
    assert len(parts) == clients
    assert spread.sizes.dtype == held.dtype == np.int64
    assert spread.sizes.tolist() == [len(part) for part in parts]
    assert len(np.unique(held)) == len(held)
    assert all((np.diff(part) > 0).all() for part in parts)
    assert spread.sizes.min() >= getattr(partition, "minimum", 0)
    check_left_over(partition, table, parts)


WIDE = balanced(3000, ids=np.arange(3000) // 30)


@pytest.mark.parametrize("partition", every(20, 3000, 10, 3), ids=lambda one: type(one).__name__)
def test_a_function_of_the_seed(partition: Partition) -> None:
    first, again, other = (parts_of(partition.split(WIDE, 20, Randomness(seed))) for seed in (1, 1, 2))
    assert all(np.array_equal(a, b) for a, b in zip(first, again, strict=True))
    assert not all(np.array_equal(a, b) for a, b in zip(first, other, strict=True))


def test_every_kind_is_tried_here() -> None:
    kinds = {one for one in vars(partitions).values() if inspect.isclass(one) and issubclass(one, Partition)}
    assert {type(one) for one in every(2, 100, 5, 1)} == kinds - {
        Partition,
        Sampled,
        partitions.FlwrDatasets,
        partitions.PartitionFile,
    }


def test_a_table_refuses_ids_of_another_length() -> None:
    with pytest.raises(ConfigError, match="ids to split by must be 3"):
        LabelTable(np.zeros(3, dtype=np.int64), 1, np.zeros(2, dtype=np.int64))


# ---- whole numbers ---------------------------------------------------------------------------------


def largest_remainder(total: int, weights: list[int]) -> list[int]:
    """The textbook's, in fractions."""
    exact = [Fraction(weight * total, sum(weights)) for weight in weights]
    shares = [int(each) for each in exact]
    order = sorted(range(len(weights)), key=lambda place: (shares[place] - exact[place], place))
    for place in order[: total - sum(shares)]:
        shares[place] += 1
    return shares


@given(st.integers(0, 10**6), st.lists(st.integers(0, 1000), min_size=1, max_size=30).filter(any))
def test_whole_shares_follow_the_largest_remainders(total: int, weights: list[int]) -> None:
    shares = apportion(total, np.array(weights, dtype=np.float64))
    assert shares.sum() == total
    exact = np.array(weights) * total / sum(weights)
    assert (abs(shares - exact) < 1 + 1e-9).all()
    remainders = exact - np.floor(exact)
    up = shares > exact + 1e-6
    down = (shares < exact - 1e-6) & ~up
    if up.any() and down.any():
        assert remainders[up].min() >= remainders[down].max() - 1e-6


@given(st.lists(st.integers(0, 50), min_size=1, max_size=12).filter(any), st.integers(0, 20), st.integers(0, 99))
def test_small_shares_are_raised_at_the_cost_of_the_largest(weights: list[int], minimum: int, more: int) -> None:
    total = minimum * len(weights) + more
    free, shares = (apportion(total, np.array(weights, dtype=np.float64), low) for low in (0, minimum))
    assert shares.sum() == total
    assert shares.min() >= minimum
    assert (shares[free <= minimum] == minimum).all()
    paid = shares < free
    if paid.any():  # who paid ends level with the largest that is left
        assert shares.max() - shares[paid].min() <= 1


def test_given_sizes_and_fractions() -> None:
    table = balanced(1000)
    assert Size([10, 0, 700]).split(table, 3, Randomness(0)).sizes.tolist() == [10, 0, 700]
    assert Size(fractions=[0.5, 0, 0.25]).split(table, 3, Randomness(0)).sizes.tolist() == [500, 0, 250]
    assert Size(fractions=[0.1] * 10).split(table, 10, Randomness(0)).sizes.tolist() == [100] * 10
    assert Size(fractions=[1 / 3] * 3).split(table, 3, Randomness(0)).sizes.tolist() == [334, 333, 333]
    held = np.concatenate(parts_of(Size([400]).split(table, 1, Randomness(0))))
    assert law_holds(chisquare(np.bincount(held // 250, minlength=4)).pvalue)  # any 400, not the first


# ---- refused ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Size(), "sizes: give one of two lists"),
        (lambda: Size([1], [0.5]), "sizes: give one of two lists"),
        (lambda: Size([]), "sizes=[]: must be a list of whole numbers"),
        (lambda: Size("12"), "sizes=12: must be a list"),
        (lambda: Size([3, -1]), "sizes[1]=-1: must be a whole number >= 0"),
        (lambda: Size([3, 1.5]), "sizes[1]=1.5: must be a whole number"),
        (lambda: Size(fractions=[0.5, 1.5]), "fractions[1]=1.5: must be a number >= 0 and <= 1"),
        (lambda: Size(fractions=[0.5, 0.6]), "fractions: must sum to a number > 0 and <= 1, they sum to 1.1"),
        (lambda: Size(fractions=[0, 0]), "fractions: must sum"),
        (lambda: Iid(-1), "minimum=-1"),
        (lambda: Pathological(0), "classes_per_client=0: must be a whole number >= 1"),
        (lambda: Pathological(2, "randm"), "assignment=randm: unknown name, did you mean 'random'?"),
        (lambda: Natural(0), "minimum=0"),
        (lambda: AppflClass(0), "minimum_classes=0"),
        (lambda: DualDirichlet(0), "alpha1=0"),
        (lambda: DualDirichlet(1, float("nan")), "alpha2=nan"),
        (lambda: FlwrDatasets("X", 3), "settings=3: must be names and values"),
    ],
)
def test_wrong_settings_are_refused(make: Any, words: str) -> None:
    with pytest.raises(ConfigError) as error:
        make()
    assert str(error.value).startswith(words)
    assert "\n" not in str(error.value)


PLAIN = balanced(50, 5)
SAME = LabelTable(np.arange(50) % 5, 5, np.arange(50) % 6)


@pytest.mark.parametrize(
    ("partition", "table", "clients", "words"),
    [
        (Iid(1), PLAIN, 51, "partition.minimum=1: clients=51 need 51 training examples, there are 50"),
        (DualDirichlet(minimum=6), PLAIN, 9, "partition.minimum=6: clients=9 need 54"),
        (Size([10, 20]), PLAIN, 3, "partition.sizes: 2 numbers for clients=3"),
        (Size([10, 41]), PLAIN, 2, "partition.sizes: sum to 51, there are 50 training examples"),
        (Size(fractions=[1]), PLAIN, 2, "partition.fractions: 1 numbers for clients=2"),
        (Pathological(6), PLAIN, 2, "partition.classes_per_client=6: the training examples have 5 classes"),
        (Pathological(5), PLAIN, 11, "clients=11: 11 of them would hold the same class, which has only 10"),
        (AppflClass(6), PLAIN, 3, "partition.minimum_classes=6: the training examples have 5"),
        (AppflClass(2, 6), PLAIN, 3, "partition.maximum_classes=6"),
        (AppflClass(3, 2), PLAIN, 3, "partition.minimum_classes=3: must not be above maximum_classes=2"),
        (AppflClass(1, 1), PLAIN, 4, "partition.maximum_classes=1: clients=4 cannot hold all 5 classes"),
        (Pathological(), LabelTable(np.zeros(0, dtype=np.int64), 2), 3, "partition: there are no training examples"),
        (Natural(), PLAIN, 3, "partition=natural: these data have no natural clients"),
        (Natural(9), SAME, 3, "clients=3: partition=natural has 2 with minimum=9 training examples"),
    ],
)
def test_impossible_shapes_are_refused(partition: Partition, table: LabelTable, clients: int, words: str) -> None:
    with pytest.raises(ConfigError) as error:
        partition.split(table, clients, Randomness(0))
    assert str(error.value).startswith(words)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(("partition", "most"), [(Iid(1), 50), (Iid(6), 8), (Natural(), 6), (Natural(9), 2)])
def test_too_many_clients_are_told_a_number_that_works(partition: Partition, most: int) -> None:
    with pytest.raises(ConfigError, match=f"; take clients={most} or fewer$"):
        partition.split(SAME, most + 1, Randomness(0))
    partition.split(SAME, most, Randomness(0))


@pytest.mark.parametrize("partition", [Iid(51), Natural(10)])
def test_a_minimum_that_no_client_can_have_is_named_as_the_remedy(partition: Partition) -> None:
    with pytest.raises(ConfigError, match=r"; lower partition\.minimum$"):
        partition.split(SAME, 1, Randomness(0))
