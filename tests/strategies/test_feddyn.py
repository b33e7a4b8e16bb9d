"""FedDyn and FedSpeed against their papers, and their fixed points."""

from __future__ import annotations

import numpy as np
import pytest
from support.corrections import (
    STEPS,
    Watch,
    bowls,
    distances,
    dozen,
    run,
    sharp_slope,
)

import fedsim
from fedsim import LocalSGD
from fedsim.strategies.feddyn import FedDyn


@pytest.mark.parametrize(("correction", "rho"), [("all", 0.0), ("all", 0.3), ("sampled", 0.3)])
def test_feddyn_and_fedspeed_follow_their_papers(correction: str, rho: float) -> None:
    """Three of eight clients a round, alpha = 0.4. FedSpeed has its duals g_i, FedDyn's server has its own sum h."""
    watch, local, alpha = Watch(), fedsim.SAM(lr=0.2, steps=STEPS, rho=rho), 0.4
    done = run(FedDyn(local, alpha, correction), 25, observer=watch)
    problem, g, h, x = bowls(8), np.zeros((8, 4)), np.zeros(4), np.zeros(4)
    for _, tasks in done.events.groupby("applied_version"):
        clients, ends = tasks.client.tolist(), []
        for client in clients:
            y = x
            for _ in range(STEPS[client]):
                y = y - 0.2 * (sharp_slope(problem, client, y, rho) - g[client] + alpha * (y - x))
            ends.append(y)
        g[clients] -= alpha * (np.array(ends) - x)
        h -= alpha * (np.array(ends) - x).sum(axis=0) / 8
        released = np.mean(ends, axis=0) - g.mean(axis=0) / alpha
        np.testing.assert_allclose(released, np.mean(ends, axis=0) - h / alpha, rtol=1e-12, atol=1e-12)
        x = released if correction == "all" else np.mean(ends - g[clients] / alpha, axis=0)
        np.testing.assert_allclose(watch.models[int(tasks.applied_version.iloc[0]) + 1], x, rtol=1e-12, atol=1e-12)
    assert len(watch.models) == 26


def test_feddyn_reaches_the_optimum_unless_the_server_forgets_the_clients_that_are_absent() -> None:
    """eta = 0.2, 5 steps, alpha = 1; the second rule is that of FedSpeed's paper."""
    local = LocalSGD(lr=0.2, steps=5)
    assert distances(FedDyn(local, 1.0), 320, **dozen())[-1] < 1e-24
    assert distances(FedDyn(local, 1.0, "sampled"), 60, **dozen())[6:].min() > 0.05
