"""Graphs, problems and runs for tests of peers."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.devices.compute import ConstantCompute
from fedsim.topology import (
    Exponential,
    Full,
    Grid,
    Random,
    Ring,
    Topology,
)
from support import plain_system

DRAW = Randomness(0)("graph")
GRAPHS: list[Topology] = [Ring(), Grid(), Exponential(), Full(), Random(4), Random(3), Random(2)]
NAMES = [f"{type(graph).__name__}{getattr(graph, 'degree', '')}" for graph in GRAPHS]


def simulate(strategy: fedsim.Strategy, nodes: int, rounds: int, **more: Any) -> fedsim.Run:
    compute = more.pop("compute", ConstantCompute(mean=1.0))
    system = plain_system(compute, more.pop("network", None), more.pop("availability", None))
    problem = more.pop("problem", None) or fedsim.Quadratic(5)
    return fedsim.simulate(strategy, problem, system, stop=fedsim.Stop(rounds=rounds), clients=nodes, **more)


class Bowls:
    """The same quadratics in numpy."""

    def __init__(self, nodes: int) -> None:
        problem = fedsim.Quadratic(5)
        problem.prepare(nodes, Randomness(0))
        self.a, self.b, self.zero = problem.curvature, problem.centres, np.zeros((nodes, 5))

    def slope(self, x: NDArray[np.float64]) -> NDArray[np.float64]:
        """Every node's gradient at its own row."""
        return self.a * (x - self.b)


def matrix(graph: Topology, nodes: int, step: int) -> NDArray[np.float64]:
    return graph.mixing_matrix(nodes, Randomness(0)("strategy: topology", step)).numpy()
