"""The guide's methods against plain loops and the optimum, and directed graphs."""

import re
import sys
from functools import partial
from types import ModuleType

import networkx as nx
import numpy as np
import pytest
import torch
from support import hashes, interrupted, manual
from support.graphs import DRAW, Bowls, matrix, simulate
from torch import nn

import fedsim
from fedsim.communication.compression import TopK
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Natural
from fedsim.devices.availability import Markov
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.edges import EdgeFile
from fedsim.devices.network import ConstantNetwork
from fedsim.topology import Pull, Ring

NAMES = ["PushSum", "GradientTracking"]
EDGES = [(0, 1), (0, 2), (1, 2), (2, 3), (3, 0)]
PUSH = np.array([[2, 0, 0, 3], [2, 3, 0, 0], [2, 3, 3, 0], [0, 0, 3, 3]]) / 6
MATRICES = {"PushSum": PUSH, "GradientTracking": matrix(Ring(), 4, 0)}
LOCAL = fedsim.LocalSGD(lr=0.1, steps=1)


@pytest.fixture
def guide(monkeypatch):
    """The guide's classes by name."""
    module = ModuleType("peers_guide")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    for name in [*NAMES, "AsyncGossip"]:
        text = manual.snippet_with(f"class {name}", "docs/how-to/peers.md").text
        assert len(text.splitlines()) <= 30
        assert not re.search(r"\._", text)
        exec(re.split(r"\nmethod = |\nfedsim.simulate", text)[0], vars(module))
    return vars(module)


def unreliable():
    return {"availability": Markov(6, 2), "network": ConstantNetwork(latency=0.5)}


def plain_loop(name, rounds):
    """Return the models after rounds that are given by the peers that have trained, and those that are online."""
    bowls = Bowls(4)
    x, y, last = np.zeros((3, 4, 5))
    w = np.ones((4, 1))
    for trained, online in rounds:
        g = bowls.slope(x / w)
        for i in trained:
            y[i] += g[i] - last[i]
            last[i] = g[i]
            x[i] -= 0.1 * (g[i] if name == "PushSum" else y[i])
        shares = np.zeros((4, 4))
        for (receiver, sender), share in np.ndenumerate(MATRICES[name]):
            shares[receiver if online[receiver] and online[sender] else sender, sender] += share
        x, y, w = shares @ x, shares @ y, shares @ w
    return x / w


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("case", ["online", "offline", "sparse", "online only"])
def test_an_example_equals_a_plain_loop(guide, name, case, monkeypatch, caplog):
    rounds = []

    class Watched(guide[name]):
        def mix(self, fed, models):
            rounds.append(([reply.client for reply in self.replies], fed.online.copy()))
            super().mix(fed, models)

    if case == "sparse":
        monkeypatch.setattr("fedsim.devices.graphs.MAXIMUM_DENSE", 0)
    method = Watched(LOCAL, MATRICES[name], mix_online_only=case == "online only")
    run = simulate(method, 4, 12, **({} if case == "online" else unreliable()))
    assert len(rounds) == 12
    assert all(online.all() for _, online in rounds) == (case == "online")
    np.testing.assert_allclose(method.models, plain_loop(name, rounds), rtol=0, atol=1e-12)
    assert set(run.links.bytes) == {48 if name == "PushSum" else 80}
    assert "sum to 1" not in caplog.text


def error(method, rounds, **more):
    """Return the largest distance of a peer's parameter from the optimum."""
    simulate(method, 4, rounds, eval_every=0, **more)
    bowls = Bowls(4)
    return np.abs(method.models.numpy() - np.average(bowls.b, axis=0, weights=bowls.a)).max()


@pytest.mark.parametrize("more", [dict, unreliable, lambda: {"compression": TopK(share=0.6, consensus=0.5)}])
def test_gradient_tracking_reaches_the_optimum(guide, more):
    assert error(guide["GradientTracking"](LOCAL), 400, **more()) < 1e-6


def test_the_error_of_push_sum_falls_with_the_learning_rate(guide):
    large, small = (error(guide["PushSum"](LOCAL.replace(lr=lr), PUSH), round(10 / lr)) for lr in (0.05, 0.01))
    assert small < large / 4
    assert small < 0.1


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("more", [unreliable, lambda: {"compression": TopK(share=0.4)}])
def test_a_resume_during_a_step_changes_no_bit(guide, name, more, tmp_path):
    def run(**settings):
        return simulate(guide[name](LOCAL, MATRICES[name]), 4, 5, **more(), **settings)

    resumed = interrupted(run, tmp_path / "run", lambda sim: sim.round == 2 and sim.exchanges_in_flight)
    assert hashes(resumed) == hashes(run())


@pytest.mark.usefixtures("cluster", "no_task_is_short")
@pytest.mark.parametrize("name", NAMES)
def test_ray_changes_no_bit(guide, name):
    from fedsim.pool.ray import RayPool

    runs = [
        simulate(guide[name](LOCAL, MATRICES[name]), 4, 5, pool=pool, **unreliable()) for pool in (None, RayPool(1))
    ]
    assert hashes(runs[0]) == hashes(runs[1])


def test_gradient_tracking_only_averages_statistics(guide):
    data = torch.arange(160.0).sin().reshape(40, 4), torch.arange(40) % 2
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))  # whose statistics do not depend on parameters
    methods = guide["GradientTracking"](LOCAL), fedsim.Peers(LOCAL)
    for method in methods:
        simulate(method, 4, 3, problem=fedsim.Classification(data, model, buffers="average"))
    torch.testing.assert_close(*(method.models[:, -8:] for method in methods))


def normalising():
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))


def replayed(run, first, x, y):
    """Return the peers' states after the tasks and messages of a run, in which each peer has the examples x and y."""
    models, inbox, sent = [first] * 4, [{} for _ in range(4)], {}
    tasks = [(each.arrived, 0, each.client, None) for each in run.events.query("outcome == 'applied'").itertuples()]
    messages = [(each.arrived, 1, each.dst, (each.src, each.sent)) for each in run.links.dropna().itertuples()]
    for time, _, peer, origin in sorted(tasks + messages):
        if origin is not None:
            inbox[peer][origin[0]] = sent[origin]
            continue
        net = normalising()
        net.load_state_dict(models[peer], strict=False)
        nn.functional.cross_entropy(net(x), y).backward()
        torch.optim.SGD(net.parameters(), lr=0.1).step()
        states, inbox[peer] = [net.state_dict(), *inbox[peer].values()], {}
        models[peer] = sent[peer, time] = {name: sum(each[name] for each in states) / len(states) for name in first}
    return models


@pytest.mark.parametrize("case", ["stragglers", "ties", "offline", "sparse"])
def test_asynchronous_gossip_equals_a_replay_of_its_events(guide, case, monkeypatch, caplog):
    x, y = torch.arange(32.0).sin().reshape(8, 4), torch.arange(8) % 2
    data = fedsim.Dataset.from_clients([(x, y)] * 4, test=(x, y), scaling="none")
    problem = fedsim.Classification(data, normalising(), Natural(), buffers="average", validation=0)
    devices = {"compute": LognormalCompute(mean=1.0, sigma=0.7), "network": ConstantNetwork(latency=0.5)}
    if case == "ties":
        devices = {"network": ConstantNetwork(latency=0.5)}
    elif case == "offline":
        devices["availability"] = Markov(6, 2)
    elif case == "sparse":
        monkeypatch.setattr("fedsim.topology.MAXIMUM_DENSE", 0)
    method = guide["AsyncGossip"](LOCAL.replace(batch_size=8))
    run = simulate(method, 4, 6, problem=problem, **devices)
    models = replayed(run, problem.layout.split(problem.initial()), x, y)
    assert "1.running_var" in models[0]
    torch.testing.assert_close([problem.layout.split(each) for each in method.models], models)
    for name in models[0]:
        torch.testing.assert_close(run.model[name], sum(each[name] for each in models) / 4)
    assert set((run.links.src - run.links.dst) % 4) == {1, 3}
    assert len(run.links) == 2 * run.summary["version"] >= 2 * 4 * 6
    assert "WARNING" not in caplog.text


def test_a_resume_of_asynchronous_gossip_changes_no_bit(guide, tmp_path):
    def run(**settings):
        return simulate(guide["AsyncGossip"](LOCAL, Pull(1)), 4, 5, **unreliable(), **settings)

    assert hashes(interrupted(run, tmp_path / "run", lambda sim: sim.round == 2)) == hashes(run())


def test_the_graph_of_a_round_is_that_of_the_topology():
    names = {}
    exec(manual.snippet_with("the edges of round 2", "docs/how-to/peers.md").text, names)
    weights = Pull(1).mixing_matrix(6, Randomness(0)("strategy: topology", 1), 1)
    edges = {(src, dst) for dst, src in weights.nonzero().tolist() if src != dst}
    assert sorted(zip(names["second"].src, names["second"].dst, strict=True)) == sorted(edges)


class Arrows(fedsim.Topology):
    def adjacency(self, peers, draw):
        return PUSH > 0


@pytest.mark.parametrize("graph", [nx.DiGraph(EDGES), PUSH > 0, Arrows()])
def test_a_directed_graph_gets_equal_shares(guide, graph, caplog):
    method = guide["PushSum"](LOCAL, graph)
    run = simulate(method, 4, 1)
    np.testing.assert_allclose(method.w, PUSH.sum(axis=1))
    assert sorted(zip(run.links.src, run.links.dst, strict=True)) == EDGES
    assert "topology" not in caplog.text


def test_a_changing_graph_keeps_the_mass(guide):
    method = guide["PushSum"](LOCAL, Pull(1))
    simulate(method, 6, 8, **unreliable())
    assert method.w.sum().item() == pytest.approx(6, abs=1e-12)
    assert method.w.std() > 0.1


FILES = {
    "edges": "\n".join(f"{a},{b}" for a, b in EDGES),
    "header": "to,from\n" + "\n".join(f"{b},{a}" for a, b in EDGES),
    "neighbours": "0: 1, 2\n1: 2\n2: 3\n3: 0",
    "matrix": "\n".join(",".join(map(str, row)) for row in PUSH),
    "gml": "\n".join(nx.generate_gml(nx.DiGraph(EDGES))),
    "json edges": str(list(map(list, EDGES))),
    "json neighbours": '{"0": [1, 2], "1": [2], "2": [3], "3": [0]}',
}


@pytest.mark.parametrize("kind", FILES)
def test_a_file_keeps_its_directions(kind, tmp_path):
    (tmp_path / "graph").write_text(FILES[kind])
    np.testing.assert_allclose(EdgeFile(str(tmp_path / "graph"), directed=True).mixing_matrix(4, DRAW), PUSH)


def test_mistakes_with_directions(guide, caplog):
    for make, text in (
        (partial(fedsim.Peers, topology=fedsim.Graph(PUSH, directed=True)), "directed=true: must be false with Peers"),
        (partial(fedsim.Peers, topology=PUSH), "transpose it, or set topology.directed=true"),
        (partial(guide["PushSum"], topology=PUSH.T), "whose columns sum to 1"),
        (partial(guide["PushSum"], topology=fedsim.Graph(PUSH.T)), "columns of its mixing matrix do not sum to 1"),
        (partial(guide["PushSum"], keep_variance=True), "keep_variance=true: must be false"),
    ):
        with pytest.raises(fedsim.ConfigError, match=text):
            simulate(make(), 4, 1)
    guide["PushSum"](topology=nx.DiGraph(EDGES[:-1])).check(4)
    assert "not strongly connected" in caplog.text
