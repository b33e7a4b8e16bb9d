"""1-bit Adam against the two phases of its paper."""

from __future__ import annotations

import numpy as np
import torch
from support.all_clients import simulate

from fedsim import LocalSGD, Quadratic
from fedsim.strategies.onebit_adam import OneBitAdam, compress, decompress


def test_signs_and_their_scale() -> None:
    u = torch.tensor([[3.0, -4.0, 0.0], [1.0, 1.0, 1.0]], dtype=torch.float64)
    got = decompress(compress(u), 3)
    scale = 5 / 3**0.5
    torch.testing.assert_close(got, torch.tensor([[scale, -scale, scale], [1, 1, 1]], dtype=torch.float64))


def test_both_phases_are_those_of_the_paper() -> None:
    """Adam without bias correction for 10 rounds, then momentum as signs, with memories at both ends."""
    problem = Quadratic(dimension=16)
    run = simulate(OneBitAdam(LocalSGD(lr=1.0, steps=1), lr=0.01, warm_up=10), problem, 25, clients=4)

    def signs(u: np.ndarray) -> np.ndarray:
        return np.linalg.norm(u) / 4 * np.where(u < 0, -1, 1)

    x, m, v, server_error, errors = (*np.zeros((4, 16)), np.zeros((4, 16)))
    for t in range(25):
        g = problem.curvature * (x - problem.centres)
        if t < 10:
            m, v = 0.9 * m + 0.1 * g.mean(axis=0), 0.999 * v + 0.001 * g.mean(axis=0) ** 2
        else:
            u = 0.9 * m + 0.1 * g + errors
            sent = np.array([signs(each) for each in u])
            errors, u = u - sent, sent.mean(axis=0) + server_error
            m, server_error = signs(u), u - signs(u)
        x = x - 0.01 * m / (np.sqrt(v) + 1e-3)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=1e-9, atol=1e-12)
    sizes = run.events[run.events.outcome == "applied"].groupby("version")[["down_bytes", "up_bytes"]].max()
    assert sizes.loc[0].tolist() == [16 * 8, 16 * 8]
    assert sizes.loc[10].tolist() == [2 * 16 * 8, 2 + 8]
    assert sizes.loc[11].tolist() == [2 + 8, 2 + 8]
