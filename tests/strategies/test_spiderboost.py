"""Private SpiderBoost: gradient descent without noise, its guarantee, and the noise of its differences."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.all_clients import simulate

import fedsim
from fedsim import Quadratic, Stop
from fedsim.communication.privacy import epsilon
from fedsim.strategies.spiderboost import SpiderBoost


def test_without_noise_it_is_gradient_descent() -> None:
    problem = Quadratic(dimension=5)
    run = simulate(SpiderBoost(lr=0.3, noise=0, bound=1e9, smoothness=1e9), problem, 25)
    x = np.zeros(5)
    for _ in range(25):
        x = x - 0.3 * (problem.curvature * (x - problem.centres)).mean(axis=0)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=0, atol=1e-12)


def test_its_guarantee_is_that_of_all_its_rounds() -> None:
    run = simulate(SpiderBoost(noise=5.0), Quadratic(dimension=5), 50)
    assert run.metrics.epsilon.iloc[-1] == pytest.approx(epsilon(50, 5.0 / 2, 1e-5))


def test_differences_get_less_noise_as_the_points_come_closer() -> None:
    """All gradients are 0 here, so that only noise moves the model."""
    problem = Quadratic(dimension=2000, spread=0.0)
    moves: list[torch.Tensor] = []
    strategy = SpiderBoost(lr=1e-3, period=100, noise=1.0, bound=1.0, smoothness=10.0)
    fedsim.simulate(
        strategy, problem, stop=Stop(rounds=4), clients=10, cohort=10, eval_every=0,
        observer=lambda sim: moves.append(strategy.v.clone()),
    )  # fmt: skip
    first, second = [each for i, each in enumerate(moves) if each.any() and not torch.equal(each, moves[i - 1])][:2]
    assert float(first.norm()) == pytest.approx(0.1 * 2000**0.5, rel=0.1)
    step = 1e-3 * float(first.norm())
    assert float((second - first).norm()) == pytest.approx(10 * step / 10 * 2000**0.5, rel=0.15)


def test_the_noise_of_differences_is_limited() -> None:
    """Otherwise long steps would lead to more noise, and this to longer steps."""
    run = simulate(SpiderBoost(lr=1.0, noise=1.0, smoothness=100.0), Quadratic(dimension=100, spread=0.0), 9)
    assert float(run.model["x"].norm()) < 100
