"""Federated PCA against an eigendecomposition and the equations of its paper, and the detection of anomalies."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted, needs
from support.every_strategy import run

import fedsim
from fedsim import ConfigError, Dataset, LocalSGD, Stop
from fedsim.core.randomness import Randomness
from fedsim.data.packaged import Shuttle
from fedsim.data.partitions import Natural
from fedsim.problems.convex import PrincipalComponents
from fedsim.strategies.fedpca import FedPE, FedPG

CLIENTS, P, K = 5, 8, 2


def data() -> Dataset:
    """Normal examples (class 1) near a subspace that differs between clients, and anomalies in all directions."""
    random = np.random.default_rng(0)
    ids = random.integers(CLIENTS, size=300)
    strength = np.array([3.0, 2.5, 1, 0.8, 0.5, 0.5, 0.3, 0.2])
    turned = np.linalg.qr(np.eye(P) + 0.05 * random.normal(size=(CLIENTS, P, P)))[0]
    x = 2 + np.einsum("np,npq->nq", strength * random.normal(size=(300, P)), turned[ids])
    y = (random.uniform(size=300) < 0.8).astype(int)
    x[y == 0] = 2 + 1.5 * random.normal(size=(int((y == 0).sum()), P))
    return Dataset(x[:200], y[:200], x[200:], y[200:], 2, train_ids=ids[:200])


def problem(clients: int = CLIENTS, **settings: Any) -> PrincipalComponents:
    made = PrincipalComponents(**{"data": data(), "partition": Natural(), "components": K, "normal": 1, **settings})
    made.prepare(clients, Randomness(0))
    return made


def test_the_optimum_and_the_scores_are_those_of_an_independent_pca() -> None:
    given, made = data(), problem()
    x, test = given.train_x.numpy()[given.train_y == 1], given.test_x.numpy()
    components = np.linalg.svd(x - x.mean(axis=0))[2][:K].T
    projection = components @ components.T
    np.testing.assert_allclose(made.optimum @ made.optimum.T, projection, atol=1e-12)
    scores = (((test - x.mean(axis=0)) @ (np.eye(P) - projection)) ** 2).sum(axis=1)
    normal, anomalies = scores[given.test_y == 1], scores[given.test_y == 0]
    found = made.evaluate(torch.from_numpy(components).flatten())
    assert found["auc"] == pytest.approx((anomalies[:, None] > normal).mean(), abs=1e-12)
    assert found["auc"] > 0.8
    variance = np.cov(x.T)
    assert found["loss"] == pytest.approx(1 - np.trace(projection @ variance) / np.trace(variance), abs=1e-12)
    assert found["distance"] < 1e-24


def test_gradients_are_those_of_the_loss() -> None:
    made = problem()
    x = torch.from_numpy(np.random.default_rng(1).normal(size=P * K)).requires_grad_()
    for batch in (None, torch.tensor([3, 0, 4])):
        (expected,) = torch.autograd.grad(made.example_losses(x, 2, batch).mean(), x)
        torch.testing.assert_close(made.gradient(x.detach(), 2, batch, 0), expected, rtol=1e-12, atol=1e-12)
    losses = torch.cat([made.example_losses(x.detach(), client) for client in range(CLIENTS)])
    assert made.evaluate(x.detach())["loss"] == pytest.approx(float(losses.mean()), rel=1e-12)


def simulate(strategy: FedPE, rounds: int, **more: Any) -> fedsim.Run:
    made, stop = PrincipalComponents(data(), Natural(), K, normal=1), Stop(rounds=rounds)
    return fedsim.simulate(
        strategy, made, stop=stop, **{"clients": CLIENTS, "cohort": CLIENTS, "eval_every": 5, **more}
    )


@pytest.mark.parametrize("method", ["FEDPE", "grassmann", "stiefel"])
def test_rounds_of_all_clients_are_those_of_the_paper(method: str) -> None:
    made, rho, eta, identity = problem(), 0.5, 0.1, np.eye(K)
    examples = [made.features[made.training_rows(np.array([i]))].numpy() for i in range(CLIENTS)]
    moments, share = [x.T @ x / len(x) for x in examples], made.samples / made.samples.sum()
    z = made.initial().view(P, K).numpy()

    def h(u: np.ndarray) -> np.ndarray:
        return np.maximum(u.T @ u - identity, 0) ** 2

    us, ys, ts = [z] * CLIENTS, [np.zeros((P, K))] * CLIENTS, [np.zeros((K, K))] * CLIENTS
    for round in range(4):
        for i, moment in enumerate(moments):
            if round:
                ys[i], ts[i] = ys[i] + rho * (us[i] - z), ts[i] + rho * h(us[i])
            for _ in range(5):
                u = us[i]
                rest = np.eye(P) - u @ u.T
                g = -2 * (rest @ moment + moment @ rest) @ u + ys[i] + rho * (u - z)
                if method != "FEDPE":
                    turn = u @ (u.T @ g - g.T @ u) / 2 if method == "stiefel" else 0
                    a = u - eta * (rest @ g + turn)
                    us[i] = a @ np.linalg.inv(np.linalg.cholesky(a.T @ a).T)  # the only R with a positive diagonal
                else:
                    us[i] = u - eta * (g + 4 * u @ ((ts[i] + rho * h(u)) * np.maximum(u.T @ u - identity, 0)))
        z = sum(p * u for p, u in zip(share, us, strict=True))
    local = LocalSGD(lr=0.1, steps=5, batch_size=None)
    strategy = FedPE(local) if method == "FEDPE" else FedPG(local, manifold=method)
    np.testing.assert_allclose(simulate(strategy, 4).model["components"], z, atol=1e-12)


LOCAL = LocalSGD(lr=0.1, steps=30, batch_size=None)


@pytest.mark.parametrize(
    ("strategy", "cohort", "rounds", "angle"),
    [
        (FedPE(LOCAL), CLIENTS, 20, 1e-3),
        (FedPG(LOCAL), CLIENTS, 20, 1e-2),
        (FedPG(LOCAL, manifold="stiefel"), CLIENTS, 20, 1e-4),
        (FedPE(LOCAL), 2, 60, 1e-3),
        (FedPG(LOCAL, manifold="stiefel"), 2, 60, 1e-3),
    ],
)
def test_clients_find_the_pooled_pca(strategy: FedPE, cohort: int, rounds: int, angle: float) -> None:
    run = simulate(strategy, rounds, cohort=cohort)
    assert run.metrics.distance.iloc[0] > 0.5
    assert run.metrics.distance.iloc[-1] < angle**2  # the sum of the squared sines of the angles between the subspaces
    assert run.metrics.auc.iloc[-1] > 0.8


@pytest.mark.parametrize("name", ["fedpe", "fedpg"])
def test_presets_learn_resume_and_send_one_matrix_each_way(name: str, tmp_path: Path) -> None:
    def once(out: Path, **more: Any) -> fedsim.Run:
        usual = ["problem=pca", "data=digits", "local.batch_size=null", "local.steps=10"]
        small = ["clients=4", "cohort=2", "rounds=6", "eval_every=6"]
        return run(name, *usual, *small, out=out, **more)

    whole = once(tmp_path / "whole")
    assert whole.metrics.loss.iloc[-1] < 0.95 * whole.metrics.loss.iloc[0]
    applied = whole.events[whole.events.outcome == "applied"]
    assert set(applied[["down_bytes", "up_bytes"]].to_numpy().flat) == {64 * K * 8}
    assert hashes(interrupted(once, tmp_path / "parts", lambda sim: sim.round == 3)) == hashes(whole)


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"components": P}, rf"^problem\.components={P}: must be less than the {P} features of data$"),
        ({"normal": 7}, r"^problem\.normal=7: data needs examples of this class"),
    ],
)
def test_unsuitable_data_are_rejected(settings: dict[str, int], line: str) -> None:
    with pytest.raises(ConfigError, match=line):
        problem(**settings)


@pytest.mark.parametrize("name", ["least_squares", "classification"])
def test_other_models_are_rejected(name: str, tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"^problem: federated PCA needs a model that is one matrix; take problem=pca "
    ):
        run("fedpg", f"problem={name}", "clients=4", "cohort=2", out=tmp_path / "run")


@needs("river")
def test_two_components_find_the_anomalies_of_the_shuttle() -> None:
    shuttle = Shuttle().load()
    assert (shuttle.train_x.shape, shuttle.test_x.shape, shuttle.classes) == ((39278, 9), (9819, 9), 2)
    assert int(shuttle.train_y.sum() + shuttle.test_y.sum()) == 3511
    made = problem(data=shuttle, partition=None, normal=0)
    assert made.evaluate(made.optimum.flatten())["auc"] == pytest.approx(0.997, abs=0.002)
