"""Generated graphs, against NetworkX and a plain loop of gossip."""

from __future__ import annotations

import random

import networkx as nx
import numpy as np
import pytest
from support import StopAfter, StoppedError, hashes
from support.every_strategy import run
from support.graphs import DRAW, Bowls, simulate

import fedsim
from fedsim.devices.generated_graphs import BarabasiAlbert, ErdosRenyi, RandomRegular, Torus, WattsStrogatz
from fedsim.strategies.dfedavg import DFedAvg

TORUS = nx.Graph([(i, j) for i in range(12) for j in (i // 4 * 4 + (i + 1) % 4, (i + 4) % 12)])


def edges(pairs):
    return {frozenset(each) for each in pairs}


def used_edges(done):
    return edges(zip(done.links.src, done.links.dst, strict=True))


@pytest.mark.parametrize(
    ("topology", "graph"),
    [
        (ErdosRenyi(0.5, seed=3), nx.erdos_renyi_graph(12, 0.5, seed=3)),
        (RandomRegular(3, seed=4), nx.random_regular_graph(3, 12, seed=4)),
        (WattsStrogatz(4, 0.4, seed=5), nx.connected_watts_strogatz_graph(12, 4, 0.4, seed=5)),
        (BarabasiAlbert(3, seed=6), nx.barabasi_albert_graph(12, 3, seed=6)),
        (Torus(), TORUS),
    ],
)
def test_peers_gossip_as_in_a_plain_loop_on_the_graph_of_networkx(topology, graph):
    done, bowls = simulate(DFedAvg(fedsim.LocalSGD(lr=0.1, steps=1), topology), 12, 4), Bowls(12)
    x = bowls.zero
    for _ in range(4):
        trained = x - 0.1 * bowls.slope(x)
        x = trained.copy()
        for i, j in graph.to_directed().edges:
            x[i] += (trained[j] - trained[i]) / (1 + max(graph.degree[i], graph.degree[j]))
    assert used_edges(done) == edges(graph.edges)
    np.testing.assert_allclose(*done.model.values(), x.mean(axis=0), atol=1e-12)


def test_one_object_follows_the_seed_of_each_run():
    topology = BarabasiAlbert(2)
    for seed in 1, 2:
        done = simulate(DFedAvg(topology=topology), 12, 1, seed=seed)
        assert used_edges(done) == edges(nx.barabasi_albert_graph(12, 2, seed).edges)
    assert done.manifest["versions"]["networkx"] == nx.__version__


@pytest.mark.parametrize(
    ("topology", "graph"),
    [
        (ErdosRenyi(0.5, seed=0), nx.erdos_renyi_graph(12, 0.5, seed=0)),
        (RandomRegular(3, seed=0), nx.random_regular_graph(3, 12, seed=0)),
        (WattsStrogatz(4, 0.4, seed=0), nx.connected_watts_strogatz_graph(12, 4, 0.4, seed=0)),
        (BarabasiAlbert(3, seed=0), nx.barabasi_albert_graph(12, 3, seed=0)),
        (WattsStrogatz(4, p=0), nx.circulant_graph(12, [1, 2])),
    ],
)
def test_a_setting_of_zero_is_not_unset(topology, graph):
    assert used_edges(simulate(DFedAvg(topology=topology), 12, 1, seed=5)) == edges(graph.edges)


def test_a_graph_is_drawn_until_it_is_connected():
    generator = random.Random(0)
    drawn = [nx.erdos_renyi_graph(12, 0.15, generator) for _ in range(100)]
    assert not nx.is_connected(drawn[0])
    assert edges(np.argwhere(ErdosRenyi(0.15).adjacency(12, DRAW))) == edges(next(filter(nx.is_connected, drawn)).edges)


def test_dense_and_large_graphs():
    assert set(RandomRegular(96).adjacency(100, DRAW).sum(axis=1)) == {96}
    assert ErdosRenyi(0.005).adjacency(2100, DRAW).nnz == pytest.approx(0.005 * 2100 * 2099, rel=0.05)


@pytest.mark.parametrize("name", ["dfedavg", "dpsgd", "sa_srrw"])
def test_a_resumed_run_keeps_its_graph_even_if_networkx_draws_another(name, tmp_path, monkeypatch):
    words = ["problem=quadratic", "clients=12", "rounds=6", "seed=3", "checkpoint.events=9", "topology=random_regular"]
    instants = []
    whole = run(name, *words, out=tmp_path / "whole", observer=instants.append)
    assert used_edges(whole) <= edges(nx.random_regular_graph(4, 12, 3).edges)
    with pytest.raises(StoppedError):
        run(name, *words, out=tmp_path / "parts", observer=StopAfter(2 * len(instants) // 3))
    monkeypatch.setattr(nx, "random_regular_graph", lambda *_: TORUS)
    assert hashes(run(name, *words, out=tmp_path / "parts", resume=True)) == hashes(whole)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: ErdosRenyi(0.01), "topology.p=0.01: none of 100 random graphs with clients=7 was connected"),
        (lambda: RandomRegular(3), "topology.degree=3: must be even"),
        (lambda: RandomRegular(8), "topology.degree=8: must be below clients=7"),
        (lambda: WattsStrogatz(3), "degree=3: must be even"),
        (lambda: WattsStrogatz(8), "topology.degree=8: must be below clients=7"),
        (lambda: BarabasiAlbert(7), "topology.m=7: must be below clients=7"),
        (Torus, "clients=7: .* set clients=8"),
    ],
)
def test_impossible_graphs_are_rejected(make, text):
    with pytest.raises(fedsim.ConfigError, match=f"^{text}"):
        make().prepare(7)


@pytest.mark.parametrize("given", [{"settings": {"topology": TORUS}}, {"vary": {"topology": ["ring", TORUS]}}])
def test_a_study_with_a_graph_names_the_file(given, tmp_path):
    study = {"methods": {"A": {"strategy": "dfedavg"}}, "budget": {"rounds": 1}, **given}
    with pytest.raises(fedsim.ConfigError, match="topology=file"):
        fedsim.compare(study, out=tmp_path / "study")
