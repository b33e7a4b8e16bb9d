"""Gaussian processes and SLIM-KL against formulas in numpy, conditions of optimality, and ADMM with exact solutions."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from support import hashes, interrupted, simulate
from support.every_strategy import run

import fedsim
from fedsim import ConfigError, Dataset, Quadratic, Stop
from fedsim.client.context import ConvexBound
from fedsim.core.randomness import Randomness
from fedsim.problems.gaussian_process import GaussianProcess
from fedsim.strategies.slim_kl import SlimKL

Vector = NDArray[np.float64]

CLIENTS, A, NOISE = 3, 6, 0.1


@cache
def data() -> Dataset:
    """Two waves of periods 5 and 10, with noise."""
    x = np.arange(60.0)[:, None]
    y = 3 + np.sin(0.4 * np.pi * x[:, 0]) + 2 * np.cos(0.2 * np.pi * x[:, 0] + 1)
    y += 0.3 * np.random.default_rng(0).normal(size=60)
    return Dataset.from_arrays(x[:45], y[:45], x_test=x[45:], y_test=y[45:], targets="numbers", scaling="none")


def process(clients: int = CLIENTS, **settings: Any) -> GaussianProcess:
    made = GaussianProcess(**{"data": data(), "frequencies": A, "width": 0.01, "noise": NOISE, **settings})
    made.prepare(clients, Randomness(0))
    return made


def by_hand(made: GaussianProcess, client: int) -> tuple[Vector, Vector]:
    """The kernels ``[A, n, n]`` and the targets ``[n]`` of a client."""
    rows = made.training_rows(np.array([client])).numpy()
    x, y = data().train_x.numpy()[:, 0], data().train_y.numpy()
    distance = x[rows, None] - x[rows]
    waves = [np.cos(2 * np.pi * q * distance) for q in np.linspace(0, 0.5, A)]
    return np.array(waves) * np.exp(-2 * (np.pi * 0.01 * distance) ** 2), ((y - y.mean()) / y.std())[rows]


def gradients(kernels: Vector, y: Vector, w: Vector) -> tuple[Vector, Vector]:
    """The gradients of ``y^T C^-1 y`` and of ``log det C``."""
    inverse = np.linalg.inv(np.einsum("a,aij->ij", w, kernels) + NOISE * np.eye(len(y)))
    fit = -np.array([y @ inverse @ k @ inverse @ y for k in kernels])
    return fit, np.array([np.trace(inverse @ k) for k in kernels])


def test_losses_gradients_bounds_and_predictions_are_those_of_the_formulas() -> None:
    made, random = process(), np.random.default_rng(1)
    w, other = random.uniform(size=(2, A))
    kernels, y = by_hand(made, 1)
    n = len(y)

    def loss(w: Vector) -> float:
        covariance = np.einsum("a,aij->ij", w, kernels) + NOISE * np.eye(n)
        return float(y @ np.linalg.inv(covariance) @ y + np.linalg.slogdet(covariance)[1]) / n

    fit, spread = gradients(kernels, y, w)
    bound = made.convex_bound(torch.from_numpy(w), 1)
    value, gradient, _ = bound(torch.from_numpy(w))
    assert float(value) == pytest.approx(loss(w), rel=1e-12)
    np.testing.assert_allclose(gradient, (fit + spread) / n, rtol=1e-11)
    np.testing.assert_allclose(made.gradient(torch.from_numpy(w), 1, None, 0), gradient, rtol=1e-12)
    value, gradient, hessian = bound(torch.from_numpy(other))
    assert float(value) > loss(other)
    np.testing.assert_allclose(gradient, (gradients(kernels, y, other)[0] + spread) / n, rtol=1e-11)
    inverse = np.linalg.inv(np.einsum("a,aij->ij", other, kernels) + NOISE * np.eye(n))
    expected = [[2 * y @ inverse @ k @ inverse @ m @ inverse @ y / n for m in kernels] for k in kernels]
    np.testing.assert_allclose(hessian, expected, rtol=1e-10, atol=1e-12)

    x, targets = (np.concatenate([getattr(data(), f"{part}_{each}") for part in ("train", "test")]) for each in "xy")
    distance = x - x.T
    kernel = sum(v * np.cos(2 * np.pi * q * distance) for v, q in zip(w, np.linspace(0, 0.5, A), strict=True))
    kernel = kernel * np.exp(-2 * (np.pi * 0.01 * distance) ** 2)
    mean = targets[:45].mean()
    predicted = mean + kernel[45:, :45] @ np.linalg.solve(kernel[:45, :45] + NOISE * np.eye(45), targets[:45] - mean)
    found = made.evaluate(torch.from_numpy(w))
    assert found["mse"] == pytest.approx(((predicted - targets[45:]) ** 2).mean(), rel=1e-10)


def learn(strategy: fedsim.Strategy, rounds: int, clients: int = CLIENTS, **more: Any) -> fedsim.Run:
    made = GaussianProcess(data(), frequencies=A, width=0.01, noise=NOISE)
    return fedsim.simulate(strategy, made, stop=Stop(rounds=rounds), clients=clients, **more)


def test_one_client_descends_to_a_stationary_point_of_its_likelihood() -> None:
    done = learn(SlimKL(rho=1e-3, steps=4), 10, clients=1)
    assert (np.diff(done.metrics.loss) <= 1e-13).all()
    w = done.model["weights"].numpy()
    fit, spread = gradients(*by_hand(process(1), 0), w)
    assert np.abs(np.minimum(w, (fit + spread) / np.abs(fit).max())).max() < 1e-10
    assert np.count_nonzero(w) < A
    assert done.metrics.mse.iloc[-1] < 0.3 * done.metrics.mse.iloc[0]


def test_the_first_step_minimises_the_bound_over_each_block() -> None:
    rho, blocks, sent = 0.7, 4, {}
    done = learn(SlimKL(rho, 1, blocks), 1, observer=lambda sim: sent.update(sim.client_states("model")))
    made = process()
    for client, zeta in sent.items():
        kernels, y = by_hand(made, client)
        _, spread = gradients(kernels, y, np.zeros(A))
        for block in np.array_split(np.arange(A), blocks):
            w = np.zeros(A)
            w[block] = zeta[block]
            slope = (gradients(kernels, y, w)[0] + spread + rho * w)[block]
            assert np.abs(np.minimum(w[block], slope / spread[0])).max() < 1e-10
    np.testing.assert_allclose(done.model["weights"], sum(sent.values()) / CLIENTS, rtol=1e-14)


class Sum(Quadratic):
    """f(z) = 1/2 (sum z - 1)^2: if each of 4 blocks minimises it alone, the sum is 4."""

    def convex_bound(self, x: torch.Tensor, client: int) -> ConvexBound:
        return lambda z: (0.5 * (z.sum() - 1) ** 2, (z.sum() - 1).expand(4), z.new_ones((4, 4)))

    def unused_settings(self) -> dict[str, str]:
        return {}


def test_blocks_that_would_overshoot_together_make_a_shorter_step() -> None:
    done = simulate(SlimKL(1e-9, steps=1), Stop(rounds=1), Sum(4), clients=1)
    np.testing.assert_allclose(done.model["x"], 0.25, rtol=1e-8)


# ---- the exchange ------------------------------------------------------------------------------------


class Bowls(Quadratic):
    """Quadratics, whose bounds are the functions themselves, so that one step solves a client's problem exactly."""

    def convex_bound(self, x: torch.Tensor, client: int) -> ConvexBound:
        a, b = torch.from_numpy(self.curvature[client]), torch.from_numpy(self.centres[client])
        return lambda z: (0.5 * a @ (z - b) ** 2, a * (z - b), a.diag())

    def unused_settings(self) -> dict[str, str]:
        return {}


def test_exact_exchange_is_admm_and_finds_the_minimum_of_the_sum() -> None:
    rho, m = 0.8, 5
    done = simulate(SlimKL(rho, 1, 1), Stop(rounds=12), made := Bowls(), clients=m)
    a, b, theta, dual = made.curvature, made.centres, np.zeros(10), np.zeros((m, 10))
    for round in range(5000):
        zeta = np.maximum((a * b - dual + rho * theta) / (a + rho), 0)
        theta = (zeta + dual / rho).mean(axis=0)
        dual = dual + rho * (zeta - theta)
        if round == 11:
            np.testing.assert_allclose(done.model["x"], theta, rtol=0, atol=1e-12)
    np.testing.assert_allclose(theta, np.maximum(made.optimum, 0), rtol=0, atol=1e-12)


def test_both_ends_compute_the_same_duals_and_all_that_is_sent_is_on_the_grid() -> None:
    grid, rounds = 0.02, 8

    def look(sim: Any) -> None:
        if 1 < sim.version == len(sim.strategy.seen) + 2:
            sim.strategy.seen.append(sim.version)
            for client, dual in sim.client_states("dual").items():
                zeta = sim.client_states("model")[client]
                assert torch.equal(dual, sim.strategy.dual[client])
                assert torch.equal(zeta, sim.strategy.zeta[client])
                for sent in (zeta, sim.model):
                    torch.testing.assert_close(sent / grid, (sent / grid).round(), rtol=0, atol=1e-9)

    strategy = SlimKL(0.8, 1, 1, grid)
    strategy.seen = []
    done = simulate(strategy, Stop(rounds=rounds), Bowls(), clients=3, observer=look)
    assert len(strategy.seen) == rounds - 1
    applied = done.events[done.events.outcome == "applied"]
    assert len(applied) == 3 * rounds
    assert set(applied[["down_bytes", "up_bytes"]].to_numpy().flat) == {10 * 2}


def test_the_error_is_of_the_order_of_the_grid() -> None:
    def error(grid: float) -> float:
        models: list[torch.Tensor] = []
        made, strategy = Bowls(), SlimKL(0.8, 1, 1, grid)
        simulate(strategy, Stop(rounds=45), made, clients=3, observer=lambda sim: models.append(sim.model))
        optimum = np.maximum(made.optimum, 0)
        return float(np.linalg.norm(np.array(models[-25:]) - optimum, axis=1).mean() / np.linalg.norm(optimum))

    coarse, fine = error(0.1), error(0.01)
    assert 0.005 < coarse < 0.1
    assert 5 < coarse / fine < 20


def test_mixing_the_periods_of_its_own_data_is_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    small = ["problem.frequencies=13", "clients=4", "partition=iid", "strategy.steps=1", "rounds=1"]
    run("slim_kl", "problem=gaussian_process", "data=temperatures", *small, out=tmp_path)
    assert "natural clients" not in caplog.text


def test_the_preset_learns_and_resumes(tmp_path: Path) -> None:
    def once(out: Path, **more: Any) -> fedsim.Run:
        small = ["problem.frequencies=13", "clients=3", "partition=natural", "strategy.steps=1", "rounds=4"]
        return run("slim_kl", "problem=gaussian_process", "data=temperatures", *small, out=out, **more)

    whole = once(tmp_path / "whole")
    assert whole.metrics.mse.iloc[-1] < 0.2 * whole.metrics.mse.iloc[0]
    assert hashes(interrupted(once, tmp_path / "parts", lambda sim: sim.round == 2)) == hashes(whole)


def test_other_problems_and_settings_without_effect_are_rejected(tmp_path: Path) -> None:
    for settings, line in (
        (
            ["problem=quadratic"],
            r"^problem: Quadratic has no convex bounds of its loss; take problem=gaussian_process ",
        ),
        (["problem=quadratic", "local.lr=1"], r"^local\.lr=1: strategy=slim_kl has no use for it; leave out local$"),
    ):
        with pytest.raises(ConfigError, match=line):
            run("slim_kl", *settings, "clients=4", out=tmp_path / "run")
