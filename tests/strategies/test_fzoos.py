"""FZooS and FedZO, whose clients only compute values of their loss."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from torch import Tensor
from torch.autograd.functional import jacobian

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.local_rules import Curriculum
from fedsim.optimizers import AdamW
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fzoos import NOISE, Features, FedZO, FZooS, Surrogate


class Synthetic(fedsim.Quadratic):
    """The quadratics of the paper's code: 0.1 / d (c u^2 + c' u + 1) with u = 20 x - 10, for x in [0, 1]^d."""

    values = 0
    """How many values the clients have computed."""

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        draws = np.random.default_rng(0).dirichlet(np.full(clients, 1 / clients), (2, self.dimension))
        c, linear = 1 + 0.5 * (draws.transpose(0, 2, 1) - 1 / clients)
        self.curvature, self.centres = 80 / self.dimension * c, 0.5 - linear / (40 * c)

    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        raise AssertionError("clients cannot compute gradients")

    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        self.values += 1
        return super().example_losses(x, client, batch)


def solve(strategy: fedsim.Strategy, problem: fedsim.Problem, rounds: int, **more: Any) -> fedsim.Run:
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem, stop=stop, clients=3, cohort=3, eval_every=rounds, **more)


def test_gradients_of_the_surrogate_and_of_the_features() -> None:
    """Against autograd and differences of the formulas in the paper, written down once more."""
    torch.manual_seed(0)
    points, x, length = torch.rand(30, 4).double(), torch.rand(4).double(), 0.7
    values = (points**2).sum(dim=1) + 5
    surrogate, phi = Surrogate(points, values, length), Features(4, 50, length)

    def kernel(a: Tensor, b: Tensor) -> Tensor:
        return torch.exp(-((a[:, None] - b[None]) ** 2).sum(dim=2) / (2 * length**2))

    solution = torch.linalg.solve(kernel(points, points) + NOISE * torch.eye(30).double(), values - values.mean())
    w = phi.fit(surrogate)

    def mean(x: Tensor) -> Tensor:
        return kernel(x[None], points)[0] @ solution

    for function, gradient in ((mean, surrogate.gradient(x)), (lambda x: phi(x[None])[0] @ w, phi.gradient(x, w))):
        torch.testing.assert_close(gradient, jacobian(function, x), rtol=1e-8, atol=1e-8)
        differences = [(function(x + 1e-5 * e) - function(x - 1e-5 * e)) / 2e-5 for e in torch.eye(4).double()]
        torch.testing.assert_close(gradient, torch.stack(differences), rtol=1e-5, atol=1e-5)
    # The trace of d d' k(x, x) - J^T (K + s^2 I)^-1 J.
    j = jacobian(lambda x: kernel(x[None], points)[0], x)
    covariance = torch.eye(4) / length**2 - j.T @ torch.linalg.solve(
        kernel(points, points) + NOISE * torch.eye(30).double(), j
    )
    torch.testing.assert_close(surrogate.uncertainty(x[None])[0], covariance.trace(), rtol=1e-6, atol=1e-8)
    many = Features(4, 20_000, length)
    torch.testing.assert_close(many(points) @ many(points).T, kernel(points, points), rtol=0, atol=0.03)


def test_fzoos_needs_fewer_values_than_random_differences() -> None:
    distances, values = [], []
    steps = fedsim.LocalSGD(lr=0.02, steps=5, optimizer=AdamW(weight_decay=0.0))
    # FedZO gets a few more values: with as many rounds, or with as many values per step.
    for strategy, rounds in ((FZooS(steps), 5), (FedZO(steps, directions=11), 5), (FedZO(steps, directions=5), 10)):
        problem = Synthetic(20)
        run = solve(strategy, problem, rounds)
        distances.append(run.metrics.distance.iloc[-1])
        values.append(problem.values)
    assert values[0] <= min(values[1:])
    assert distances[0] < min(distances[1:]) / 5


def test_with_all_directions_fedzo_is_fedavg() -> None:
    """Differences of a quadratic are its gradient plus r / 2 sum_j (v_j^T A v_j) v_j, which vanishes with r."""
    rule, problem = fedsim.LocalSGD(lr=0.3, steps=4, momentum=0.5), fedsim.Quadratic(6)
    exact = solve(FedAvg(rule, "uniform"), problem, 5).model["x"]
    for radius in (1e-2, 1e-4):
        found = solve(FedZO(rule, radius=radius), problem, 5).model["x"]
        torch.testing.assert_close(found, exact, rtol=0, atol=5 * radius)


@pytest.mark.parametrize("method", [FZooS, FedZO])
def test_they_send_what_their_file_says_and_resume_to_the_same_bits(
    method: type[fedsim.Strategy], tmp_path: Path
) -> None:
    def once(**more: Any) -> fedsim.Run:
        return solve(method(fedsim.LocalSGD(lr=0.02, steps=2), noise=0.01), Synthetic(4), 4, **more)

    run = once()
    assert hashes(interrupted(once, tmp_path, lambda sim: sim.round == 2)) == hashes(run)
    applied = run.events[run.events.outcome == "applied"]
    numbers = 4 + 500 if method is FZooS else 4  # d + M in both directions, in two exchanges
    assert applied.down_bytes.sum() == applied.up_bytes.sum() == 4 * 3 * numbers * 8


def test_a_curriculum_is_rejected_because_values_are_those_of_all_examples() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"Curriculum: overrides make_steps, which this strategy replaces"):
        FZooS(Curriculum())


def test_a_length_whose_square_is_zero_is_rejected() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"length=1e-200: must be a number > 1e-100"):
        FZooS(length=1e-200)


def test_surrogates_far_from_the_origin_are_as_exact_as_others() -> None:
    points = torch.from_numpy(np.random.default_rng(0).uniform(size=(50, 3))).mul(1024).round() / 1024
    values, far = points.square().sum(dim=1), 2.0**20
    near_gradient = Surrogate(points, values, 1.0).gradient(points[0])
    torch.testing.assert_close(Surrogate(points + far, values, 1.0).gradient(points[0] + far), near_gradient)


def test_only_directions_that_exist_take_time() -> None:
    times = [solve(FedZO(directions=q), fedsim.Quadratic(4), 1).summary["time"] for q in (4, 1000)]
    assert times[0] == times[1]
