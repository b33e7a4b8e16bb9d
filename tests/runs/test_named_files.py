"""A run depends on the content of the files that its settings name."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.runs.grouping.origins import origin_warnings
from fedsim.runs.provenance.ingredients import Difference
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.sweeps.one_run.inputs import Inputs

SMALL = "data=npz data.path=data.npz model=logistic clients=3 cohort=3 problem.validation=0 checkpoint.keep_final=true"
EDGES = "0,1\n1,2\n", "0,2\n1,2\n"
FILES = {
    "partition": ("partition=file", "[[0], [1, 2], [3, 4, 5]]", "[[5], [1, 2], [3, 4, 0]]"),
    "topology": ("partition=iid strategy=dfedavg topology=file", *EDGES),
    "compute": ("partition=iid compute=trace", "seconds_per_step\n1\n", "seconds_per_step\n2\n"),
    "network": ("partition=iid network=trace", "down,up\n1,1\n", "down,up\n1,2\n"),
}
FILE = Path("input.csv")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x, y = np.arange(12.0).reshape(6, 2), np.arange(6) % 2
    np.savez("data.npz", x_train=x, y_train=y, x_test=x, y_test=y)


def written(group, version):
    """Write a version of a group's file, and return the settings that use it."""
    FILE.write_text(FILES[group][version])
    return f"{SMALL} {FILES[group][0]} {group}.path={FILE}".split()


def composed(*words):
    return compose_run(["rounds=1", *words], Path.cwd())


def changed_files(config, choices, manifest):
    return Difference(fedsim.Run(None, config, manifest), Inputs().planned(config, choices)).edits


def run(*words):
    return Assembly(*composed(*words)).run()


@pytest.mark.parametrize("group", FILES)
def test_a_rewritten_file_is_named(group, capsys):
    settings = composed(*written(group, 1), "out=old")
    old = Assembly(*settings).run()
    assert changed_files(*settings, old.manifest) == []
    new = run(*written(group, 2), "out=new")
    assert changed_files(*settings, old.manifest) == ["input.csv"]
    assert changed_files(*settings, {**old.manifest, "traces": {}}) == []
    assert main(["resume", "old", "rounds=2"]) == 2
    assert "the content of input.csv" in capsys.readouterr().err
    (line,) = origin_warnings({"a": [old], "b": [new]})
    assert "the content of input.csv" in line


@pytest.mark.parametrize("path", [FILE, str(FILE)])
def test_the_path_of_an_own_class_counts(path):
    class Mine(fedsim.Ring):
        def __init__(self, path):
            self.path = path

    runs, more = [], {"clients": 3, "stop": fedsim.Stop(rounds=1)}
    for text in EDGES:
        FILE.write_text(text)
        runs.append(fedsim.simulate(DFedAvg(topology=Mine(path)), fedsim.Quadratic(2), **more))
    assert "the content of input.csv" in origin_warnings({"a": runs})[0]


def test_a_sweep_stops_and_repeats_its_runs_on_request(capsys):
    sweep = ["run", "-m", "-j", "1", "rounds=1", "out=sweep", *written("compute", 1)]
    assert main(sweep) == 0
    written("compute", 2)
    assert main(sweep) == 2
    assert "(the content of input.csv); add --redo" in capsys.readouterr().err
    assert main([*sweep, "--redo"]) == 0
    for folder, seconds in ("sweep", 2), ("sweep/.outdated", 1):
        (found,) = fedsim.runs.load_all([folder])
        assert set(found.clients.seconds_per_step) == {seconds}
