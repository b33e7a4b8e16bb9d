"""A table with one named device for each named site is no random sample, unless ``match`` says so."""

from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from support.stored_runs import stop

import fedsim
from fedsim.data.partitions import Natural, PartitionFile
from fedsim.devices.traces import TraceBernoulli, TraceCompute, TraceNetwork
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

SITES = "North Clinic", "South Clinic", "West Clinic"
MODELS = {"compute": TraceCompute, "network": TraceNetwork, "availability": TraceBernoulli}
X, Y = np.arange(12.0).reshape(6, 2), np.arange(6) % 2


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def table(names="north south west"):
    rows = [f"{name},{row},1,1,1\n" for row, name in enumerate(names.split(), 1)]
    Path("devices.csv").write_text("".join(["device,seconds_per_step,down,up,online_probability\n", *rows]))
    return "devices.csv"


def simulate(system, sites=SITES, partition=None, rounds=0, **more):
    data = fedsim.Dataset.from_arrays(X, Y, X, Y, clients=None if partition else np.repeat(sites, 2))
    problem = fedsim.Classification(data, Logistic(), partition or Natural(), validation=0)
    return fedsim.simulate(FedAvg(), problem, fedsim.System(**system), clients=3, stop=fedsim.Stop(rounds), **more)


@pytest.mark.parametrize("group", MODELS)
def test_other_names_are_rejected(group):
    with pytest.raises(fedsim.ConfigError, match=rf"\(north, south, west\).*{group}\.match=position"):
        simulate({group: MODELS[group](table())})
    simulate({group: MODELS[group](table(), match=False)})


def test_so_are_other_names_than_those_in_the_file_of_a_partition():
    Path("parts.json").write_text('{"a": [0, 1], "b": [2, 3], "c": [4, 5]}')
    with pytest.raises(fedsim.ConfigError, match=r"not theirs \(a, b, c\)"):
        simulate({"compute": TraceCompute(table())}, partition=PartitionFile("parts.json"))


def test_one_stated_match_holds_for_all_readers_of_the_table():
    run = simulate({"compute": TraceCompute(table(), match="position"), "network": TraceNetwork(table())})
    assert run.clients.seconds_per_step.tolist() == [1, 2, 3]


@pytest.mark.parametrize(
    ("devices", "sites"),
    [("slow fast", SITES), ("a b c d", SITES), ("slow slow fast", SITES), ("0 1 2", SITES), ("a b c", (1, 2, 3))],
)
def test_a_sample_of_devices_is_drawn(devices, sites):
    assert len(simulate({"compute": TraceCompute(table(devices))}, sites).clients) == 3


def test_a_run_that_has_begun_with_random_devices_goes_on():
    system = {"compute": TraceCompute(table())}
    with mock.patch("fedsim.runs.preparation.devices._check_sample"), pytest.raises(KeyboardInterrupt):
        simulate(system, rounds=5, out="run", observer=stop)
    assert simulate(system, rounds=5, out="run", resume=True).finished
