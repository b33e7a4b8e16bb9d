"""D-PSGD: its fixed point, and the settings that it rejects; ``test_gossip`` has its plain loop."""

from __future__ import annotations

import numpy as np
import pytest
from support import Scripted
from support.graphs import Bowls, matrix, simulate

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.strategies.dpsgd import DPSGD
from fedsim.topology import (
    Random,
    Ring,
)


def test_dpsgd_comes_to_its_fixed_point_which_nears_the_optimum_as_its_rate_falls() -> None:
    nodes, eta = 5, 0.1
    bowls, strategy = Bowls(nodes), DPSGD(fedsim.LocalSGD(lr=eta), Ring())
    run = simulate(strategy, nodes, 400, eval_every=100)
    # Its fixed point: (I - W) x + eta grad(x) = 0, one linear system per coordinate.
    w = matrix(Ring(), nodes, 0)
    for j in range(5):
        fixed = np.linalg.solve(np.eye(nodes) - w + eta * np.diag(bowls.a[:, j]), eta * bowls.a[:, j] * bowls.b[:, j])
        np.testing.assert_allclose(strategy.models[:, j], fixed, atol=1e-6)
    finer = simulate(DPSGD(fedsim.LocalSGD(lr=eta / 4), Ring()), nodes, 800, eval_every=400)
    assert finer.metrics.distance.iloc[-1] < 0.1 * run.metrics.distance.iloc[-1]


def test_peers_wait_while_nobody_is_there() -> None:
    presence = Scripted((5.0, 0, True), (5.0, 1, True), absent=(0, 1))
    run = simulate(DPSGD(topology=Ring()), 2, 2, availability=presence)
    assert run.metrics.time.tolist() == [0.0, 6.0, 7.0]


def test_settings_that_contradict_the_method_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"local\.steps=3: D-PSGD makes one local step per round"):
        DPSGD(fedsim.LocalSGD(steps=3))
    with pytest.raises(ConfigError, match="degree=0: must be a whole number >= 1"):
        Random(0)
