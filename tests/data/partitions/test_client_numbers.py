"""Clients are in the order of their numbers or names, and settings by client are rejected where they are drawn."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.communication.attacks import SignFlip
from fedsim.core.messages.repeats import shown_texts
from fedsim.data.partitions import Natural
from fedsim.devices.traces import TraceCompute
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

SIZES = np.arange(12) + 4
STEPS = list(range(1, 13))


def problem(names, partition_seed=None):
    owner = np.random.default_rng(0).permutation(np.repeat(np.array(names), SIZES))
    x, y = torch.linspace(-1, 1, 3 * len(owner)).reshape(-1, 3), torch.arange(len(owner)) % 2
    data = fedsim.Dataset.from_arrays(x, y, x, y, clients=owner)
    return fedsim.Classification(data, Logistic(), Natural(seed=partition_seed), validation=0)


def simulate(names, clients=12, rounds=1, partition_seed=None, **more):
    strategy = FedAvg(fedsim.LocalSGD(steps=STEPS[:clients]))
    sites = problem(names, partition_seed)
    return fedsim.simulate(strategy, sites, stop=fedsim.Stop(rounds), clients=clients, cohort=clients, **more)


@pytest.fixture(autouse=True)
def _new_warnings():
    shown_texts().clear()


@pytest.mark.parametrize(
    "names",
    [
        range(12),
        range(1, 13),
        range(5, 125, 10),
        [str(each) for each in range(12)],
        [f"{each:03}" for each in range(12)],
        "aBcDeFghijkl",
        [f"site {each}" for each in range(1, 13)],
    ],
)
def test_entry_i_of_a_list_reaches_the_client_with_the_ith_number_or_name(names, caplog):
    for seed in (0, 1):
        run = simulate(list(names), seed=seed)
        assert run.clients["samples"].tolist() == SIZES.tolist()
        assert run.events.groupby("client")["steps"].first().tolist() == STEPS
    assert "local.steps" not in caplog.text


@pytest.mark.parametrize("names", [list(range(12)), list("abcdefghijkl")])
def test_a_list_by_client_needs_the_same_sites_with_each_seed(names):
    with pytest.raises(fedsim.ConfigError, match=r"^local\.steps: .* 5 of the 12 clients .*partition\.seed=0"):
        simulate(names, 5)
    first, second = (simulate(names, 5, partition_seed=0, seed=seed).clients for seed in (0, 1))
    assert first["natural_client"].tolist() == second["natural_client"].tolist()


@pytest.mark.parametrize("first", [0, 1])
def test_ids_of_attackers_warn_unless_the_data_count_from_0(first, caplog):
    simulate(list(range(first, first + 12)), attack=SignFlip(clients=[3]))
    assert ("attack.clients: goes by" in caplog.text) == bool(first)


def test_a_table_of_devices_reaches_numbered_clients_by_position(tmp_path):
    pd.DataFrame({"seconds_per_step": STEPS}).to_csv(tmp_path / "devices.csv", index=False)
    system = fedsim.System(TraceCompute(str(tmp_path / "devices.csv"), match=True))
    clients = simulate(list(range(12)), system=system).clients
    assert clients.sort_values("samples")["seconds_per_step"].tolist() == STEPS


def devices(folder, names):
    """A system whose device of each name takes as many seconds as its place among the names, from 1."""
    rows = pd.DataFrame({"device": list(names), "seconds_per_step": range(1, len(names) + 1)})
    rows[::-1].to_csv(folder / "devices.csv", index=False)
    return fedsim.System(TraceCompute(str(folder / "devices.csv")))


@pytest.mark.parametrize("names", [range(101, 114), "abcdefghijklm", "aAbBcCdDeEfFg"])
@pytest.mark.parametrize("count", [12, 4])
def test_each_site_gets_the_device_with_its_name(names, count, tmp_path):
    system, sites = devices(tmp_path, names), problem(list(names)[:12])
    clients = fedsim.simulate(FedAvg(), sites, system, stop=fedsim.Stop(1), clients=count, cohort=2).clients
    assert (clients["seconds_per_step"] + 3).tolist() == clients["samples"].tolist()


@pytest.mark.parametrize(
    ("sites", "rows", "message"),
    [("abcdefghijkl", "a", "no row has the client"), ("aAcdefghijkl", "acdefghijkl", "differ only in letter")],
)
@pytest.mark.parametrize("seed", range(2))
def test_a_table_with_some_names_is_rejected_whichever_sites_are_drawn(sites, rows, message, seed, tmp_path):
    system, sites = devices(tmp_path, rows), problem(list(sites))
    with pytest.raises(fedsim.ConfigError, match=message):
        fedsim.simulate(FedAvg(), sites, system, stop=fedsim.Stop(1), clients=2, cohort=2, seed=seed)


@pytest.mark.parametrize("names", [list(range(12)), list("abcdefghijkl")])
def test_a_stopped_run_keeps_its_order(names, tmp_path):
    whole = simulate(names, rounds=3)
    simulate(names, rounds=2, out=tmp_path / "run", checkpoint=fedsim.CheckpointSchedule(keep_final=True))
    resumed = simulate(names, rounds=3, out=tmp_path / "run", resume=True)
    assert resumed.manifest["model_sha256"] == whole.manifest["model_sha256"]


@pytest.mark.parametrize(("names", "warns"), [(range(12), False), (range(1, 13), True), ("abcdefghijkl", False)])
def test_files_with_other_numbers_than_in_the_data_are_announced(names, warns, tmp_path, caplog):
    strategy, checkpoint = FedAvg(fedsim.LocalSGD(keep_model=True)), fedsim.CheckpointSchedule(own_models=True)
    fedsim.simulate(
        strategy, problem(list(names)), stop=fedsim.Stop(1), clients=12, out=tmp_path, checkpoint=checkpoint
    )
    assert ("files have the clients' numbers in the run" in caplog.text) == warns
