"""SVRS and AccSVRS against their paper, exchange by exchange."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from support.all_clients import simulate
from support.every_strategy import run

import fedsim
from fedsim import Quadratic, Stop
from fedsim.core.randomness import Randomness
from fedsim.strategies.svrs import SVRS, AccSVRS


class Similar(Quadratic):
    """The mean curvature is ``mu`` to 1. That of each client differs from it by 1, up or down: delta = 1."""

    def __init__(self, mu: float) -> None:
        super().__init__(dimension=6)
        self.mu = mu

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        even = np.add.outer(np.arange(clients), np.arange(6)) % 2 == 0
        self.curvature = np.geomspace(self.mu, 1, 6) + np.where(even, 1.0, -1.0)


@pytest.mark.parametrize("method", [SVRS, AccSVRS])
def test_every_exchange_of_svrs_is_that_of_the_paper(method: type[SVRS]) -> None:
    """Its server steps in closed form, its vectors counted; the clients come from the records of the run."""
    problem = Similar(mu=0.1)
    run = simulate(method(solver_steps=40, solver_lr=1.0), problem, 60, clients=4)
    a, b, theta = problem.curvature, problem.centres, 1 / 4
    tau = min(0.5, 0.5 * (0.1 * 4 * theta) ** 0.5)
    alpha = 4 * theta / (2 * tau)
    w = x = z = np.zeros(6)
    epochs = vectors = 0
    done = run.events[run.events.outcome == "applied"].sort_values("task")
    for client, job in zip(done.client, done.job, strict=True):
        if job == "anchor" and client == 0:  # one of four tasks, of which this one is free
            if epochs and method is AccSVRS:
                z = (z / alpha + 0.05 * x - (w - x) / (4 * theta)) / (1 / alpha + 0.05)
                x = tau * z + (1 - tau) * x
            w, epochs, vectors = x, epochs + 1, vectors + 2 * 3
        elif job == "train":
            g = a[client] * (x - w) + (a * (w - b)).mean(axis=0)
            x = (x / theta - g + a[0] * x) / (a[0] + 1 / theta)
            vectors += 2 * (client != 0)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=1e-10, atol=1e-10)
    assert done.down_bytes.sum() == done.up_bytes.sum() == vectors / 2 * 6 * 8
    assert 8 <= epochs <= 22  # of four steps on average
    assert run.metrics.distance.iloc[-1] < run.metrics.distance.iloc[0] / 10


def test_exchanges_of_svrs_grow_with_the_condition_and_of_accsvrs_with_its_root() -> None:
    """Until the squared distance is 1e-5 of the first."""

    def exchanged(method: type[SVRS], mu: float) -> int:
        problem = Similar(mu)
        problem.prepare(4, Randomness(0))
        stop = Stop(rounds=3000, target=1e-5 * float((problem.optimum**2).sum()))
        strategy = method(solver_steps=6, solver_lr=1.0, **({"strong_convexity": mu} if method is AccSVRS else {}))
        run = fedsim.simulate(strategy, problem, stop=stop, clients=4, eval_every=10)
        assert run.summary["stopped"] == "target"
        return int(run.summary["down_bytes"])

    plain, accelerated = ([exchanged(method, mu) for mu in (0.1, 0.025)] for method in (SVRS, AccSVRS))
    assert 3 < plain[1] / plain[0] < 5
    assert 1.5 < accelerated[1] / accelerated[0] < 2.7
    assert accelerated[1] < plain[1] / 2


def test_svrs_waits_for_clients_that_are_offline_or_drop_out(tmp_path: Path) -> None:
    devices = ["availability=markov", "faults=dropout", "faults.dropout=0.2"]
    done = run("svrs", "problem=quadratic", "clients=5", "rounds=25", *devices, out=tmp_path / "run")
    assert (done.events.outcome != "applied").sum() > 5
    assert done.metrics.distance.iloc[-1] < done.metrics.distance.iloc[0] / 100


def test_svrs_ends_with_an_error_if_it_diverges() -> None:
    with pytest.raises(fedsim.SimulationError, match=r"^SVRS has diverged: .*; take a smaller strategy\.solver_lr"):
        simulate(SVRS(solver_lr=1e9, dissimilarity=1e-9), Quadratic(), 500, clients=3)
