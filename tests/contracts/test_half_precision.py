"""With a model in bfloat16 or float16, sums over clients and over rounds are computed in float32 or better."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

import fedsim
from fedsim.aggregation import Adagrad, Adam, Momentum, NesterovMomentum, PlainStep, Yogi
from fedsim.core.vectors import mean
from fedsim.data import Iid
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddyn import FedDyn
from fedsim.strategies.onebit_adam import OneBitAdam
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum

pytestmark = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)

X = torch.randn(60, 8, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def simulate(strategy: Any, dtype: torch.dtype, rounds: int) -> fedsim.Run:
    torch.manual_seed(0)
    problem = fedsim.Classification(fedsim.Dataset(X, Y, X, Y, 2), nn.Linear(8, 2).to(dtype), Iid(), validation=0)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=6, cohort=6)


def test_the_mean_of_equal_updates_is_that_update(dtype: torch.dtype) -> None:
    update = X[0].to(dtype)
    torch.testing.assert_close(mean([update] * 1000), update, rtol=0, atol=0)


@pytest.mark.parametrize("server", [Momentum(0.999), NesterovMomentum(0.99, 300), Adagrad(), Adam(), Yogi()])
def test_server_optimizers_round_their_result_only(server: PlainStep, dtype: torch.dtype) -> None:
    half, exact, step = copy.deepcopy(server), copy.deepcopy(server), torch.tensor([1e-4, 0.03, -1.0]).to(dtype)
    for _ in range(600):
        found, expected = half(step), exact(step.double())
    torch.testing.assert_close(found, expected.to(dtype), rtol=torch.finfo(dtype).eps, atol=0)


@pytest.mark.parametrize("keep_variance", [False, True])
def test_gossip_keeps_equal_models(keep_variance: bool, dtype: torch.dtype) -> None:
    first, last = (
        simulate(DFedAvg(fedsim.LocalSGD(lr=0), keep_variance=keep_variance), dtype, rounds).model for rounds in (1, 6)
    )
    torch.testing.assert_close(dict(last), dict(first), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("make", "total"),
    [
        (Scaffold, "control"),
        (ScaffoldMomentum, "control"),
        (FedDyn, "total"),
        (FedADMM, "theta"),
        (lambda: OneBitAdam(warm_up=2), "v"),
        (lambda: FedAvg(server=Momentum()), None),
    ],
)
def test_strategies_keep_their_sums_in_float32(make: Any, total: str | None, dtype: torch.dtype) -> None:
    strategy = make()
    half, full = simulate(strategy, dtype, 4), simulate(make(), torch.float32, 4)
    assert (getattr(strategy, total) if total else strategy.server.velocity).dtype == torch.float32
    assert half.model["weight"].dtype == dtype
    assert half.metrics.loss.iloc[-1] == pytest.approx(full.metrics.loss.iloc[-1], abs=0.02)
    assert 2 * half.summary["down_bytes"] == pytest.approx(full.summary["down_bytes"], rel=0.1)
