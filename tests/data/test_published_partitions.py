"""Partitions as papers have them: with equal sizes, the same for all seeds, or from a file."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.stats import ks_2samp
from support.spreads import balanced, counted, law_holds

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import partitions
from fedsim.problems import models


def rows(partition, seed=0, clients=3, **more):
    x, y = np.arange(200.0)[:, None], np.arange(200) % 10
    problem = fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x, y), models.Logistic(), partition, **more)
    problem.prepare(clients, Randomness(seed))
    return [problem.rows(each).tolist() for each in range(clients)]


@pytest.mark.parametrize("alpha", [1e-9, 0.3, 1e9])
def test_equal_dirichlet_uses_each_example_once(alpha):
    found = rows(partitions.EqualDirichlet(alpha), validation=0)
    assert sorted(map(len, found)) == [66, 67, 67]
    assert sorted(np.concatenate(found)) == list(range(200))


def test_equal_dirichlet_has_the_skew_of_a_plain_loop():
    generator, counts, left = np.random.default_rng(0), np.zeros((200, 10)), np.full(10, 400)
    shares = generator.dirichlet(np.full(10, 0.3), 200)
    while left.any():
        client = generator.choice(np.flatnonzero(counts.sum(axis=1) < 20))
        weights = shares[client] * (left > 0)
        label = generator.choice(10, p=weights / weights.sum())
        counts[client, label] += 1
        left[label] -= 1
    found = counted(partitions.EqualDirichlet(0.3), balanced(4000), 200)
    assert law_holds(ks_2samp(found.max(axis=1), counts.max(axis=1), method="asymp").pvalue)


@pytest.mark.parametrize("name", ["Iid", "Dirichlet", "EqualDirichlet", "Shard", "Pathological", "Sampled"])
def test_a_seed_of_its_own_gives_all_runs_the_examples_of_that_seed(name):
    kind = getattr(partitions, name)
    wanted = rows(kind(), seed=7, client_test=0.2)
    assert rows(kind(seed=7), seed=1, client_test=0.2) == wanted != rows(kind(), seed=1, client_test=0.2)


def test_the_seed_of_a_subclass_stays_its_own():
    class Mine(partitions.Iid):
        def __init__(self, seed):
            self.seed = seed
            super().__init__()

    assert Mine(7).seed == 7
    assert rows(Mine(7), seed=1) == rows(partitions.Iid(), seed=1)
