"""Clients of unequal sizes and speeds, and a rule whose updates show the weight of each client."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import fedsim
from fedsim.core.randomness import Randomness
from support import Given, plain_system

SAMPLES = np.array([30, 10, 25, 5, 20, 10])

SECONDS = (1.0, 0.2, 0.5, 0.73, 0.37, 0.61)
"""Of a task of one step."""

SHARES = {"samples": SAMPLES / SAMPLES.sum(), "uniform": np.full(6, 1 / 6)}


class Uneven(fedsim.Quadratic):
    """Bowls whose clients count for different numbers of examples."""

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        self.samples = SAMPLES[:clients]


class Untrained(Uneven):
    """For rules that need no gradients."""

    trains = False


class OneHot(fedsim.LocalSGD):
    """Client i's update is the i-th unit vector: the model then holds the sum of every client's weights."""

    def finish(self, ctx: fedsim.Context, x: Tensor) -> dict[str, Tensor]:
        return {"delta": torch.eye(x.shape[1], dtype=x.dtype)[torch.from_numpy(ctx.clients)]}


def run(strategy: fedsim.Strategy, clients: int = 6, time_limit: float = 120.0, **more: Any) -> fedsim.Run:
    system = plain_system(Given(*SECONDS[:clients]), more.pop("network", None), more.pop("availability", None))
    stop = fedsim.Stop(time_limit=time_limit)
    more = {"eval_every": 0, "cohort": 3} | more
    problem = more.pop("problem", Uneven)(clients)
    return fedsim.simulate(strategy, problem, system, stop=stop, clients=clients, **more)


def mean_weights(strategy: fedsim.Strategy, steps: float | None = None, **more: Any) -> NDArray[np.float64]:
    """E[omega_i] per step of the server, over 120 tasks of the slowest client."""
    result = run(strategy, problem=Untrained, **more)
    weights: NDArray[np.float64] = result.model["x"].numpy() / (result.summary["version"] if steps is None else steps)
    return weights
