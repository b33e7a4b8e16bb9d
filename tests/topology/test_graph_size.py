"""A graph that cannot fit into memory is rejected before it is made."""

from __future__ import annotations

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.devices.availability import Always, Bernoulli
from fedsim.devices.generated_graphs import BarabasiAlbert, ErdosRenyi, RandomRegular, WattsStrogatz
from fedsim.runs.preparation.graph_size import _DEGREES, check_graph_size
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.sa_srrw import SelfRepellentWalk
from fedsim.topology import Full, Pull, Random, Ring


@pytest.fixture(autouse=True)
def four_gigabytes(monkeypatch):
    monkeypatch.setattr("fedsim.data.limits.memory_limit", lambda: 4e9)


@pytest.mark.parametrize("name", ["full", "erdos_renyi"])
def test_the_command_line_rejects_it(name, tmp_path, capsys):
    words = ["strategy=dfedavg", "problem=quadratic", "clients=10000", f"topology={name}", f"out={tmp_path / 'run'}"]
    assert main(["run", *words]) == 2
    assert "and there are 4.0 GB; take fewer clients, or a sparse graph" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_python_rejects_it():
    with pytest.raises(fedsim.ConfigError, match=r"^topology=Full clients=10000: about 49,995,000 edges need at least"):
        fedsim.simulate(DPSGD(topology=Full()), fedsim.Quadratic(), clients=10_000)


def test_runs_that_may_fit_are_not_rejected():
    class OwnGossip(DFedAvg):
        def mix(self, fed, models):
            self.complete(fed, models)

    for graph in (Ring(), Pull(), Random(), ErdosRenyi(p=0.01)):
        check_graph_size(DFedAvg(topology=graph), 10_000, Always())
    check_graph_size(DFedAvg(topology=Full()), 10_000, Bernoulli(0.01))
    check_graph_size(SelfRepellentWalk(topology=Full()), 10_000, Always())
    check_graph_size(OwnGossip(topology=Full()), 10_000, Always())


@pytest.mark.parametrize(
    "graph", [Full(), ErdosRenyi(), RandomRegular(20), WattsStrogatz(20), BarabasiAlbert(40), Random(99), Pull(30)]
)
def test_the_expected_neighbours_are_those_of_the_graph(graph):
    neighbours = graph.mixing_matrix(100, fedsim.Draw(0)).count_nonzero() / 100 - 1
    assert _DEGREES[type(graph)](graph, 100) == pytest.approx(float(neighbours), rel=0.1)
