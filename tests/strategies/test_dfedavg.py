"""DFedAvg: gossip, merges, links and large graphs; ``test_gossip`` has its plain loop."""

from __future__ import annotations

import subprocess
import sys
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from support import Scripted
from support.graphs import DRAW, GRAPHS, NAMES, Bowls, matrix, simulate

import fedsim
from fedsim.communication.compression import TopK
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.devices.network import LognormalNetwork
from fedsim.simulation.engine import Simulation
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.topology import (
    Exponential,
    Full,
    Grid,
    Pull,
    Random,
    Ring,
    Topology,
    second_eigenvalue,
)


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


def test_twenty_thousand_nodes_on_a_ring_fit_into_memory() -> None:
    done = subprocess.run([sys.executable, "-c", MANY], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 1.2e9  # one dense matrix in double precision alone would take 3.2 GB


def test_on_the_full_graph_dfedavg_is_fedavg() -> None:
    rule = fedsim.LocalSGD(lr=0.2, steps=3, momentum=0.5)
    peers = simulate(DFedAvg(rule, Full()), 12, 15)
    server = simulate(FedAvg(rule, "uniform"), 12, 15, cohort=12)
    torch.testing.assert_close(peers.model["x"], server.model["x"], rtol=1e-12, atol=1e-12)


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


def test_merges_reject_compression_on_a_fixed_graph_too() -> None:
    with pytest.raises(ConfigError, match=r"^strategy\.merge_from=2: must be 0, peers that compress their models"):
        simulate(DFedAvg(topology=Ring(), merge_from=2), 4, 3, compression=TopK(share=0.5))


def test_a_merge_is_of_the_peers_that_are_there() -> None:
    models = torch.from_numpy(Randomness(3)("models").normal((8, 5)))
    strategy = Scattered(models, Ring())
    strategy.merge_from = 1
    simulate(strategy, 8, 1, availability=Scripted(absent=(0, 3)))
    there = [1, 2, 4, 5, 6, 7]
    expected = models.clone()
    expected[there] = models[there].mean(dim=0)
    torch.testing.assert_close(strategy.models, expected, rtol=0, atol=1e-15)


def test_a_link_runs_at_the_slower_of_its_ends() -> None:
    network = LognormalNetwork(down=0.001, up=0.001)
    run = simulate(DFedAvg(fedsim.LocalSGD(lr=0.1), Full()), 6, 1, network=network)
    network.prepare(6, Randomness(0))
    for edge in run.links.itertuples():
        pace = min(network.up_bytes_per_second[edge.src], network.down_bytes_per_second[edge.dst])
        assert edge.arrived - edge.sent == pytest.approx(0.05 + 5 * 40 / pace, abs=2e-9)  # five messages on each link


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


class EveryThirdRound(fedsim.Peers):
    def mix(self, fed: Any, models: Any) -> None:
        if self.finished % 3 == 2:
            self.exchange(fed, models, torch.full((4, 4), 0.25).numpy())
        else:
            self.complete(fed, models)
            self.train(fed)


def test_a_subclass_may_skip_gossip_and_mix_by_an_array() -> None:
    def model(strategy: fedsim.Strategy, rounds: int) -> Any:
        return dict(
            fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=rounds), clients=4, cohort=4).model
        )

    rarely = model(EveryThirdRound(fedsim.LocalSGD(lr=0.05, steps=1, batch_size=None)), 6)
    torch.testing.assert_close(rarely, model(FedAvg(fedsim.LocalSGD(lr=0.05, steps=3, batch_size=None)), 2))
