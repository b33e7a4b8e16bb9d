"""SCAFFOLD-M and its VR where they become SCAFFOLD; ``test_corrections`` has their second computation."""

from __future__ import annotations

import numpy as np
from support.corrections import (
    LOCAL,
    run,
)

from fedsim import LocalSGD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR


def test_with_beta_one_scaffold_m_is_scaffold_to_the_bit_and_its_vr_to_rounding() -> None:
    scaffold = run(Scaffold(LOCAL), 20)
    assert run(ScaffoldMomentum(LOCAL, beta=1.0), 20).manifest["model_sha256"] == scaffold.manifest["model_sha256"]
    reduced = run(ScaffoldMomentumVR(LOCAL, beta=1.0), 20)
    np.testing.assert_allclose(reduced.model["x"], scaffold.model["x"], rtol=1e-12)
    assert not np.allclose(scaffold.model["x"], run(FedAvg(LOCAL), 20).model["x"], atol=0.01)


def test_a_rate_of_zero_moves_nothing() -> None:
    done = run(ScaffoldMomentumVR(LocalSGD(lr=0.0, steps=2)), 3)
    assert done.model["x"].tolist() == [0.0] * 4
