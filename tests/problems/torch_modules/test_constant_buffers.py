"""A buffer that training does not change is no running statistic, whatever its values are."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support import interrupted
from torch import Tensor, nn

import fedsim
from fedsim.core.vectors import same_values
from fedsim.data import Iid
from fedsim.strategies.fedavg import FedAvg

X, Y = torch.randn(24, 3, generator=torch.Generator().manual_seed(0)), torch.arange(24) % 2


def simulate(module: Any, **more: Any) -> fedsim.Run:
    problem = fedsim.Classification(fedsim.Dataset(X, Y, X, Y, 2), module, Iid(), validation=0)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


@pytest.mark.parametrize("value", [math.nan, -math.inf])
@pytest.mark.parametrize("norm", [nn.Identity, nn.BatchNorm1d])
def test_the_model_trains_as_without_the_buffer_and_can_start_another_run(
    value: float, norm: Any, tmp_path: Path
) -> None:
    module = nn.Sequential(norm(3), nn.Linear(3, 2))
    plain = simulate(module)
    module.register_buffer("mask", torch.tensor([1.0, value]))
    run = simulate(module, out=tmp_path / "run")
    assert torch.equal(run.model["1.weight"], plain.model["1.weight"])
    assert run.summary["up_bytes"] == plain.summary["up_bytes"]
    again = simulate(module, initial=tmp_path / "run" / "model.safetensors")
    assert again.metrics.loss.iloc[0] == run.metrics.loss.iloc[-1]


class Observed(nn.Linear):
    """Records the smallest input, as the observers of quantisation do."""

    smallest: Tensor

    def __init__(self) -> None:
        super().__init__(3, 2)
        self.register_buffer("smallest", torch.tensor([math.inf]))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.smallest.clamp_(max=x.min())
        return super().forward(x)


def test_a_running_statistic_may_start_at_infinity() -> None:
    assert X.min() <= simulate(Observed()).model["smallest"] < 0


class Graph(nn.Module):
    """Mixes its hidden units by an adjacency matrix, as a graph network mixes its nodes."""

    adjacency: Tensor

    def __init__(self, layout: torch.layout) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)
        adjacency = torch.eye(4) + torch.eye(4).roll(1, 0)
        self.register_buffer("adjacency", adjacency if layout is torch.strided else adjacency.to_sparse(layout=layout))

    def forward(self, x: Tensor) -> Tensor:
        return self.last((self.adjacency @ self.norm(self.first(x)).t()).t())


@pytest.mark.filterwarnings("ignore:Sparse:UserWarning")
@pytest.mark.parametrize("layout", [torch.sparse_csr, torch.sparse_coo])
def test_a_sparse_buffer_gives_the_model_of_a_dense_one(layout: torch.layout, tmp_path: Path) -> None:
    sparse, expected = partial(Graph, layout), simulate(partial(Graph, torch.strided)).model
    run = interrupted(partial(simulate, sparse), tmp_path / "run", lambda sim: sim.round == 1)
    assert run.model["adjacency"].layout is layout
    torch.testing.assert_close({name: each.to_dense() for name, each in run.model.items()}, expected)
    again = simulate(sparse, initial=tmp_path / "run" / "model.safetensors")
    assert again.metrics.loss.iloc[0] == run.metrics.loss.iloc[-1]


@pytest.mark.parametrize("other", [[1.0, 0.0, 2.0], [1.0, 2.0, 0.0], [1.0, 3.0, 0.0], [1.0, 2.0]])
def test_sparse_tensors_are_compared_by_their_items(other: list[float]) -> None:
    one = [1.0, 2.0, 0.0]
    assert same_values(torch.tensor(one).to_sparse(), torch.tensor(other).to_sparse()) == (one == other)
