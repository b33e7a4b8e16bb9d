"""Runs, observers and second computations for the tests of methods that correct the drift of clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import fedsim
from fedsim import Classification, LocalSGD, Quadratic, Run, Stop, Strategy
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Dirichlet
from fedsim.problems.models import Mlp
from fedsim.strategies.fedavg_m import FedAvgMomentum, FedAvgMomentumVR
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR
from support import plain_system

Vector = NDArray[np.float64]

METHODS: dict[str, Callable[..., Any]] = {
    "scaffold-I": lambda local, beta, **more: Scaffold(local, "I", **more),
    "scaffold-II": lambda local, beta, **more: Scaffold(local, "II", **more),
    "fedavg_m": FedAvgMomentum,
    "scaffold_m": ScaffoldMomentum,
    "fedavg_m_vr": FedAvgMomentumVR,
    "scaffold_m_vr": ScaffoldMomentumVR,
}


def run(strategy: Strategy, rounds: int, clients: int = 8, cohort: int = 3, **more: Any) -> Run:
    problem = more.pop("problem", None) or Quadratic(4)
    system = plain_system(more.pop("compute", None))
    more = {"eval_every": 0} | more
    return fedsim.simulate(strategy, problem, system, stop=Stop(rounds=rounds), clients=clients, cohort=cohort, **more)


def bowls(clients: int, dimension: int = 4, low: float = 0.2) -> Quadratic:
    problem = Quadratic(dimension, low)
    problem.prepare(clients, Randomness(0))
    return problem


class Watch:
    """An observer of each version: the model, and what each client and the server hold of control variates."""

    def __init__(self) -> None:
        self.models: list[Vector] = []
        self.controls: list[tuple[Vector, Vector]] = []

    def __call__(self, sim: Any) -> None:
        if len(self.models) <= sim.version:
            self.models.append(sim.model.numpy())
            if hasattr(sim.strategy, "control"):
                held = [sim.state(client, "control").numpy() for client in range(sim.clients)]
                self.controls.append((sim.strategy.control.numpy().copy(), np.array(held)))


def sharp_slope(problem: Quadratic, client: int, x: Vector, rho: float) -> Vector:
    """Return a client's gradient at the end of an ascent step from ``x``."""
    a, b = problem.curvature[client], problem.centres[client]
    slope = a * (x - b)
    result: Vector = a * (x + rho * slope / np.linalg.norm(slope) - b)
    return result


class ByHand:
    """The algorithms as in the papers: c_i^+ from displacements where the code takes mean gradients, x^{t-1} kept."""

    def __init__(self, name: str, clients: int, beta: float, server_lr: float, rho: float) -> None:
        self.name, self.beta, self.server_lr, self.rho = name, beta, server_lr, rho
        self.problem = bowls(clients)
        self.c, self.g = np.zeros(4), np.zeros(4)
        self.c_i = np.zeros((clients, 4))
        self.models = [np.zeros(4)]

    def slope(self, client: int, x: Vector) -> Vector:
        return sharp_slope(self.problem, client, x, self.rho)

    def direction(self, client: int, x: Vector) -> Vector:
        own, beta = self.slope(client, x), self.beta
        before = self.slope(client, self.models[-2] if len(self.models) > 1 else self.models[-1])
        corrected = own - self.c_i[client] + self.c
        if self.name.startswith("scaffold-"):
            return corrected
        return {
            "fedavg_m": beta * own + (1 - beta) * self.g,
            "scaffold_m": beta * corrected + (1 - beta) * self.g,
            "fedavg_m_vr": own + (1 - beta) * (self.g - before),
            "scaffold_m_vr": own - beta * (self.c_i[client] - self.c) + (1 - beta) * (self.g - before),
        }[self.name]

    def new_control(self, client: int, x: Vector, end: Vector, lr: float, steps: int) -> Vector:
        moved = (x - end) / (lr * steps)
        if self.name == "scaffold-I":
            return self.slope(client, x)
        if self.name == "scaffold-II":
            return self.c_i[client] - self.c + moved
        if self.name == "scaffold_m":
            return (moved - (1 - self.beta) * self.g) / self.beta + self.c_i[client] - self.c
        at, slopes = x, []
        for _ in range(steps):
            slopes.append(self.slope(client, at))
            at = at - lr * self.direction(client, at)
        return np.mean(slopes, axis=0)

    def round(self, clients: list[int], steps: list[int], lr: float) -> None:
        x = self.models[-1]
        ends, new = [], []
        for client, count in zip(clients, steps, strict=True):
            y = x
            for _ in range(count):
                y = y - lr * self.direction(client, y)
            ends.append(y)
            new.append(self.new_control(client, x, y, lr, count))
        moves = np.array(ends) - x
        self.g = -moves.sum(axis=0) / (lr * sum(steps))
        self.c = self.c + (np.array(new) - self.c_i[clients]).sum(axis=0) / len(self.c_i)
        self.c_i[clients] = new
        self.models.append(x - self.server_lr * lr * np.mean(steps) * self.g)


STEPS = [3, 1, 8, 5, 2, 7, 4, 6]
"""Local steps of each of eight clients."""

LOCAL = LocalSGD(lr=0.1, steps=4)


def distances(strategy: Strategy, rounds: int, **more: Any) -> Vector:
    """Squared distances to the optimum, every fifth round."""
    found: Vector = run(strategy, rounds, eval_every=5, **more).metrics["distance"].to_numpy()
    return found


def dozen() -> dict[str, Any]:
    """Twelve bowls, three of them a round."""
    return {"problem": Quadratic(4, low=0.5), "clients": 12, "cohort": 3}


def drifted(problem: Quadratic, lr: float, steps: int) -> Vector:
    """FedAvg's fixed point with all clients: sum_i (1 - (1 - lr a_i)^K) (x - b_i) = 0, item by item."""
    pull = 1 - (1 - lr * problem.curvature) ** steps
    point: Vector = (pull * problem.centres).sum(axis=0) / pull.sum(axis=0)
    return point


def small(kind: type[Classification] = Classification) -> Classification:
    """Three classes in five dimensions, spread so unevenly that clients make 1 to 15 steps; some may have no data."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(240, 5, generator=generator)
    data = Dataset(x[:200], x[:200, :3].argmax(dim=1), x[200:], x[200:, :3].argmax(dim=1), 3)
    return kind(data, Mlp(6), Dirichlet(0.3), validation=0.0)


def small_model() -> Tensor:
    """What :func:`small` begins with."""
    problem = small()
    problem.prepare(8, Randomness(0))
    return problem.initial()
