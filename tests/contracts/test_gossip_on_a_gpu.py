"""Gossip steps on the stand-in for a GPU give the CPU's models, by a few products that repeat their bits."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from support.second_device import DEVICE, Traffic, second_device

from fedsim.core.randomness import Draw
from fedsim.simulation.evaluating.evaluation import consensus
from fedsim.topology import Pull, Star, mix

MODELS = torch.randn(6, 5000, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("is_sparse", [False, True])
@pytest.mark.parametrize("topology", [Star(), Pull(rate=1.5)])
def test_a_step_in_blocks_is_the_product(topology, is_sparse: bool, in_place: bool, monkeypatch) -> None:
    monkeypatch.setattr("fedsim.core.vectors.GPU_BLOCK", 10_000)
    matrix = topology.mixing_matrix(6, Draw(1))
    with second_device():
        models = MODELS.to(DEVICE, copy=True)
        with Traffic() as traffic:
            mixed = mix(matrix.to_sparse() if is_sparse else matrix, models, in_place=in_place)
        assert (mixed is models) == in_place
        assert not traffic.waits
        torch.testing.assert_close(mixed.cpu(), (matrix @ MODELS.double()).float())
        assert consensus(mixed) == pytest.approx(consensus(mixed.cpu()))


def test_a_step_takes_few_products() -> None:
    with second_device() as calls:
        mix(Star().mixing_matrix(6, Draw(0)), MODELS.to(DEVICE, copy=True), in_place=True)
    assert calls["mm", True] == 1


def test_a_step_avoids_float32_products_if_these_are_rounded_to_tf32(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cuda, "matmul", SimpleNamespace(fp32_precision="tf32"))
    matrix = Star().mixing_matrix(6, Draw(0))
    with second_device():
        mixed = mix(matrix, MODELS.to(DEVICE)).cpu()
    assert mixed.equal((matrix @ MODELS.double()).float())
