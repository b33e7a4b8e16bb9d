"""FedAvg-M and its VR where they become FedAvg; ``test_corrections`` has their second computation."""

from __future__ import annotations

import numpy as np
import pytest
from support.corrections import (
    LOCAL,
    METHODS,
    drifted,
    run,
)

from fedsim import LocalSGD, Quadratic
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum, FedAvgMomentumVR


@pytest.mark.parametrize("name", ["fedavg_m", "fedavg_m_vr"])
def test_with_beta_one_it_is_fedavg_to_the_bit(name: str) -> None:
    fedavg = run(FedAvg(LOCAL, "uniform"), 20).manifest["model_sha256"]
    assert run(METHODS[name](LOCAL, beta=1.0), 20).manifest["model_sha256"] == fedavg
    assert run(METHODS[name](LOCAL, beta=0.9), 20).manifest["model_sha256"] != fedavg


def test_with_all_clients_fedavg_m_ends_where_fedavg_with_rate_eta_beta_does() -> None:
    """eta = 0.2, beta = 0.3, 5 steps; FedAvg-M-VR ends where FedAvg with rate eta does."""
    problem = Quadratic(4, low=1.0)
    local, everybody = LocalSGD(lr=0.2, steps=5), {"clients": 4, "cohort": 4, "problem": problem}
    mixed = run(FedAvgMomentum(local, beta=0.3), 85, **everybody).model["x"]
    short = run(FedAvg(LocalSGD(lr=0.06, steps=5), "uniform"), 50, **everybody).model["x"]
    reduced = run(FedAvgMomentumVR(local, beta=0.3), 85, **everybody).model["x"]
    near, far = drifted(problem, 0.06, 5), drifted(problem, 0.2, 5)
    np.testing.assert_allclose(mixed, near, atol=1e-10)
    np.testing.assert_allclose(short, near, atol=1e-10)
    np.testing.assert_allclose(reduced, far, atol=1e-10)
    assert 1e-4 < ((near - problem.optimum) ** 2).sum() < ((far - problem.optimum) ** 2).sum() / 4
