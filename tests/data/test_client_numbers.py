"""Clients keep the numbers that the user's data give them, and settings by client warn where they cannot."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.communication.attacks import SignFlip
from fedsim.core.repeats import shown_texts
from fedsim.data.partitions import Natural
from fedsim.problems.models import Logistic
from fedsim.strategies.fedavg import FedAvg

SIZES = np.arange(12) + 4
STEPS = list(range(1, 13))


def problem(names):
    owner = np.random.default_rng(0).permutation(np.repeat(np.array(names), SIZES))
    x, y = torch.linspace(-1, 1, 3 * len(owner)).reshape(-1, 3), torch.arange(len(owner)) % 2
    data = fedsim.Dataset.from_arrays(x, y, x, y, clients=owner)
    return fedsim.Classification(data, Logistic(), Natural(), validation=0)


def simulate(names, clients=12, rounds=1, **more):
    strategy = FedAvg(fedsim.LocalSGD(steps=STEPS[:clients]))
    return fedsim.simulate(strategy, problem(names), stop=fedsim.Stop(rounds), clients=clients, cohort=clients, **more)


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
    ],
)
def test_entry_i_of_a_list_reaches_the_client_with_the_ith_number(names, caplog):
    for seed in (0, 1):
        run = simulate(list(names), seed=seed)
        assert run.clients["samples"].tolist() == SIZES.tolist()
        assert run.events.groupby("client")["steps"].first().tolist() == STEPS
    assert "local.steps" not in caplog.text


@pytest.mark.parametrize(
    ("names", "clients", "cause"), [(range(12), 5, "5 of the 12 clients"), ("abcdefghijkl", 12, "random numbers")]
)
def test_a_list_by_client_warns_if_the_order_is_drawn(names, clients, cause, caplog):
    simulate(list(names), clients)
    (line,) = (each for each in caplog.messages if each.startswith("local.steps"))
    assert cause in line


@pytest.mark.parametrize("first", [0, 1])
def test_ids_of_attackers_warn_unless_the_data_count_from_0(first, caplog):
    simulate(list(range(first, first + 12)), attack=SignFlip(clients=[3]))
    assert ("attack.clients: goes by" in caplog.text) == bool(first)


def test_a_table_of_devices_reaches_numbered_clients_by_position(tmp_path):
    from fedsim.devices.traces import TraceCompute

    pd.DataFrame({"seconds_per_step": STEPS}).to_csv(tmp_path / "devices.csv", index=False)
    system = fedsim.System(TraceCompute(str(tmp_path / "devices.csv"), match=True))
    clients = simulate(list(range(12)), system=system).clients
    assert clients.sort_values("samples")["seconds_per_step"].tolist() == STEPS


def test_a_stopped_run_keeps_its_order(tmp_path):
    whole = simulate(list(range(12)), rounds=3)
    simulate(list(range(12)), rounds=2, out=tmp_path / "run", checkpoint=fedsim.CheckpointSchedule(keep_final=True))
    resumed = simulate(list(range(12)), rounds=3, out=tmp_path / "run", resume=True)
    assert resumed.manifest["model_sha256"] == whole.manifest["model_sha256"]


@pytest.mark.parametrize(("names", "warns"), [(range(12), False), (range(1, 13), True), ("abcdefghijkl", False)])
def test_files_with_other_numbers_than_in_the_data_are_announced(names, warns, tmp_path, caplog):
    strategy, checkpoint = FedAvg(fedsim.LocalSGD(keep_model=True)), fedsim.CheckpointSchedule(own_models=True)
    fedsim.simulate(
        strategy, problem(list(names)), stop=fedsim.Stop(1), clients=12, out=tmp_path, checkpoint=checkpoint
    )
    assert ("files have the clients' numbers in the run" in caplog.text) == warns
