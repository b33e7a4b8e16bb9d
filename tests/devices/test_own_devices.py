"""Tables of a user's own devices: each client gets its row, a fixed time per task, and errors with row and column."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.cli.main import main
from fedsim.core.event_queue import NS
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Natural
from fedsim.devices import Energy, compute
from fedsim.devices.network import NoNetwork
from fedsim.devices.traces import TraceAvailability, TraceCompute, TraceNetwork
from fedsim.problems import ScheduleOnly, models
from fedsim.strategies.fedavg import FedAvg

SITES = "device,seconds_per_step,startup,down,up\nclinic,0.2,1,8,4\nHospital,0.8,0,16,8\npractice,2.4,3,24,12\n"


def table(folder, text=SITES, name="devices.csv"):
    (folder / name).write_text(text)
    return str(folder / name)


def named(*names):
    x, y = torch.ones(2 * len(names), 3), torch.arange(2 * len(names)) % 2
    data = fedsim.Dataset.from_arrays(x, y, x, y, clients=np.repeat(names, 2))
    return fedsim.Classification(data, models.Logistic(), Natural(), validation=0)


def run(system, problem=None, clients=3, **more):
    strategy, stop = FedAvg(fedsim.LocalSGD(steps=10)), fedsim.Stop(rounds=1)
    return fedsim.simulate(
        strategy, problem or ScheduleOnly(), system, stop=stop, clients=clients, cohort=clients, **more
    )


@pytest.mark.parametrize("model", ["Constant", "Uniform", "Lognormal", "Exponential", "Normal", "Linear"])
def test_every_compute_model_adds_its_fixed_time_once(model):
    plain, slow = (getattr(compute, f"{model}Compute")(jitter=0, startup=each) for each in (0, 2))
    ids = np.arange(4)
    for each in (plain, slow):
        each.prepare(4, Randomness(0))
    for method in (
        lambda m: m.durations(ids, 7, ids),
        lambda m: m.expected(ids, 7),
        lambda m: m.loss_durations(ids, ids, ids),
    ):
        assert method(slow) - method(plain) == pytest.approx([2 * NS] * 4, abs=1)


@pytest.mark.parametrize(("match", "seed"), [(True, 0), ("position", 1)])
def test_clients_get_their_rows_by_position(tmp_path, match, seed):
    path = table(tmp_path)
    found = run(fedsim.System(TraceCompute(path, match=match, startup=0.5), NoNetwork()), seed=seed)
    assert found.events.dropna(subset="arrived").sort_values("client").arrived.tolist() == pytest.approx(
        [3.5, 8.5, 27.5]
    )
    assert found.clients.device.tolist() == ["clinic", "Hospital", "practice"]


@pytest.mark.parametrize("suffix", [".csv", ".parquet"])
def test_clients_get_their_rows_by_name_in_all_three_models(tmp_path, suffix):
    devices = pd.read_csv(table(tmp_path, name="all.txt")).assign(period=100)
    presence = pd.DataFrame({"device": ["clinic", "practice"], "online": 0, "offline": 100})
    for name, frame in (("devices", devices), ("presence", presence)):
        getattr(frame, f"to_{suffix[1:]}")(tmp_path / f"{name}{suffix}", index=False)
    system = fedsim.System(
        *(kind(str(tmp_path), match=True) for kind in (TraceCompute, TraceNetwork, TraceAvailability))
    )
    clients = run(system, named("practice", "hospital"), clients=2).clients.set_index("natural_client")
    columns = clients[["seconds_per_step", "up_bytes_per_second", "applied"]]
    assert columns.loc[["practice", "hospital"]].to_numpy().tolist() == [[2.4, 1.5e6, 1], [0.8, 1e6, 0]]


def test_a_table_may_have_flops_and_watts_with_gaps(tmp_path):
    model = TraceCompute(table(tmp_path, "gflops,train_watts\n1,5\n4,\n"), match=True, flops=1e8)
    found = run(fedsim.System(model, NoNetwork()), clients=2).events.dropna(subset="arrived").sort_values("client")
    assert found.arrived.tolist() == pytest.approx((found.samples * 0.1 / [1, 4]).tolist())
    assert np.array_equal(model.watts(), [[5, np.nan], [np.nan, np.nan]], equal_nan=True)


@pytest.mark.parametrize(
    ("text", "match", "message"),
    [
        (SITES.replace("0.8,0", "0.8,-1"), False, "devices.csv: startup is -1.0 in row 3"),
        (SITES.replace("0.8,0", "0.8,soon"), False, "devices.csv: row 3 has 'soon' as startup"),
        (SITES.replace("0.8,0", "0.8,"), False, "devices.csv: row 3 has no startup"),
        (SITES.replace("Hospital", "clinic"), "name", "devices.csv: rows 2 and 3 have 'clinic' as device"),
        (SITES.replace("clinic", "klinik"), "name", "devices.csv: no row has the client 'clinic' in the column device"),
        ("seconds_per_step\n1\n", "position", "has 1 rows for 2 clients; add rows, or set clients=1"),
        ("seconds_per_step\n1\n", "name", "has no column device"),
        (SITES, "row", "match=row: must be"),
    ],
)
def test_a_wrong_table_gets_one_line(tmp_path, text, match, message):
    with pytest.raises(fedsim.ConfigError, match=message):
        run(fedsim.System(TraceCompute(table(tmp_path, text), match=match)), named("clinic", "practice"), clients=2)


def test_a_table_takes_the_settings_of_all_compute_models_on_the_command_line(tmp_path):
    path = table(tmp_path, "gflops\n2\n")
    settings = f"compute.path={path} compute.match=position compute.startup=3 compute.flops=1e9 out={tmp_path}/run"
    assert (
        main(f"run problem=none network=none clients=1 rounds=1 local.epochs=1 compute=trace {settings}".split()) == 0
    )
    assert fedsim.load(tmp_path / "run").summary["time"] == pytest.approx(3 + 60 / 2)


def test_wrong_watts_get_their_row_if_energy_is_counted(tmp_path):
    path = table(tmp_path, "seconds_per_step,train_watts,idle_watts\n1,3,1\n1,1,3\n1,3,1\n")
    run(fedsim.System(TraceCompute(path, match=True)))
    with pytest.raises(fedsim.ConfigError, match=r"devices.csv: train_watts is 1 in row 3"):
        run(fedsim.System(TraceCompute(path, match=True), costs=Energy()))


@pytest.mark.parametrize(
    ("numbers", "match", "rows"), [("201", True, [2, 3, 1]), ("5201", True, [3, 4, 2]), ("201", "position", [1, 2, 3])]
)
def test_a_client_gets_the_device_with_its_number(tmp_path, numbers, match, rows):
    path = table(tmp_path, "device,seconds_per_step\n" + "".join(f"{n},{row}\n" for row, n in enumerate(numbers, 1)))
    assert run(fedsim.System(TraceCompute(path, match=match))).clients["seconds_per_step"].tolist() == rows
