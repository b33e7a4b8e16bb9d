"""MIFA and FedVARP against a table that is summed anew, and their fixed points."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from support.corrections import (
    STEPS,
    Watch,
    bowls,
    dozen,
    drifted,
    run,
)

import fedsim
from fedsim import LocalSGD
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.mifa import MIFA, FedVARP

SAMPLED = fedsim.Round(sampling="fixed")


@pytest.mark.parametrize("name", ["mifa", "mifa, wait", "fedvarp"])
def test_mifa_and_fedvarp_average_a_table_of_the_latest_updates(name: str) -> None:
    """Three of eight clients a round, with decaying rates; the table's rows are summed anew in every round."""
    watch, local = Watch(), LocalSGD(lr=0.2, steps=STEPS, schedule=ExponentialDecay(0.95))
    method = FedVARP if name == "fedvarp" else MIFA
    waits: dict[str, Any] = {"wait": True} if "wait" in name else {}
    done = run(method(local, server_lr=0.7, round=SAMPLED, **waits), 25, observer=watch)
    problem, table, x, seen = bowls(8), np.zeros((8, 4)), np.zeros(4), set[int]()
    for version, (_, tasks) in enumerate(done.events.groupby("applied_version")):
        clients, lr, old = tasks.client.tolist(), 0.2 * 0.95**version, table.copy()
        for client in clients:
            pull = (1 - lr * problem.curvature[client]) ** STEPS[client] - 1
            table[client] = pull * (x - problem.centres[client]) / lr
        seen.update(clients)
        if name == "fedvarp":
            x = x + 0.7 * lr * (old.mean(axis=0) + (table - old)[clients].mean(axis=0))
        elif name == "mifa" or len(seen) == 8:
            x = x + 0.7 * lr * table.mean(axis=0)
        np.testing.assert_allclose(watch.models[version + 1], x, rtol=1e-12, atol=1e-12)
    assert len(watch.models) == 26
    assert len(seen) == 8


def test_mifa_and_fedvarp_with_a_quarter_of_the_clients_end_where_fedavg_does_with_all() -> None:
    """eta = 0.2, 5 steps, eta_g = 0.3. FedAvg with the same clients does not settle."""
    settings = {"local": LocalSGD(lr=0.2, steps=5), "weighting": "uniform", "server_lr": 0.3, "round": SAMPLED}
    problem = bowls(12, low=0.5)
    fixed_point = drifted(problem, 0.2, 5)
    for method in (MIFA, FedVARP):
        np.testing.assert_allclose(run(method(**settings), 220, **dozen()).model["x"], fixed_point, rtol=0, atol=1e-12)
    assert np.abs(run(FedAvg(**settings), 60, **dozen()).model["x"].numpy() - fixed_point).max() > 0.1
    assert np.abs(problem.optimum - fixed_point).max() > 0.1
