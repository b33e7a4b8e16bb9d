"""A name means the same client in a partition, a graph and tables of devices."""

from __future__ import annotations

import json
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import fedsim
from fedsim.data.partitions import Iid, PartitionFile
from fedsim.devices.edges import EdgeFile
from fedsim.devices.traces import TraceAvailability, TraceCompute, TraceNetwork
from fedsim.problems import models
from fedsim.strategies.dfedavg import DFedAvg

NAMES = "west", "Site #2", "east"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def written(name, text):
    Path(name).write_text(text)
    return str(Path(name).absolute())  # each warning is shown once


def parts(names=NAMES):
    """Clients with 1, 2 and 3 examples."""
    return PartitionFile(written("parts.json", json.dumps(dict(zip(names, [[0], [1, 2], [3, 4, 5]], strict=True)))))


def star(hub, *others):
    return EdgeFile(written("star.csv", "".join(f"{hub},{each}\n" for each in others)))


def table(names, file="devices.csv"):
    """Devices whose values are the numbers of their rows, from 1."""
    rows = [f"{name},{row},{row},{row}\n" for row, name in enumerate(names, 1)]
    return written(file, "".join(["device,seconds_per_step,down,up\n", *rows]))


def run(partition, topology=None, compute=None, network=None, availability=None, rounds=1, **more):
    x, y = np.arange(12.0).reshape(6, 2), np.arange(6) % 2
    problem = fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x, y), models.Logistic(), partition, validation=0)
    system, stop = fedsim.System(compute, network, availability), fedsim.Stop(rounds=rounds)
    return fedsim.simulate(DFedAvg(topology=topology), problem, system, clients=3, stop=stop, **more)


def hub(found):
    return found.clients.loc[found.links.src.tail(4).mode().item()]


@pytest.mark.parametrize("names", [NAMES, ("7", "30", "2"), ("hub", "1", "2")])
@pytest.mark.parametrize("form", ["edges", "graph", "frame", "gml"])
def test_the_hub_has_its_own_examples(names, form):
    graph = nx.star_graph(names)
    gml = EdgeFile(written("star.gml", "\n".join(nx.generate_gml(graph))))
    topology = {"edges": star(*names), "graph": graph, "frame": nx.to_pandas_adjacency(graph), "gml": gml}[form]
    assert hub(run(parts(names), topology)).samples == 1


@pytest.mark.parametrize("more", [[], ["south"]])
@pytest.mark.parametrize(
    ("match", "rows"), [(None, [2, 3, 1]), (True, [2, 3, 1]), ("name", [2, 3, 1]), ("position", [1, 2, 3])]
)
def test_clients_get_their_rows(match, rows, more):
    found = run(parts(), compute=TraceCompute(table(["East", "West", "Site #2", *more]), match=match))
    assert found.clients.seconds_per_step.tolist() == rows


@pytest.mark.parametrize(("names", "match"), [(NAMES, False), (("pi", "phone", "laptop", "server"), None)])
def test_rows_are_drawn_on_request_or_if_they_name_no_client(names, match):
    named, other = (run(each, compute=TraceCompute(table(names), match=match)).clients for each in (parts(), Iid()))
    assert named.seconds_per_step.tolist() == other.seconds_per_step.tolist() != [1, 2, 3]


@pytest.mark.parametrize("match", [True, "position"])
def test_the_network_follows_the_match_of_the_same_table(match):
    path = table(("pi", "pi", "phone"))
    found = run(Iid(), None, TraceCompute(path, match=match), TraceNetwork(path)).clients
    assert (found.up_bytes_per_second / 125e3).tolist() == found.seconds_per_step.tolist() == [1, 2, 3]


def test_graphs_and_tables_agree_without_a_named_partition():
    compute, network = TraceCompute(table(NAMES), match=True), TraceNetwork(table(NAMES[::-1], "net.csv"), match=True)
    assert hub(run(Iid(), star(*NAMES), compute)).device == "west"
    assert run(Iid(), None, compute, network).clients.up_bytes_per_second.tolist() == [375e3, 250e3, 125e3]


def test_wholly_other_names_are_matched_by_position():
    found = run(parts(), star("c", "a", "b"), TraceCompute(table([2, 1, 0]), match="name"))
    assert (hub(found).samples, hub(found).device) == (3, "2")


@pytest.mark.parametrize("match", [None, True])
def test_names_that_agree_in_part_are_rejected(match):
    names = "wset", *NAMES[1:]
    with pytest.raises(fedsim.ConfigError, match="no row has the client 'west'"):
        run(parts(), compute=TraceCompute(table(names), match=match))
    for topology in star(*names), nx.star_graph(names):
        with pytest.raises(fedsim.ConfigError, match="'wset'"):
            run(parts(), topology)


def test_a_missing_client_is_named():
    with pytest.raises(fedsim.ConfigError, match=r"has 3 clients \(the name 'east'"):
        run(parts(), star(*NAMES[:2]))
    with pytest.raises(fedsim.ConfigError, match="no row has the client 'east'"):
        run(parts(), compute=TraceCompute(table(NAMES[:2]), match="name"))


@pytest.mark.parametrize(("clients", "peers"), [(NAMES[::-1], NAMES), (NAMES, NAMES[::-1])])
def test_a_resume_notices_other_names_and_uses_them_on_request(clients, peers):
    more = {"out": "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    run(parts(), star(*NAMES), **more)
    assert hub(run(parts(), star(*NAMES), rounds=2, resume=True, **more)).samples == 1
    with pytest.raises(fedsim.ConfigError, match="the content of"):
        run(parts(clients), star(*peers), rounds=3, resume=True, **more)
    assert hub(run(parts(clients), star(*peers), rounds=3, resume=True, allow_changes=True, **more)).samples == 3


def test_a_resume_follows_the_present_rows_of_a_trace():
    written("devices.csv", "device,period\n" + "".join(f"{name},30\n" for name in NAMES))
    spans = [f"{name},{10 * at},{10 * at + 10}\n" for at, name in enumerate(NAMES)]
    written("presence.csv", "".join(["device,online,offline\n", *spans]))
    more = {"out": "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True), "allow_changes": True}
    for names, rounds in (NAMES, 1), (NAMES[::-1], 14):
        trace = TraceAvailability(".", match=True)
        compute = TraceCompute(written("speed.csv", "seconds_per_step\n3\n"))
        found = run(parts(names), None, compute, None, trace, rounds=rounds, resume=rounds > 1, **more)
    late = found.events[found.events.dispatched >= 10]
    assert set(late.client) == {0, 1, 2}
    assert (late.client == 2 - late.dispatched % 30 // 10).all()
