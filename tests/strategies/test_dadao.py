"""DADAO against the method computed once more in numpy, and its rate of convergence."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support import Given, hashes, interrupted, plain_system
from support.every_strategy import run as run_strategy

import fedsim
from fedsim import ConfigError, Quadratic, Stop
from fedsim.core.randomness import Randomness
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.strategies.dadao import DADAO
from fedsim.topology import Exponential, Full, Grid, Ring, Topology

DRAW = Randomness(0)("graph")
MU, L = 0.2, 2.0


def computed_again(graph: Topology, nodes: int, run: fedsim.Run) -> tuple[NDArray[np.float64], int]:
    """Return the six vectors of every peer after the events in the records of a run, and the number of events."""
    from scipy.linalg import expm

    problem = Quadratic(3)
    problem.prepare(nodes, Randomness(0))
    edges = np.argwhere(np.triu(graph.adjacency(nodes, DRAW)))
    incidence = np.zeros((len(edges), nodes))
    incidence[np.arange(len(edges)), edges[:, 0]], incidence[np.arange(len(edges)), edges[:, 1]] = 1, -1
    laplacian = incidence.T @ incidence / len(edges)  # of exchanges with a total rate of 1
    chi1 = 1 / np.linalg.eigvalsh(laplacian)[1]
    chi2 = np.einsum("ei,ij,ej->e", incidence, np.linalg.pinv(laplacian), incidence).max() / 2
    total_rate = np.sqrt(2 * chi1 * chi2)
    nu = MU / 2
    r = np.sqrt(nu / L)
    flow = np.zeros((6, 6))  # x, x~, y, y~, z, z~
    flow[0, :2], flow[1, :2], flow[2, 2:4] = (-r / 8, r / 8), (r / 8, -r / 8), (-r / 4, r / 4)
    flow[3, [1, 2, 4]], flow[4, 4:], flow[5, 4:] = np.array([-nu, -1, -1]) / (2 * r), (-r / 4, r / 4), (r / 8, -r / 8)

    events = [
        (float(each.tag), each.client, each.client, each.outcome == "applied") for each in run.events.itertuples()
    ]
    links = run.links[run.links.src < run.links.dst]
    events += [(float(each.tag), each.src, each.dst, each.arrived == each.arrived) for each in links.itertuples()]
    state, last = np.zeros((nodes, 6, 3)), np.zeros(nodes)
    for time, i, j, ended in sorted(events):
        for k in {i, j}:
            state[k], last[k] = expm(flow * (time - last[k])) @ state[k], time
        x, _, y, y_tilde, z, _ = state[i].copy()
        if ended and i == j:
            u = problem.curvature[i] * (x - problem.centres[i]) - nu * x - y_tilde
            state[i] -= np.outer([1 / (4 * L), 1 / (4 * np.sqrt(nu * L)), 0, -1 - r / 4, 0, 0], u)
        elif ended:
            m = y + z - state[j, 2] - state[j, 4]
            change = np.outer([0, 0, 0, 0, 1 / 2, 2 * chi1 / total_rate / r], m)
            state[i], state[j] = state[i] - change, state[j] + change
    return state, len(events)


@pytest.mark.parametrize("graph", [Grid(), Exponential()])
def test_it_is_the_method_of_the_paper_whatever_the_devices(graph: Topology) -> None:
    nodes = 7
    slow = plain_system(Given(*range(1, 8)), ConstantNetwork(latency=0.5))
    for system in (plain_system(ConstantCompute(mean=1e-9)), slow):
        strategy = DADAO(graph)
        run = fedsim.simulate(strategy, Quadratic(3), system, stop=Stop(rounds=6), clients=nodes, eval_every=6)
        state, events = computed_again(graph, nodes, run)
        assert events > 6 * nodes
        np.testing.assert_allclose(strategy.state, state, atol=1e-12)
        np.testing.assert_allclose(run.model["x"], strategy.models.mean(dim=0), atol=1e-15)
        assert (run.links.bytes[run.links.arrived.notna()] == 3 * 8).all()
        # Each process has exponential intervals of its own. On fast devices, events begin at their times.
        for client, tasks in run.events.groupby("client"):
            draws = [float(Randomness(0)("strategy: event", client, n).exponential()) for n in range(len(tasks))]
            np.testing.assert_allclose(np.sort(tasks.tag.astype(float)), np.cumsum(draws), rtol=1e-12)
        late = run.events.dispatched - run.events.tag.astype(float)
        assert (late.max() > 1) == (system is slow)
        assert late.min() > -1e-8


class Star(Topology):
    """All peers are neighbours of the first."""

    def adjacency(self, peers: int, draw: Any) -> NDArray[np.bool_]:
        graph = np.zeros((peers, peers), dtype=np.bool_)
        graph[0, 1:] = graph[1:, 0] = True
        return graph


@pytest.mark.parametrize(
    ("graph", "communication", "rounds", "low", "high"),
    [
        (Full(), 1.0, 215, 0.0, 1e-11),
        (Ring(), 1.0, 215, 0.0, 1e-11),
        (Star(), 1.0, 215, 0.0, 1e-11),
        (Full(), 0.25, 25, 1e3, np.inf),
    ],
)
def test_it_converges_linearly_unless_it_communicates_too_little(
    graph: Topology, communication: float, rounds: int, low: float, high: float
) -> None:
    problem, system = Quadratic(5, low=1.9, high=2.0), plain_system(ConstantCompute(mean=1e-9))
    strategy = DADAO(graph, 1.9, 2.0, communication)
    fedsim.simulate(strategy, problem, system, stop=Stop(rounds=rounds), clients=10, eval_every=0)
    distance = ((strategy.models.numpy() - problem.optimum) ** 2).sum(axis=1).mean()
    assert low < distance < high


SMALL = ["problem=quadratic", "clients=5", "rounds=4", "topology=grid"]


def test_it_resumes_to_the_same_bits(tmp_path: Path) -> None:
    def once(out: Path, **more: Any) -> fedsim.Run:
        return run_strategy("dadao", *SMALL, "compute.jitter=0.3", "network=mobile", out=out, **more)

    whole = once(tmp_path / "whole")
    assert hashes(interrupted(once, tmp_path / "parts", lambda sim: sim.updates == 7)) == hashes(whole)


@pytest.mark.parametrize(
    ("setting", "line"),
    [
        ("topology=random", "topology=Random: must be a fixed graph, its exchanges depend on the whole graph"),
        ("compression=topk", "compression: must be none with DADAO, peers that compress their models need all earlier"),
        ("availability=markov", "availability=Markov: must be always, the clients of DADAO compute the model"),
        ("clients=1", "clients=1: must be at least 2, DADAO needs neighbours"),
        ("strategy.smoothness=0.1", "strategy.smoothness=0.1: must be a number >= 0.2"),
        ("strategy.interval=2e9", "strategy.interval=2000000000.0: must be a number > 0 and <= 1e+09"),
        ("local.lr=0.5", "local.lr=0.5: strategy=dadao has no use for it; leave out local"),
    ],
)
def test_what_it_cannot_use_is_rejected(setting: str, line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        run_strategy("dadao", *SMALL, setting, out=tmp_path / "run")
    assert str(caught.value).startswith(line)
