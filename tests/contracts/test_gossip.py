"""What holds for D-PSGD and DFedAvg alike: plain loops, variances, traffic, time and lost work."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from support import Given, plain_system
from support.graphs import GRAPHS, NAMES, Bowls, matrix, simulate

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.topology import (
    Exponential,
    Full,
    Grid,
    Ring,
    Topology,
)


@pytest.mark.parametrize("graph", GRAPHS, ids=NAMES)
def test_the_three_methods_equal_plain_loops(graph: Topology) -> None:
    nodes, rounds, eta, theta = 9, 7, 0.2, 0.8
    bowls = Bowls(nodes)
    dpsgd, dfedavg, dfedavgm = bowls.zero, bowls.zero, bowls.zero
    for t in range(rounds):
        w = matrix(graph, nodes, t)
        dpsgd = w @ dpsgd - eta * bowls.slope(dpsgd)
        y = dfedavg
        for _ in range(4):
            y = y - eta * bowls.slope(y)
        dfedavg = w @ y
        y, last = dfedavgm, dfedavgm
        for _ in range(4):
            y, last = y - eta * bowls.slope(y) + theta * (y - last), y
        dfedavgm = w @ y
    four = fedsim.LocalSGD(lr=eta, steps=4)
    for strategy, expected in (
        (DPSGD(fedsim.LocalSGD(lr=eta), graph), dpsgd),
        (DFedAvg(four, graph), dfedavg),
        (DFedAvg(four.replace(momentum=theta), graph), dfedavgm),
    ):
        run = simulate(strategy, nodes, rounds, compute=Given(*range(1, 10)))
        np.testing.assert_allclose(strategy.models, expected, atol=1e-12)
        np.testing.assert_allclose(run.model["x"], expected.mean(axis=0), atol=1e-12)
        assert run.summary["version"] == run.summary["round"] == rounds
        assert run.summary["updates"] == rounds * nodes


class Matrices(fedsim.Quadratic):
    """Quadratics whose parameters are two matrices and a vector, which start from different numbers."""

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        self.layout = Layout(("w", "b", "v"), ((2, 3), (2,), (4, 1)), torch.float64)

    def initial(self) -> torch.Tensor:
        return torch.arange(12, dtype=torch.float64) ** 2


def stretched(w: NDArray[np.float64], x: NDArray[np.float64]) -> NDArray[np.float64]:
    """The corrected mean of one matrix for every peer."""
    a, s = w @ x, w @ x.var(axis=1)
    c = a.mean(axis=1, keepdims=True)
    return c + (a - c) * np.sqrt(s / a.var(axis=1))[:, None]


@pytest.mark.parametrize("method", [DPSGD, DFedAvg])
def test_variances_are_kept_by_the_mean_in_a_run_from_different_starts(method: Any) -> None:
    nodes, eta, problem = 6, 0.1, Matrices(12)
    strategy = method(fedsim.LocalSGD(lr=eta, steps=1), Grid(), keep_variance=True, own_start=True)
    starts: list[NDArray[np.float64]] = []
    simulate(strategy, nodes, 4, problem=problem, observer=lambda _: starts.append(strategy.models.numpy().copy()))
    x, w = starts[0], matrix(Grid(), nodes, 0)
    assert len({each.tobytes() for each in x}) == nodes
    for start, end in ((0, 6), (6, 8), (8, 12)):
        assert (np.sort(x[:, start:end]) == np.arange(start, end) ** 2).all()
    for _ in range(4):
        step = eta * problem.curvature * (x - problem.centres)
        y = x if method is DPSGD else x - step
        x = np.concatenate([stretched(w, y[:, :6]), w @ y[:, 6:8], stretched(w, y[:, 8:])], axis=1)
        x = x - step if method is DPSGD else x
    np.testing.assert_allclose(strategy.models, x, atol=1e-12)
    for setting in ("keep_variance", "own_start"):
        with pytest.raises(ConfigError, match=f"{setting}=true: has no effect"):
            simulate(method(topology=Grid(), **{setting: True}), nodes, 1)


def test_every_directed_edge_carries_one_model_per_round_and_nothing_else_travels() -> None:
    for graph, degree in ((Ring(), 2), (Full(), 9), (Exponential(), 6), (Grid(), 2.6)):
        for method in (DPSGD, DFedAvg):
            run = simulate(method(fedsim.LocalSGD(lr=0.1), graph), 10, 3)
            assert run.summary["up_bytes"] == 3 * 10 * degree * 5 * 8
            assert run.summary["down_bytes"] == 0
            links = run.links[run.links.arrived.notna()]  # D-PSGD's next step has just begun when the run ends
            assert (links.bytes == 40).all()
            assert len(links) == 3 * 10 * degree
            assert (run.events[["up_bytes", "down_bytes"]] == 0).all(axis=None)


def test_a_round_of_dfedavg_is_the_slowest_node_and_then_the_slowest_link() -> None:
    # 40 bytes to each of two neighbours at 0.64 kbit/s up take a second, plus a quarter of latency.
    network = ConstantNetwork(down=1.0, up=0.00064, latency=0.25)
    compute = Given(0.5, 2.0, 1.0)
    run = simulate(DFedAvg(fedsim.LocalSGD(steps=1)), 3, 4, compute=compute, network=network)
    assert run.metrics.time.tolist() == [0.0, 3.25, 6.5, 9.75, 13.0]
    assert sorted(run.links.sent.unique()) == [2.0, 5.25, 8.5, 11.75]
    together = simulate(DPSGD(topology=Ring()), 3, 4, compute=compute, network=network)
    assert together.metrics.time.tolist() == [0.0, 2.0, 4.0, 6.0, 8.0]  # links are faster than the slowest node
    slow = ConstantNetwork(down=1.0, up=0.00016, latency=0.25)
    together = simulate(DPSGD(topology=Ring()), 3, 4, compute=compute, network=slow)
    assert together.metrics.time.tolist() == [0.0, 4.25, 8.5, 12.75, 17.0]


def test_a_node_whose_work_is_lost_mixes_what_it_has() -> None:
    class Unlucky(fedsim.devices.Faults):
        def dropouts(self, clients: Any, nth: Any) -> Any:
            return np.where(clients == 2, 0.5, np.inf)

    for method in (DFedAvg, DPSGD):
        strategy = method(fedsim.LocalSGD(lr=0.2, steps=1), Ring())
        system = plain_system(ConstantCompute(mean=1.0), faults=Unlucky())
        fedsim.simulate(strategy, fedsim.Quadratic(5), system, stop=fedsim.Stop(rounds=5), clients=6)
        bowls = Bowls(6)
        x, there = bowls.zero, (np.arange(6) != 2)[:, None]
        for t in range(5):
            step = 0.2 * bowls.slope(x) * there
            w = matrix(Ring(), 6, t)
            x = w @ x - step if method is DPSGD else w @ (x - step)
        np.testing.assert_allclose(strategy.models, x, atol=1e-12)


def test_mistakes_on_the_command_line_name_the_key(capsys: Any) -> None:
    for arguments, line in (
        ("strategy=dpsgd local.steps=3", "fedsim: local.steps=3: D-PSGD makes one local step per round; leave it out"),
        (
            "strategy=dfedavg topology=random topology.degree=2000000000 clients=10",
            "fedsim: topology.degree=2000000000: must be below clients=10, or take topology=full",
        ),
    ):
        assert main(["run", *arguments.split()]) == 2
        assert capsys.readouterr().err.strip() == line
