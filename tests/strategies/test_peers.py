"""Peers: graphs, mixing matrices, gossip, and the methods against loops written once more without a simulator."""

from __future__ import annotations

import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from support import Given, Scripted, hashes, interrupted, plain_system
from support.every_strategy import run as run_strategy
from support.graphs import DRAW, GRAPHS, NAMES, Bowls, matrix, simulate

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import ConstantNetwork, LognormalNetwork
from fedsim.simulation.engine import Simulation
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.one_byte import OneByte, directions, from_bytes, to_bytes
from fedsim.strategies.sa_srrw import SelfRepellentWalk, next_probabilities
from fedsim.topology import (
    Exponential,
    Full,
    Grid,
    Pull,
    Random,
    Ring,
    RisingPull,
    Topology,
    metropolis,
    mix,
    mix_with_variance,
    second_eigenvalue,
)


def neighbours(graph: Topology, nodes: int) -> list[set[int]]:
    return [set(np.flatnonzero(row).tolist()) for row in graph.adjacency(nodes, DRAW)]


# ---- graphs and matrices -----------------------------------------------------------------------------


def test_who_is_a_neighbour_of_whom() -> None:
    assert neighbours(Ring(), 5) == [{1, 4}, {0, 2}, {1, 3}, {2, 4}, {0, 3}]
    # 0 1 2 3
    # 4 5 6 7
    # 8 9
    grid = [{1, 4}, {0, 2, 5}, {1, 3, 6}, {2, 7}, {0, 5, 8}, {1, 4, 6, 9}, {2, 5, 7}, {3, 6}, {4, 9}, {5, 8}]
    assert neighbours(Grid(), 10) == grid
    assert neighbours(Exponential(), 16)[0] == {1, 2, 4, 8, 12, 14, 15}
    assert neighbours(Exponential(), 9)[3] == {4, 5, 7, 2, 1, 8}  # + 8 is - 1
    assert neighbours(Full(), 4)[2] == {0, 1, 3}
    for graph in GRAPHS:
        assert neighbours(graph, 1) == [set()]
        assert neighbours(graph, 2) == [{1}, {0}]


def test_random_graphs_are_connected_have_their_degree_and_are_new_at_every_step() -> None:
    for degree in (1, 2, 3, 4, 7):
        steps = [Random(degree).adjacency(50, Randomness(1)("graph", step)) for step in range(20)]
        counts = np.array([graph.sum(axis=1) for graph in steps])
        assert counts.max() <= degree
        assert counts.mean() > 0.9 * degree  # two cycles share an edge now and then
        assert len({graph.tobytes() for graph in steps}) == 20
        if degree > 1:
            walks = [np.linalg.matrix_power(graph + np.eye(50), 50) for graph in steps]
            assert all((each > 0).all() for each in walks)
    assert (Random(1).adjacency(50, DRAW).sum(axis=1) == 1).all()
    odd = Random(1).adjacency(51, DRAW).sum(axis=1)
    assert sorted(odd.tolist()) == [0] + [1] * 50


@pytest.mark.parametrize("graph", GRAPHS, ids=NAMES)
@pytest.mark.parametrize("nodes", [1, 2, 3, 7, 16, 30])
def test_mixing_matrices_are_symmetric_doubly_stochastic_and_positive_on_edges_only(
    graph: Topology, nodes: int
) -> None:
    weights = graph.mixing_matrix(nodes, DRAW).numpy()
    edges = graph.adjacency(nodes, DRAW)
    assert (weights == weights.T).all()
    np.testing.assert_allclose(weights.sum(axis=0), 1, atol=1e-15)
    assert (np.diag(weights) > 0).all()
    assert ((weights > 0) == edges | np.eye(nodes, dtype=bool)).all()
    degree = edges.sum(axis=1)
    for i, j in zip(*np.nonzero(edges), strict=True):
        assert weights[i, j] == 1 / (1 + max(degree[i], degree[j]))


def test_second_eigenvalues_in_closed_form() -> None:
    for nodes in (3, 8, 25):
        wave = 1 / 3 + 2 / 3 * np.cos(2 * np.pi * np.arange(1, nodes) / nodes)
        assert second_eigenvalue(Ring().mixing_matrix(nodes, DRAW)) == pytest.approx(np.abs(wave).max(), abs=1e-12)
    assert second_eigenvalue(Full().mixing_matrix(9, DRAW)) == pytest.approx(0, abs=1e-12)
    k = np.arange(1, 16)  # neighbours of 16 nodes at 1, 2, 4 to both sides, and at 8
    wave = sum(2 * np.cos(2 * np.pi * k * distance / 16) for distance in (1, 2, 4)) + np.cos(np.pi * k)
    assert second_eigenvalue(Exponential().mixing_matrix(16, DRAW)) == pytest.approx(np.abs((1 + wave) / 8).max())
    path = metropolis(np.array([[False, True, False], [True, False, True], [False, True, False]]))
    # rows (2 1 0), (1 1 1), (0 1 2) over 3: eigenvalues 1, 2/3, 0
    assert second_eigenvalue(path) == pytest.approx(2 / 3)
    assert second_eigenvalue(torch.ones(1, 1)) == 0


# ---- gossip ------------------------------------------------------------------------------------------


class Scattered(DFedAvg):
    """Nodes that do not learn, only mix what they are given; every round's models are kept."""

    def __init__(self, models: torch.Tensor, topology: Topology) -> None:
        super().__init__(fedsim.LocalSGD(lr=0.0, steps=1), topology)
        self.given = models
        self.history = [models]

    def start(self, fed: fedsim.Federation) -> None:
        self.models = self.given

    def complete(self, fed: fedsim.Federation, models: torch.Tensor) -> None:
        super().complete(fed, models)
        self.history.append(models)


@pytest.mark.parametrize("graph", GRAPHS, ids=NAMES)
def test_gossip_keeps_the_mean_and_contracts_at_the_second_eigenvalue(graph: Topology) -> None:
    nodes, rounds = 20, 12
    weights = [graph.mixing_matrix(nodes, Randomness(0)("strategy: topology", step)) for step in range(rounds)]
    # The slowest direction of the first matrix: it shrinks by exactly the second eigenvalue in the first step.
    values, vectors = torch.linalg.eigh(weights[0])
    slowest = vectors[:, int(values[:-1].abs().argmax())]
    models = 3.0 + slowest[:, None] * torch.arange(1.0, 6.0, dtype=torch.float64)
    strategy = Scattered(models, graph)
    simulate(strategy, nodes, rounds, eval_every=0)
    assert len(strategy.history) == rounds + 1
    apart = [float((each - each.mean(dim=0)).norm()) for each in strategy.history]
    assert apart[1] / apart[0] == pytest.approx(second_eigenvalue(weights[0]), abs=1e-12)
    for step, (before, after) in enumerate(pairwise(apart)):
        assert after <= second_eigenvalue(weights[step]) * before + 1e-12
    expected = models
    for mixing, found in zip(weights, strategy.history[1:], strict=True):
        expected = mixing @ expected
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
        torch.testing.assert_close(found.mean(dim=0), models.mean(dim=0), rtol=0, atol=1e-12)


def test_the_mean_is_kept_while_nodes_come_and_go() -> None:
    models = torch.from_numpy(Randomness(3)("models").normal((8, 5)))
    strategy = Scattered(models, Grid())
    presence = Scripted((1.5, 2, False), (2.5, 7, False), (4.5, 2, True), absent=(0,))
    simulate(strategy, 8, 8, availability=presence)
    for found in strategy.history:
        torch.testing.assert_close(found.mean(dim=0), models.mean(dim=0), rtol=0, atol=1e-12)
        assert torch.equal(found[0], models[0])  # never there
    assert not torch.equal(strategy.history[1][2], models[2])
    assert torch.equal(strategy.history[3][2], strategy.history[2][2])  # away from 1.5 s to 4.5 s


@pytest.mark.parametrize("graph", [Ring(), Grid(), Exponential(), Random(3)], ids=lambda graph: type(graph).__name__)
def test_sparse_matrices_are_the_same_and_mix_the_same(graph: Topology, monkeypatch: pytest.MonkeyPatch) -> None:
    models = torch.from_numpy(Randomness(3)("models").normal((30, 5)))
    found = []
    for maximum in (30, 29):  # dense, then sparse
        monkeypatch.setattr("fedsim.topology.MAXIMUM_DENSE", maximum)
        weights = graph.mixing_matrix(30, DRAW)
        assert weights.is_sparse == (maximum == 29)
        strategy = Scattered(models, graph)
        run = simulate(strategy, 30, 5, availability=Scripted((1.5, 2, False), (2.5, 7, False), absent=(0,)))
        found.append((weights.to_dense(), torch.stack(strategy.history), run.links))
    torch.testing.assert_close(found[0][0], found[1][0], rtol=0, atol=1e-15)
    torch.testing.assert_close(found[0][1], found[1][1], rtol=0, atol=1e-12)
    assert found[0][2].equals(found[1][2])


MANY = """
import fedsim
from fedsim.core.process import peak_memory
from fedsim.strategies.dfedavg import DFedAvg

run = fedsim.simulate(DFedAvg(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=20_000, eval_every=0)
assert len(run.links) == 40_000
print(peak_memory())
"""


@pytest.mark.slow
def test_twenty_thousand_nodes_on_a_ring_fit_into_memory() -> None:
    done = subprocess.run([sys.executable, "-c", MANY], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 1.2e9  # one dense matrix in double precision alone would take 3.2 GB


# ---- the methods, once more --------------------------------------------------------------------------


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


def test_on_the_full_graph_dfedavg_is_fedavg() -> None:
    rule = fedsim.LocalSGD(lr=0.2, steps=3, momentum=0.5)
    peers = simulate(DFedAvg(rule, Full()), 12, 15)
    server = simulate(FedAvg(rule, "uniform"), 12, 15, cohort=12)
    torch.testing.assert_close(peers.model["x"], server.model["x"], rtol=1e-12, atol=1e-12)


@pytest.mark.slow
def test_dpsgd_comes_to_its_fixed_point_which_nears_the_optimum_as_its_rate_falls() -> None:
    nodes, eta = 5, 0.1
    bowls, strategy = Bowls(nodes), DPSGD(fedsim.LocalSGD(lr=eta), Ring())
    run = simulate(strategy, nodes, 400, eval_every=100)
    # Its fixed point: (I - W) x + eta grad(x) = 0, one linear system per coordinate.
    w = matrix(Ring(), nodes, 0)
    for j in range(5):
        fixed = np.linalg.solve(np.eye(nodes) - w + eta * np.diag(bowls.a[:, j]), eta * bowls.a[:, j] * bowls.b[:, j])
        np.testing.assert_allclose(strategy.models[:, j], fixed, atol=1e-6)
    finer = simulate(DPSGD(fedsim.LocalSGD(lr=eta / 4), Ring()), nodes, 800, eval_every=400)
    assert finer.metrics.distance.iloc[-1] < 0.1 * run.metrics.distance.iloc[-1]


# ---- Just One Byte -------------------------------------------------------------------------------------


def test_a_byte_has_a_sign_and_seven_bits_of_a_logarithm() -> None:
    codes = torch.tensor([code for code in range(256) if code % 128 or not code], dtype=torch.uint8)
    assert torch.equal(to_bytes(from_bytes(codes)), codes)
    slopes = torch.from_numpy(np.geomspace(0.02, 50, 999))
    for sign in (1, -1):
        assert (from_bytes(to_bytes(sign * slopes)) / (sign * slopes) - 1).abs().max() <= 0.032
    assert from_bytes(to_bytes(torch.tensor([1e-9, -1e9]))).tolist() == pytest.approx(
        [np.exp(-63 / 16), -np.exp(63 / 16)]
    )


class Copies(OneByte):
    """Every machine computes its own copy of the model, from its own bytes and those that have arrived."""

    def start(self, fed: fedsim.Federation) -> None:
        self.copies = [fed.model for _ in range(fed.clients)]
        self.known: list[dict[int, torch.Tensor]] = [{} for _ in self.copies]

    def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
        super().on_reply(fed, reply)
        self.known[reply.client][reply.client] = reply["bytes"]

    def on_message(self, fed: fedsim.Federation, src: int, dst: int, payload: Any, tag: Any) -> None:
        super().on_message(fed, src, dst, payload, tag)
        self.known[dst][src] = payload["bytes"]

    def gradient(self, fed: fedsim.Federation, sent: Any) -> torch.Tensor:
        for machine, known in enumerate(self.known):
            self.copies[machine] = self.copies[machine] - self.lr * super().gradient(fed, known)
        return super().gradient(fed, sent)


def test_copies_of_the_model_stay_equal_with_a_byte_per_direction(tmp_path: Path) -> None:
    clients, tried, rounds, problem = 3, 5, 8, fedsim.Quadratic(dimension=6)
    strategies: list[Copies] = []

    def solve(**more: Any) -> fedsim.Run:
        strategies.append(Copies(lr=0.1, directions=tried))
        return fedsim.simulate(
            strategies[-1], problem, stop=fedsim.Stop(rounds=rounds), clients=clients, eval_every=0, **more
        )

    run = solve()
    x = np.zeros(6)
    for t in range(rounds):
        step = np.zeros(6)
        for i in range(clients):
            stream = directions(Randomness(0)("strategy: directions", i, t).torch_seed(), torch.zeros(6).double())
            for z in [next(stream).numpy() for _ in range(tried)]:
                slope = z @ (problem.curvature[i] * (x - problem.centres[i]))  # what differences give on a quadratic
                p = np.clip(np.round(16 * np.log(abs(slope))), -63, 63)
                step += np.sign(slope) * np.exp(p / 16) * z
        x = x - 0.1 * step / (clients * tried)
    np.testing.assert_allclose(run.model["x"].numpy(), x, rtol=0, atol=1e-12)
    assert all(torch.equal(copy, run.model["x"]) for copy in strategies[0].copies)
    assert len(run.links) == rounds * clients * (clients - 1)
    assert set(run.links.bytes) == {tried}
    assert run.summary["up_bytes"] == run.links.bytes.sum()
    assert hashes(interrupted(solve, tmp_path, lambda sim: sim.round == 5)) == hashes(run)


def test_one_byte_rejects_a_batch_size_without_effect(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^strategy\.batch_size=3: has no effect because this problem has no mini-"):
        run_strategy("one_byte", "problem=quadratic", "clients=2", "strategy.batch_size=3", out=tmp_path / "run")


@pytest.mark.slow
def test_one_byte_learns_pictures(tmp_path: Path) -> None:
    small = ["model=logistic", "clients=5", "rounds=20", "eval_every=20", "strategy.lr=0.03"]
    assert run_strategy("one_byte", *small, out=tmp_path / "run").metrics.accuracy.iloc[-1] > 0.5


# ---- a model that walks ------------------------------------------------------------------------------


def transitions(graph: NDArray[np.bool_], visits: NDArray[np.float64], alpha: float) -> NDArray[np.float64]:
    """The whole matrix K, by the formula of the paper."""
    nodes, degree = len(graph), graph.sum(axis=1)
    p = np.array([[graph[i, j] * min(1 / degree[i], 1 / degree[j]) for j in range(nodes)] for i in range(nodes)])
    p += np.diag(1 - p.sum(axis=1)).round(12)
    k = p * (visits * nodes) ** -alpha
    return k / k.sum(axis=1, keepdims=True)


@pytest.mark.parametrize("alpha", [0, 1, 20])
def test_the_next_client_is_drawn_by_the_kernel_of_the_paper(alpha: float) -> None:
    graph, visits = Grid().adjacency(10, DRAW), np.arange(1, 11) / 55
    k = transitions(graph, visits, alpha)
    for client in range(10):
        np.testing.assert_allclose(next_probabilities(graph, client, visits, alpha), k[client], rtol=0, atol=1e-12)
    if alpha == 0:  # the plain walk visits all clients equally often
        np.testing.assert_allclose(k, k.T, atol=1e-12)
    # Closed form: if x stays the same, the model is at client i in a share of the steps that is proportional to
    # sum_j P_ij (x_i x_j)^-alpha.
    pairs = transitions(graph, np.full(10, 0.1), 0) * np.outer(visits, visits) ** -alpha
    share = pairs.sum(axis=1) / pairs.sum()
    np.testing.assert_allclose(share @ k, share, rtol=1e-12)


def test_a_model_walks_as_in_a_plain_loop() -> None:
    nodes, steps, alpha = 10, 150, 3.0
    strategy, bowls = SelfRepellentWalk(fedsim.LocalSGD(lr=0.8), Grid(), alpha), Bowls(nodes)
    run = simulate(strategy, nodes, steps, cohort=1, eval_every=steps)
    graph, visits, x, path = Grid().adjacency(nodes, DRAW), np.full(nodes, 1 / nodes), np.zeros(5), []
    client = first = int(Randomness(0)("strategy: first client").integers(nodes))
    for n in range(steps):
        cumulative = transitions(graph, visits, alpha)[client].cumsum()
        client = int((cumulative < Randomness(0)("strategy: next client", n).uniform()).sum())
        visits = visits + (n + 2) ** -0.8 * (np.eye(nodes)[client] - visits)
        x = x - (n + 2) ** -0.9 * 0.8 * bowls.a[client] * (x - bowls.b[client])
        path.append(client)
    assert run.events.client[run.events.outcome == "applied"].tolist() == path
    np.testing.assert_allclose(run.model["x"], x, rtol=0, atol=1e-12)
    moves = sum(one != other for one, other in pairwise([first, *path]))
    arrived = run.links[run.links.arrived.notna()]
    assert len(arrived) == moves
    assert set(arrived.bytes) == {(5 + nodes) * 8}
    assert run.summary["up_bytes"] == moves * (5 + nodes) * 8


@pytest.mark.slow
def test_a_model_that_avoids_visited_clients_is_nearer_to_the_optimum() -> None:
    """The squared distance falls with alpha, and most if steps shrink faster than the weights of visits."""

    def error(alpha: float, step_decay: float) -> float:
        walk = SelfRepellentWalk(fedsim.LocalSGD(lr=1.0), Ring(), alpha, 0.8, step_decay)
        return float(simulate(walk, 8, 800, cohort=1, eval_every=10).metrics.distance.iloc[40:].mean())

    gains = []
    for step_decay in (0.9, 0.8, 0.6):
        gains.append(error(0, step_decay) / error(10, step_decay))
    assert gains[0] > gains[1] > gains[2] > 1.5


# ---- pulls, merges and variances ---------------------------------------------------------------------


def test_a_pull_is_the_plain_mean_with_random_other_models(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [Pull(2.3).mixing_matrix(12, Randomness(1)("graph", step)).numpy() for step in range(200)]
    taken = np.array([np.count_nonzero(each, axis=1) - 1 for each in steps])
    assert taken.mean() == pytest.approx(2.3, abs=0.03)  # three standard deviations
    for each in steps:
        assert (np.diag(each) > 0).all()
        assert {*each[each > 0].tolist()} <= {1 / 3, 1 / 4}
        np.testing.assert_allclose(each.sum(axis=1), 1, atol=1e-15)
    assert (np.sum(steps, axis=0) > 0).all()
    assert (Pull(11).mixing_matrix(12, DRAW).numpy() == 1 / 12).all()
    assert (Pull(0).mixing_matrix(12, DRAW).numpy() == np.eye(12)).all()
    monkeypatch.setattr("fedsim.topology.MAXIMUM_DENSE", 11)
    sparse = Pull(2.3).mixing_matrix(12, Randomness(1)("graph", 0))
    assert sparse.is_sparse
    assert (sparse.to_dense().numpy() == steps[0]).all()


def test_a_rising_pull_follows_its_schedule() -> None:
    linear, cosine = RisingPull(8, 1.0, 9.0), RisingPull(8, 1.0, shape="cosine")
    assert [linear.rate_in(t, 30) for t in (0, 2, 4, 8, 9)] == [1, 3, 5, 9, 9]
    assert [cosine.rate_in(t, 10) for t in (0, 4, 8)] == pytest.approx([1, 5, 9])
    assert cosine.rate_in(2, 10) == pytest.approx(9 - 4 * (1 + np.sqrt(0.5)))
    assert (linear.mixing_matrix(10, DRAW, 8).numpy() == 0.1).all()


def test_merges_replace_gossip_by_the_mean_in_their_rounds() -> None:
    nodes, eta, bowls = 9, 0.2, Bowls(9)
    local, x = fedsim.LocalSGD(lr=eta, steps=2), bowls.zero
    strategy = DFedAvg(local, Pull(1.5), merge_from=3, merge_until=4)
    run = simulate(strategy, nodes, 6)
    sent = []
    for t, step in enumerate((0, 1, None, None, 2, 3)):  # gossip steps with a graph of their own
        for _ in range(2):
            x = x - eta * bowls.slope(x)
        w = np.full((nodes, nodes), 1 / nodes) if step is None else matrix(strategy.topology, nodes, step)
        x = w @ x
        sent.append(2 * (nodes - 1) if step is None else np.count_nonzero(w) - nodes)
        assert (run.metrics.consensus[t + 1] < 1e-20) == (step is None)
    np.testing.assert_allclose(strategy.models, x, atol=1e-12)
    assert np.diff(run.metrics.up_bytes).tolist() == [40 * each for each in sent]


def test_a_merge_after_the_last_round_is_rejected() -> None:
    simulate(DFedAvg(merge_from=3), 4, 3)
    with pytest.raises(ConfigError, match=r"^strategy\.merge_from=4: must be at most rounds=3$"):
        simulate(DFedAvg(merge_from=4), 4, 3)


def test_a_merge_is_of_the_peers_that_are_there() -> None:
    models = torch.from_numpy(Randomness(3)("models").normal((8, 5)))
    strategy = Scattered(models, Ring())
    strategy.merge_from = 1
    simulate(strategy, 8, 1, availability=Scripted(absent=(0, 3)))
    there = [1, 2, 4, 5, 6, 7]
    expected = models.clone()
    expected[there] = models[there].mean(dim=0)
    torch.testing.assert_close(strategy.models, expected, rtol=0, atol=1e-15)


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


def test_the_mean_of_unlike_matrices_keeps_their_variance() -> None:
    layout = Layout(("w", "b"), ((100, 50), (100,)), torch.float64)
    xavier = torch.from_numpy(Randomness(1)("xavier", np.arange(16)).normal(5100)) * (2 / 150) ** 0.5
    for weights in (Full().mixing_matrix(16, DRAW), Full().mixing_matrix(16, DRAW).to_sparse()):
        plain, kept = mix(weights, xavier), mix_with_variance(weights, xavier, layout)
        before = xavier[:, :5000].var(dim=1, correction=0).mean()
        assert plain[0, :5000].var() / before == pytest.approx(1 / 16, rel=0.05)
        torch.testing.assert_close(kept[:, :5000].var(dim=1, correction=0), before.expand(16), rtol=1e-12, atol=0)
        assert torch.equal(kept[:, 5000:], plain[:, 5000:])  # no correction of vectors
    equal = xavier[:1].expand(16, -1)
    torch.testing.assert_close(mix_with_variance(weights, equal, layout), equal, rtol=0, atol=1e-14)
    assert not mix_with_variance(weights, 0 * equal, layout).any()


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


# ---- time and bytes ----------------------------------------------------------------------------------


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
    # 40 bytes at 0.32 kbit/s up take a second, plus a quarter of latency.
    network = ConstantNetwork(down=1.0, up=0.00032, latency=0.25)
    compute = Given(0.5, 2.0, 1.0)
    run = simulate(DFedAvg(fedsim.LocalSGD(steps=1)), 3, 4, compute=compute, network=network)
    assert run.metrics.time.tolist() == [0.0, 3.25, 6.5, 9.75, 13.0]
    assert sorted(run.links.sent.unique()) == [2.0, 5.25, 8.5, 11.75]
    together = simulate(DPSGD(topology=Ring()), 3, 4, compute=compute, network=network)
    assert together.metrics.time.tolist() == [0.0, 2.0, 4.0, 6.0, 8.0]  # links are faster than the slowest node
    slow = ConstantNetwork(down=1.0, up=0.00008, latency=0.25)
    together = simulate(DPSGD(topology=Ring()), 3, 4, compute=compute, network=slow)
    assert together.metrics.time.tolist() == [0.0, 4.25, 8.5, 12.75, 17.0]


def test_a_link_runs_at_the_slower_of_its_ends() -> None:
    network = LognormalNetwork(down=0.001, up=0.001)
    run = simulate(DFedAvg(fedsim.LocalSGD(lr=0.1), Full()), 6, 1, network=network)
    network.prepare(6, Randomness(0))
    for edge in run.links.itertuples():
        pace = min(network.up_bytes_per_second[edge.src], network.down_bytes_per_second[edge.dst])
        assert edge.arrived - edge.sent == pytest.approx(0.05 + 40 / pace, abs=2e-9)


# ---- presence, losses, mistakes ----------------------------------------------------------------------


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


def test_peers_wait_while_nobody_is_there() -> None:
    presence = Scripted((5.0, 0, True), (5.0, 1, True), absent=(0, 1))
    run = simulate(DPSGD(topology=Ring()), 2, 2, availability=presence)
    assert run.metrics.time.tolist() == [0.0, 6.0, 7.0]


def test_the_cohort_of_peers_is_everybody(tmp_path: Any) -> None:
    seen: list[int] = []
    fedsim.simulate(
        DFedAvg(fedsim.LocalSGD(lr=0.1)),
        fedsim.Quadratic(5),
        stop=fedsim.Stop(rounds=2),
        clients=7,
        observer=lambda sim: seen.append(sim.cohort) if isinstance(sim, Simulation) else None,
    )
    assert set(seen) == {7}


def test_settings_that_contradict_the_method_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"local\.steps=3: D-PSGD makes one local step per round"):
        DPSGD(fedsim.LocalSGD(steps=3))
    with pytest.raises(ConfigError, match="degree=0: must be a whole number >= 1"):
        Random(0)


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
