"""``privacy.correlation``: later noise cancels earlier noise, and the accountant is that of the matrix mechanism."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.small_runs import small

import fedsim
from fedsim import Accountant, ConfigError, GaussianNoise, Round
from fedsim.communication.privacy import PrivateMean, epsilon
from fedsim.core.randomness import Randomness
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


def matrix_cost(updates, correlation):
    """``||C m||^2`` for the updates ``m [models, clients]``, with so many further models that no more matter."""
    t = np.arange(len(updates) + 400)
    matrix = np.tril(correlation ** np.abs(t[:, None] - t))[:, : len(updates)]
    return np.square(matrix @ updates).sum(axis=0)


@pytest.mark.parametrize("correlation", [0.0, 0.5, 0.9])
def test_the_costs_are_those_of_the_matrix(correlation):
    updates = np.random.default_rng(0).poisson(0.4, (30, 5))
    accountant = Accountant(GaussianNoise(correlation=correlation), 5)
    for counts in updates:
        accountant.count_release(np.repeat(np.arange(5), counts))
    assert accountant.costs == pytest.approx(matrix_cost(updates, correlation), rel=1e-12)


def test_the_sum_of_the_noise_has_the_stated_variance():
    mean = PrivateMean(GaussianNoise(clip=0.5, noise_multiplier=3, correlation=0.8), 1, Randomness(0))
    total = sum(mean([torch.zeros(20_000)], [1.0]) for _ in range(26))
    assert float(total.var()) == pytest.approx(1.5**2 * (1 + 25 * 0.2**2), rel=0.05)  # five standard errors


@pytest.mark.parametrize(
    ("strategy", "limit", "rounds"),
    [
        (lambda: FedBuff(weighting="uniform"), {"budget": 8, "noise_multiplier": 10}, 500),
        (lambda: FedAvg(weighting="uniform"), {"epsilon": 8}, 6),
        (lambda: FedAvg(weighting="uniform", round=Round(sampling="binomial")), {"epsilon": 8}, 6),
    ],
)
def test_a_run_keeps_its_limit_without_amplification(strategy, limit, rounds):
    privacy = GaussianNoise(clip=0.01, correlation=0.6, **limit)
    run = fedsim.simulate(strategy(), small(), clients=8, cohort=3, privacy=privacy, stop=fedsim.Stop(rounds=rounds))
    applied, updates = run.events.query("outcome == 'applied'"), np.zeros((run.summary["version"], 8))
    np.add.at(updates, (applied["applied_version"].astype(int), applied["client"]), 1)
    noise = run.guarantee.noise_multiplier / (2 if run.guarantee.neighbours == "replace" else 1)
    assert run.guarantee.epsilon == pytest.approx(epsilon(matrix_cost(updates, 0.6).max(), noise, 1e-5))
    assert (7.99 if "epsilon" in limit else 0) < run.guarantee.epsilon <= 8


@pytest.mark.parametrize("other", [{"noise_by": "client"}, {"quantile": 0.5}, {"correlation": 1}])
def test_settings_without_this_guarantee_are_rejected(other):
    with pytest.raises(ConfigError, match="correlation"):
        GaussianNoise(**{"correlation": 0.5} | other)


def test_a_branch_costs_what_the_earlier_updates_add_to_all_later_models():
    updates, accountant = np.array([[1, 0], [2, 1], [0, 1]]), Accountant(GaussianNoise(correlation=0.7), 2)
    for counts in updates:
        accountant.count_release(np.repeat(np.arange(2), counts))
    so_far = np.square(np.array([[1, 0, 0], [0.7, 1, 0], [0.49, 0.7, 1]]) @ updates).sum(axis=0)
    assert accountant.cost_of_branch() == pytest.approx(matrix_cost(updates, 0.7) - so_far)


def test_noise_from_before_a_restart_is_cancelled_once():
    restarted, plain = (PrivateMean(GaussianNoise(correlation=0.5), 1, Randomness(0)) for _ in range(2))
    restarted._carried = 0, torch.ones(3, dtype=torch.float64)
    for cancelled in (0.5, 0.0):
        ours, theirs = (mean([torch.zeros(3)], [1.0]) for mean in (restarted, plain))
        torch.testing.assert_close(theirs - ours, torch.full((3,), cancelled))
