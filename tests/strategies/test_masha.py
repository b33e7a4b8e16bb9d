"""MASHA against the extragradient method, and its saddle point."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.all_clients import simulate

from fedsim.problems.convex import Bilinear
from fedsim.strategies.masha import Masha1, Masha2


def test_without_compression_it_is_the_extragradient_method() -> None:
    problem = Bilinear(dimension=4)
    run = simulate(Masha1(share=1.0, tau=0.0, gamma=0.2), problem, 25)
    matrix, offset, z = problem.matrices.mean(axis=0), problem.offsets.mean(axis=0), np.zeros(8)
    for _ in range(25):
        half = z - 0.2 * (matrix @ z + offset)
        z = z - 0.2 * (matrix @ half + offset)
    np.testing.assert_allclose(torch.cat([run.model["x"], run.model["y"]]).numpy(), z, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("method", [Masha1, Masha2])
def test_it_reaches_the_saddle_point_with_a_fifth_of_the_numbers(method: type[Masha1]) -> None:
    run = simulate(method(gamma=0.15), Bilinear(dimension=10), 500, clients=5)
    assert run.metrics.distance.iloc[-1] < 1e-4
    steps = run.events[(run.events.job == "train") & (run.events.outcome == "applied")]
    assert steps.up_bytes.max() < 20 * 8 / 3
