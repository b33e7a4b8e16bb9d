"""Stars, lines and graphs from files."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy.sparse import coo_array, csr_array

import fedsim
from fedsim.cli.main import main
from fedsim.data.partitions import Natural
from fedsim.devices.edges import EdgeFile
from fedsim.problems import models
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.topology import Line, Star, metropolis


def edges(topology, peers):
    return np.argwhere(np.triu(topology.adjacency(peers, fedsim.Draw(0)))).tolist()


def graph(folder, text):
    (folder / "edges.txt").write_bytes(text.encode())
    return EdgeFile(str(folder / "edges.txt"))


@pytest.mark.parametrize("peers", [1, 2, 5])
def test_star_and_line(peers):
    assert edges(Star(), peers) == [[0, i] for i in range(1, peers)]
    assert edges(Line(), peers) == [[i - 1, i] for i in range(1, peers)]


@pytest.mark.parametrize(
    "text",
    [
        "0,2\n2,1\n",
        "\ufeffsource;target\r\n2;0\r\n\r\n1;2\r\n0;2",
        "# a, b\n0  2 {}\n1 2 {'w': 1, 'v': 2}\n",
        '"0"\t"2"\n1\t2 # far\n',
        ",source,target\n0,2,1\n1,0,2\n",  # pandas
        ",0,1\n0,2,1\n1,0,2\n",
        '"","from","to"\n"1",2,1\n"2",0,2\n',  # R's write.csv and write.table
        '"from" "to"\n"1" 2 1\n"2" 0 2\n',
        "id,a,b\n0,2,1\n1,0,2\n",
        "Weight,Target,Type,Source\n1,2,Undirected,1\n1,0,Undirected,2\n",
        "from,to\n2,1,1\n0,2,1\n",
    ],
)
def test_files_as_people_and_libraries_write_them(tmp_path, text):
    assert edges(graph(tmp_path, text), 3) == [[0, 2], [1, 2]]


def test_peers_send_along_edges_between_their_names_also_after_a_resume(tmp_path):
    def run(rounds, **more):
        x, y = torch.ones(6, 3), torch.arange(6) % 2
        data = fedsim.Dataset.from_arrays(x, y, x, y, clients=np.repeat(["Oslo", "New York", "Rome"], 2))
        problem = fedsim.Classification(data, models.Logistic(), Natural(), validation=0)
        strategy = DFedAvg(topology=graph(tmp_path, "from,to\nRome,new york\nRome,Oslo\n"))
        more |= {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
        return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=3, **more)

    run(1)
    found = run(2, resume=True)
    names = found.clients.natural_client
    pairs = {frozenset((names[src], names[dst])) for src, dst in zip(found.links.src, found.links.dst, strict=True)}
    assert pairs == {frozenset(("Rome", "New York")), frozenset(("Rome", "Oslo"))}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1,2\n#N/A,2\n", "row 2 has '#N/A', which is no peer"),
        ("0,1\n2\n", "row 2 must have two peers"),
        ("0,1\n", "peer 2 has no neighbour; add an edge, or set clients=2"),
        ("# nothing\n", "has no edge"),
    ],
)
def test_a_wrong_file_gets_one_line(tmp_path, text, message):
    with pytest.raises(fedsim.ConfigError, match=f"edges.txt: {message}"):
        graph(tmp_path, text).check(3)


def test_the_command_line_takes_names_and_rejects_unknown_ones(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    rows = [f"{at},{site},{at % 2}" for site in ("Oslo", "Rome", "Bern") for at in range(10)]
    (tmp_path / "data.csv").write_text("\n".join(["x,site,label", *rows]))
    words = "run data=table data.path=data.csv data.client=site partition=natural clients=3 model=logistic rounds=1"
    words += " strategy=dfedavg topology=file topology.path=edges.txt out=run"
    graph(tmp_path, "Rome,Oslo\nRome,Bonn\n")
    assert main(words.split()) == 2
    assert "row 2 has 'Bonn', which is no peer" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
    graph(tmp_path, "Rome,Oslo\nRome,Bern\n")
    assert main(words.split()) == 0
    run = fedsim.load(tmp_path / "run")
    assert run.clients.natural_client[run.links.src.mode()].tolist() == ["Rome"]


@pytest.mark.parametrize("header", ["", "one,other\n"])
@pytest.mark.parametrize("nodes", [(0, 1, 2, 3), (1, 2, 3, 4), (0, 2, 10, 700), "abcd"])
def test_the_recommended_number_of_clients_works(tmp_path, header, nodes):
    topology = graph(tmp_path, header + "".join(f"{nodes[at]},{nodes[at + 1]}\n" for at in (2, 0, 1)))
    for clients in 3, 100:
        with pytest.raises(fedsim.ConfigError, match=r"set clients=4$"):
            topology.check(clients)
    assert edges(topology, 4) == edges(Line(), 4)


@pytest.mark.parametrize(
    "text",
    [
        '"Hub","Site #1"\n"Hub","Site #2" # far\n',
        '"Hub" "Site; #1"\n"Hub" "Site; #2"\n',
        "Hub,Site #1\nHub,Site #2 # far, slow\n",
        "Site #1,Site #2\n# a comment\nSite #1,Site #3\n",
        "Site # 2;Site # 1\nSite # 3;Site # 1\n",
        "Hub\tWard #A\nHub\tWard #B\n",
        "Hub,Site\xa0#1\nHub,Site\xa0#2\n",
        "Site,Site #1\nSite,Site #2\n",
        "Oslo,Bern #far\nRome,Bern\n",
        "Bern Oslo #far, slow\nBern Rome #2\n",
        "1,0 #1\n2,0 #2\n",
    ],
)
def test_a_number_sign_begins_a_comment_unless_it_is_part_of_a_name(tmp_path, text):
    assert edges(graph(tmp_path, text), 3) == edges(Star(), 3)


@pytest.mark.parametrize("form", [np.array, torch.tensor, coo_array, csr_array])
@pytest.mark.parametrize("weight", [0.2, 1, 7])
def test_an_adjacency_matrix_with_weights_and_loops_gets_metropolis_weights(form, weight):
    found = metropolis(form(weight * np.array([[1, 1, 0], [1, 1, 1], [0, 1, 0]]))).to_dense()
    assert found.numpy() == pytest.approx(np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3)


@pytest.mark.parametrize("weight", [-1, np.nan, np.inf])
def test_other_entries_of_an_adjacency_matrix_are_rejected(weight):
    with pytest.raises(fedsim.ConfigError, match="1 for neighbours"):
        metropolis(np.array([[0, weight], [weight, 0]]))
