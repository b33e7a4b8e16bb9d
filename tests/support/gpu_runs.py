"""Small runs on the stand-in for a GPU."""

from __future__ import annotations

import signal
from typing import Any

import torch
from torch import nn

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg
from support.second_device import pool_on_device

X, Y = torch.randn(112, 4, generator=torch.Generator().manual_seed(0)), torch.arange(112) % 3
DATA = fedsim.Dataset(X[:100], Y[:100], X[100:], Y[100:], 3)


def network(*middle: nn.Module) -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 6), *middle, nn.Linear(6, 3))


def rule() -> fedsim.LocalSGD:
    return fedsim.LocalSGD(steps=2, batch_size=8)


def simulate(model: Any, strategy: Any = None, problem: Any = (), pool: Any = (), **more: Any) -> fedsim.Run:
    """Run two rounds with two clients. ``problem`` and ``pool`` have settings."""
    on_device = pool_on_device()
    vars(on_device).update(pool)
    made = fedsim.Classification(DATA, model, Iid(), validation=0, **dict(problem))
    more = {"stop": fedsim.Stop(rounds=2), "clients": 2, "cohort": 2} | more
    return fedsim.simulate(strategy or FedAvg(rule()), made, pool=on_device, **more)


def interrupt(sim: Any) -> None:
    if sim.version:
        raise Interrupted("test", signal.SIGINT)


def assert_same_model(first: fedsim.Run, second: fedsim.Run) -> None:
    torch.testing.assert_close(first.model, second.model, rtol=0, atol=0)
