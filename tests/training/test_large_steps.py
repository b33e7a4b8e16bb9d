"""The steps of a large model are made in place and in pieces, with the bits of the formulas."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from support.odd_modules import deltas, prepared
from torch import Tensor, nn

from fedsim.client import Context, LocalSGD
from fedsim.core.vectors import Layout
from fedsim.problems.sharing import Sharing
from fedsim.training import contexts


class StepByStep(LocalSGD):
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        memory: dict[str, Tensor] = {}
        for batch in ctx.batches():
            if self._terms():
                x = self.one_step(ctx, x, batch, memory)
            else:
                ctx.descend(x, batch)
        return x


@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.LayerNorm])
@pytest.mark.parametrize("terms", [{}, {"momentum": 0.9}, {"momentum": 0.5, "weight_decay": 0.01, "prox": 0.3}])
def test_steps_in_pieces_have_the_bits_of_whole_steps(
    norm: Any, terms: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contexts, "_PIECE", 64)
    problem = prepared(nn.Sequential(nn.Linear(21, 17), norm(17), nn.Linear(17, 3)), (21,), 9, 5, 0)
    found, expected = (
        deltas(problem, kind(lr=0.05, batch_size=4, **terms), 5, 2, 0) for kind in (LocalSGD, StepByStep)
    )
    assert expected[0].abs().max() > 1e-3
    assert all(map(torch.equal, found, expected))


@pytest.mark.parametrize("private", ["", "a", "bd", "ce", "abc", "de"])
def test_stretches_of_a_shared_model_are_its_positions(private: str) -> None:
    layout = Layout(tuple("abcde"), ((2,), (3, 2), (1,), (2,), (3,)), statistics=5)
    sharing, model = Sharing(layout, -torch.arange(14.0), set(private)), torch.arange(14.0) + 100
    shared, kept = model[sharing.shared_positions], model[sharing.private_positions]
    assert torch.equal(sharing.whole(shared, kept), model)
    assert torch.equal(sharing.whole(shared), sharing.initial.index_put((sharing.shared_positions,), shared))
    assert torch.equal(sharing.to_server({"x": model[:9]}, model[9:])["x"], shared)
    assert torch.equal(sharing.to_client({"x": shared})["x"], model[:9] * ~sharing.is_private)
