"""A buffer that training does not change is no running statistic, whatever its values are."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import fedsim
from fedsim.data import Iid
from fedsim.strategies.fedavg import FedAvg

X, Y = torch.randn(24, 3, generator=torch.Generator().manual_seed(0)), torch.arange(24) % 2


def simulate(module: nn.Module, **more: Any) -> fedsim.Run:
    problem = fedsim.Classification(fedsim.Dataset(X, Y, X, Y, 2), module, Iid(), validation=0)
    return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


@pytest.mark.repeats
@pytest.mark.sample(2)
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


@pytest.mark.repeats
def test_a_running_statistic_may_start_at_infinity() -> None:
    assert X.min() <= simulate(Observed()).model["smallest"] < 0
