"""Graphs as people have them: objects of NetworkX, matrices, and the files of both."""

from __future__ import annotations

import json

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.cli.main import main
from fedsim.devices import graph_files
from fedsim.devices.edges import EdgeFile
from fedsim.problems import models
from fedsim.runs.grouping.groups import group
from fedsim.strategies.dfedavg import DFedAvg

GRAPH = nx.frucht_graph()  # without symmetries, so any other order of the nodes gives another matrix
MATRIX = nx.to_numpy_array(GRAPH, range(12))
NAMED = nx.relabel_nodes(GRAPH, "Zürich{}".format)
GRID = nx.relabel_nodes(GRAPH, lambda node: divmod(node, 11))  # named as by nx.grid_2d_graph
MIXING = 0.7 * np.eye(12) + 0.1 * MATRIX
DRAW = fedsim.Draw(0)


def lines(rows):
    return lambda path: path.write_text("\n".join(" ".join(map(str, row)) for row in rows))


WRITERS = {
    "matrix.csv": lambda path: np.savetxt(path, MATRIX, fmt="%d", delimiter=","),
    "loops.txt": lambda path: np.savetxt(path, MATRIX + np.eye(12)),
    "distances.txt": lambda path: np.savetxt(path, 30 * MATRIX),
    "matrix.npy": lambda path: np.save(path, MATRIX > 0),
    "frame.csv": nx.to_pandas_adjacency(NAMED).iloc[::-1, ::-1].to_csv,
    "numbered.csv": pd.DataFrame(MATRIX).to_csv,
    "header.csv": lambda path: pd.DataFrame(MATRIX).to_csv(path, index=False),
    "counted.edges": lines([[12], *GRAPH.edges]),
    "floats.txt": lambda path: np.savetxt(path, GRAPH.edges),
    "from_one.txt": lines(np.array(GRAPH.edges) + 1),
    "named.txt": lambda path: nx.write_edgelist(NAMED, path),
    "named.csv": nx.to_pandas_edgelist(NAMED).to_csv,
    "neighbours.txt": lines([[each, *GRAPH[each]] for each in GRAPH]),
    "colons.txt": lines([[f"{each}:", list(GRAPH[each])] for each in GRAPH]),
    "named.adjlist": lambda path: nx.write_adjlist(NAMED, path),
    "grid.edgelist": lambda path: nx.write_edgelist(GRID, path),
    "grid.csv": lambda path: nx.write_edgelist(GRID, path, delimiter=",", data=False),
    "grid.adjlist": lambda path: nx.write_adjlist(GRID, path),
    "printed.txt": lines([[each] for each in GRAPH.edges]),
    "adjacency.json": lambda path: path.write_text(json.dumps(nx.adjacency_data(NAMED))),
    "named.gml": lambda path: nx.write_gml(NAMED, path),
    "multi.gml.gz": lambda path: nx.write_gml(nx.MultiGraph(GRAPH), path),
    "named.graphml": lambda path: nx.write_graphml(NAMED, path),
    "links.json": lambda path: path.write_text(json.dumps(nx.node_link_data(NAMED, edges="links"))),
    "lists.json": lambda path: path.write_text(json.dumps(nx.to_dict_of_lists(GRAPH))),
}


def run(topology, rounds=2, **more):
    x, y = torch.linspace(-1, 1, 144).reshape(48, 3), torch.arange(48) % 2
    problem = fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x, y), models.Logistic())
    return fedsim.simulate(DFedAvg(topology=topology), problem, stop=fedsim.Stop(rounds=rounds), clients=12, **more)


@pytest.mark.parametrize("name", WRITERS)
def test_each_format_gives_the_same_graph(tmp_path, name):
    WRITERS[name](tmp_path / name)
    assert np.array_equal(EdgeFile(str(tmp_path / name)).mixing_matrix(12, DRAW), (MATRIX + np.eye(12)) / 4)


@pytest.mark.parametrize(
    "given", [NAMED, MATRIX, MATRIX.tolist(), torch.tensor(MATRIX), nx.adjacency_matrix(GRAPH, range(12))]
)
def test_a_strategy_takes_graphs_and_matrices(given):
    assert np.array_equal(DFedAvg(topology=given).topology.adjacency(12, DRAW), MATRIX)


def test_a_mixing_matrix_keeps_its_weights_also_after_a_resume(tmp_path):
    np.savetxt(tmp_path / "w.txt", MIXING)
    assert np.array_equal(EdgeFile(str(tmp_path / "w.txt")).mixing_matrix(12, DRAW), MIXING)
    more = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    run(EdgeFile(str(tmp_path / "w.txt")), 1, **more)
    resumed = run(EdgeFile(str(tmp_path / "w.txt")), resume=True, **more)
    assert resumed.metrics.consensus.iloc[-1] == run(MIXING).metrics.consensus.iloc[-1]


def test_runs_on_other_graphs_are_no_seeds_of_one_group(tmp_path):
    runs = [run(each, seed=seed) for seed, each in enumerate([GRAPH, GRAPH.copy(), nx.path_graph(12)])]
    assert sorted(map(len, group(runs).values())) == [1, 2]
    assert "None" not in str(list(group(runs)))
    more = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    run(GRAPH, 1, **more)
    with pytest.raises(fedsim.FedsimError):
        run(nx.path_graph(12), resume=True, **more)
    assert run(GRAPH, resume=True, **more).metrics.loss.iloc[-1] == runs[0].metrics.loss.iloc[-1]


@pytest.mark.parametrize("names", ["01234", "abcde"])
def test_the_neighbours_in_a_complete_graph_are_no_matrix(tmp_path, names):
    lines([[each, *names.replace(each, "")] for each in names])(tmp_path / "g")
    assert EdgeFile(str(tmp_path / "g")).adjacency(5, DRAW).sum() == 20


@pytest.mark.parametrize("write", [nx.write_edgelist, nx.write_adjlist])
def test_names_with_spaces_get_a_remedy_that_works(tmp_path, caplog, write):
    graph = nx.davis_southern_women_graph()
    write(graph, tmp_path / "g")
    with pytest.raises(fedsim.ConfigError):
        EdgeFile(str(tmp_path / "g")).check(32)
    assert "separate the peers by commas" in caplog.text
    write(graph, tmp_path / "g", delimiter=",")
    assert np.array_equal(EdgeFile(str(tmp_path / "g")).adjacency(32, DRAW), fedsim.Graph(graph).adjacency(32, DRAW))


def test_nodes_are_the_clients_of_their_names():
    graph = fedsim.Graph(nx.path_graph(["Bern", "Oslo", "Rome"]))
    graph.use_client_names(lambda: ("Oslo", "Rome", "Bern"))
    assert graph.adjacency(3, DRAW).sum(axis=1).tolist() == [2, 1, 1]
    graph.use_client_names(lambda: ("Oslo", "Rome", "Bonn"))
    with pytest.raises(fedsim.ConfigError, match="'Bern' is no client"):
        graph.check(3)


def test_weights_are_no_neighbours_unless_this_is_declared(tmp_path):
    lines([[0, 1, 2], [1, 2, 1], [2, 3, 1], [3, 0, 1]])(tmp_path / "g")
    assert EdgeFile(str(tmp_path / "g")).adjacency(4, DRAW).sum() == 8
    assert EdgeFile(str(tmp_path / "g"), "neighbours").adjacency(4, DRAW).sum() == 12


def test_self_loops_do_not_shrink_models_and_other_such_matrices_get_a_warning(caplog):
    class Loops(fedsim.Topology):
        def adjacency(self, peers, draw):
            return MATRIX + np.eye(12) > 0

    class Halves(Loops):
        def mixing_matrix(self, peers, draw, round=0):
            return super().mixing_matrix(peers, draw) / 2

    assert run(Loops()).metrics.loss.tolist() == run(GRAPH).metrics.loss.tolist()
    assert "sum to 1" not in caplog.text
    run(Halves())
    assert "topology=Halves: rows of the mixing matrix do not sum to 1" in caplog.text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (".5 .5 0\n.5 .1 .1\n0 .5 .5", "row 2 of the matrix sums to 0.7"),
        ("0 1 1 1\n" * 5, "a matrix must have"),
        ("0 1 1 1 1\n" * 5, "is a matrix of 5 peers, the limit is 4"),
        ("4\n0 1\n1 2", "begins with 4 as the number of peers, but has 3"),
        ("b,,a,c,d\n1,a,0,1,1\n0,b,1,1,1\n1,c,1,0,1\n1,d,1,1,0", "a matrix must have"),
        ("a,b,c,d,\n0,1,1,1,a\n1,0,1,1,b\n1,1,0,1,c\n1,1,1,0,d", "a matrix must have"),
        ("graph [ node", "cannot be read as GML"),
        ("<graphml>" + " " * 100, "has 0.0 MB, the limit"),
    ],
)
def test_a_wrong_file_gets_its_cause(tmp_path, monkeypatch, capsys, text, message):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(graph_files, "MOST_BYTES", 100)
    monkeypatch.setattr(graph_files, "MAXIMUM_DENSE", 4)
    (tmp_path / "g").write_text(text)
    assert main(["run", "strategy=dfedavg", "topology=file", "topology.path=g", "clients=3"]) == 2
    assert f" topology.path=g: {message}" in " " + capsys.readouterr().err
