"""Two spellings of a name within one file get a warning."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.data.partitions import PartitionFile
from fedsim.devices.converters.flash import read_speeds
from fedsim.devices.edges import EdgeFile
from fedsim.devices.traces import TraceAvailability, TraceCompute


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shown_texts().clear()


def text(form):
    return lambda path, names: Path(path).write_text(form.format(*names), encoding="utf-8")


def parts(names):
    return {name: [at] for at, name in enumerate(names)}


def devices(names):
    return pd.DataFrame({"device": names, "seconds_per_step": 0.5})


def speeds(names):
    return json.dumps({name: {"down_u": 1, "up_u": 1} for name in names})


FILES = {
    "parts.csv": (PartitionFile, text("client,index\n{0},0\n{1},1\n{2},2\n{0},3")),
    "parts.txt": (PartitionFile, text("{0}: 0\n{1}: 1\n{2}: 2")),
    "parts.json": (PartitionFile, text('{{"train": {{"{0}": [0], "{1}": [1], "{2}": [2]}}}}')),
    "parts.npz": (PartitionFile, lambda path, names: np.savez(path, **parts(names))),
    "parts.pkl": (PartitionFile, lambda path, names: Path(path).write_bytes(pickle.dumps(parts(names)))),
    "edges.csv": (EdgeFile, text("source,target\n{0},{2}\n{2},{1}")),
    "neighbours.txt": (EdgeFile, text("{0}: {2}\n{2}: {0} {1}\n{1}: {2}")),
    "matrix.csv": (EdgeFile, text(",{0},{1},{2}\n{0},0,1,1\n{1},1,0,1\n{2},1,1,0")),
    "header.csv": (EdgeFile, text("{0},{1},{2}\n0,1,1\n1,0,1\n1,1,0")),
    "graph.json": (EdgeFile, text('{{"{2}": ["{0}", "{1}"]}}')),
    "graph.gml": (EdgeFile, lambda path, names: nx.write_gml(nx.path_graph(names), path)),
    "graph.graphml": (EdgeFile, lambda path, names: nx.write_graphml(nx.path_graph(names), path)),
    "devices.csv": (TraceCompute, lambda path, names: devices(names).to_csv(path, index=False)),
    "devices.xlsx": (TraceCompute, lambda path, names: devices(names).to_excel(path, index=False)),
    "devices.parquet": (TraceCompute, lambda path, names: devices(names).to_parquet(path)),
    "flash.json": (read_speeds, lambda path, names: Path(path).write_text(speeds(names))),
}


@pytest.mark.parametrize("file", FILES)
def test_each_format_quotes_both_spellings_and_no_other_names(file, caplog):
    read, write = FILES[file]
    write(file, ["Orleans", "Orl\xe9ans", "south"])
    read(file)
    assert not caplog.messages
    for one, other in (("north", "NORTH"), ("Orl\xe9ans", "Orle\u0301ans"), ("\xc9vry", "e\u0301vry")):
        caplog.clear()
        write(file, [one, other, "south"])
        read(file)
        [line] = caplog.messages
        for wanted in (file, f"'{one}'", f"'{other}'", ascii(one), ascii(other)):
            assert wanted in line


@pytest.mark.parametrize(
    ("file", "settings"),
    [
        ("parts.csv", "clients=2 cohort=2 partition=file partition.path="),
        ("edges.csv", "clients=3 strategy=dfedavg topology=file topology.path="),
        ("graph.json", "clients=2 strategy=dfedavg topology=file topology.path="),
        ("devices.csv", "clients=4 cohort=2 compute=trace compute.match=true compute.path="),
    ],
)
def test_the_warning_comes_before_the_error_about_the_number_of_clients(file, settings, caplog, capsys):
    FILES[file][1](file, ["north", "NORTH", "south"])
    assert main(["run", *f"{settings}{file}".split()]) == 2
    assert "set clients=" in capsys.readouterr().err
    assert "'NORTH'" in caplog.text


def test_a_table_that_is_read_again_warns_again(caplog):
    devices([*"abcde", *"ABCDE"]).to_csv("devices.csv", index=False)
    for _ in range(2):
        shown_texts().clear()
        TraceCompute("devices.csv")
    assert caplog.text.count("'a' and 'A', 'b' and 'B', 'c' and 'C' and 2 more;") == 2


def test_spellings_in_the_table_of_presence_are_quoted_before_its_error(caplog):
    Path("devices.csv").write_text("device,period\nnorth,9")
    Path("presence.csv").write_text("device,online,offline\nnorth,0,1\nNorth,2,3")
    with pytest.raises(ConfigError, match="has a device that is not in"):
        TraceAvailability(".")
    assert "presence.csv" in caplog.text
    assert "'north' and 'North'" in caplog.text
