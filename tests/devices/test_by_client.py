"""Devices that differ by client: probabilities of being online, and slow devices for certain classes."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from support import Given, hashes, interrupted
from support.small_runs import small

import fedsim
from fedsim import ConfigError, System
from fedsim.core.event_queue import NS
from fedsim.core.randomness import Randomness
from fedsim.devices import Energy, compute
from fedsim.devices.availability import Bernoulli
from fedsim.devices.device_classes import DeviceCompute
from fedsim.devices.flop_compute import FlopCompute
from fedsim.devices.network import LognormalNetwork
from fedsim.devices.traces import TraceAvailability, TraceBernoulli, TraceCompute, TraceNetwork
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.fedbuff import FedBuff

COUNTS = np.array([[1, 1, 2], [0, 0, 5], [3, 0, 0], [2, 2, 4], [0, 0, 0], [0, 1, 9], [0, 0, 1], [1, 0, 1]])
"""Eight clients, whose shares of the classes 0 and 1 have ties."""


@pytest.fixture
def table(tmp_path):
    rows = "slow,2,5,1,2,0.25,3", "middle,1,4,3,4,0.5,6", "fast,0.5,3,5,6,1,9"
    head = "device,seconds_per_step,startup,down,up,online_probability,train_watts"
    (tmp_path / "devices.csv").write_text("\n".join([head, *rows]))
    return str(tmp_path / "devices.csv")


def prepared(system, counts=COUNTS):
    system.prepare(8, Randomness(1), lambda: counts)
    return system


def draws(model, clients, slots=20):
    model.prepare(clients, Randomness(0))
    return np.array([(model.advance(slot * NS), model.online.copy())[1] for slot in range(slots)])


def test_each_client_is_online_as_if_all_had_its_probability():
    p = [0.0, 0.2, 0.9, 1.0]
    model = Bernoulli(p, slot=1)
    expected = [draws(Bernoulli(each, slot=1), 4)[:, client] for client, each in enumerate(p)]
    assert np.array_equal(draws(model, 4).T, expected)
    assert model.online_share().tolist() == p
    with pytest.raises(ConfigError, match=r"availability\.p: 4 numbers for 3 clients"):
        draws(model, 3)
    with pytest.raises(ConfigError, match=r"p=1\.5: must be"):
        Bernoulli([0.5, 1.5])


def test_a_table_gives_speed_and_probability_of_the_same_row(table):
    system = prepared(System(TraceCompute(table), availability=TraceBernoulli(table)))
    assert set(zip(system.compute.seconds_per_step, system.availability.online_share(), strict=True)) == {
        (2, 0.25), (1, 0.5), (0.5, 1),
    }  # fmt: skip
    matched = TraceBernoulli(table, slot=1, match="position")
    assert np.array_equal(draws(matched, 3), draws(Bernoulli([0.25, 0.5, 1], slot=1), 3))
    with pytest.raises(ConfigError, match="set availability=trace_bernoulli"):
        TraceAvailability(table)


def test_a_probability_in_per_cent_is_rejected(tmp_path):
    (tmp_path / "devices.csv").write_text("online_probability\n1\n50\n")
    with pytest.raises(ConfigError, match=r"online_probability is 50\.0 in row 3; allowed: >= 0 and <= 1$"):
        TraceBernoulli(str(tmp_path / "devices.csv"))


def test_a_table_in_which_no_client_is_ever_online_is_rejected(tmp_path):
    (tmp_path / "devices.csv").write_text("online_probability\n0\n0\n0.5\n")
    model = TraceBernoulli(str(tmp_path / "devices.csv"), slot=1, match="position")
    assert draws(model, 3).any()
    with pytest.raises(ConfigError, match=r"devices\.csv: online_probability is 0 for all 2 clients"):
        draws(model, 2)


@pytest.mark.parametrize(("p", "is_never_online"), [(0, True), ([0, 0], True), ([0, 0.5], False)])
def test_probabilities_of_zero_for_all_clients_get_a_warning(p, is_never_online, caplog):
    draws(Bernoulli(p, slot=1), 2)
    assert ("no client is ever online" in caplog.text) == is_never_online


class ByNumber(FlopCompute):
    def draw_gflops(self, clients, draw):
        return 2.0 ** (np.arange(clients) * 3 % 8)


def devices_of(system):
    """A row with all properties for each client."""
    ids, model = np.arange(8), system.compute
    columns = [model.slowness(), model.expected(ids, 3), system.network.down(ids, 10**6), system.network.up(ids, 10**6)]
    columns += [system.availability.online_share(), *(np.nan_to_num(each) for each in model.watts() or ())]
    return list(zip(*(each.tolist() for each in columns), strict=True))


SYSTEMS = {
    "lognormal": lambda table, **more: System(compute.LognormalCompute(**more), LognormalNetwork()),
    "linear": lambda table, **more: System(compute.LinearCompute(**more), TraceNetwork(table)),
    "classes": lambda table, **more: System(DeviceCompute(["pi4", "laptop", "desktop"], flops=1e6, **more)),
    "own": lambda table, **more: System(ByNumber(flops=1e6, **more)),
    "table": lambda table, **more: System(
        TraceCompute(table, **more), TraceNetwork(table), TraceBernoulli(table), costs=Energy()
    ),
}


@pytest.mark.parametrize("name", SYSTEMS)
def test_whole_devices_move_to_the_holders_of_slow_classes(name, table):
    drawn = devices_of(prepared(SYSTEMS[name](table)))
    share = [(row[0] + row[1]) / max(sum(row), 1) for row in COUNTS]
    clients = sorted(range(8), key=lambda client: (share[client], drawn[client][0]))
    expected = dict(zip(clients, sorted(drawn, key=lambda device: device[0]), strict=True))
    system = SYSTEMS[name](table, slow_classes=[0, 1])
    for _ in range(2):  # a second run with the same objects
        assert devices_of(prepared(system)) == [expected[client] for client in range(8)] != drawn


def test_equal_shares_move_nothing_and_get_a_warning(caplog):
    system = prepared(System(compute.LognormalCompute(slow_classes=[0])), np.ones((8, 2), dtype=int))
    assert devices_of(system) == devices_of(prepared(System()))
    assert "has no effect, all clients have the same share" in caplog.text


def test_slow_classes_that_cannot_work_are_rejected(table):
    matched = TraceNetwork(table, match="position")
    with pytest.raises(ConfigError, match=r"has assigned the devices.*network\.match=false"):
        System(compute.LognormalCompute(slow_classes=[0]), matched).prepare(3, Randomness(0), lambda: COUNTS[:3])
    with pytest.raises(ConfigError, match="all devices are equally fast"):
        prepared(System(compute.ConstantCompute(slow_classes=[0])))
    with pytest.raises(ConfigError, match="the data have the classes 0 to 2"):
        prepared(System(compute.LognormalCompute(slow_classes=[3])))
    with pytest.raises(ConfigError, match="needs a problem whose examples have classes"):
        prepared(System(compute.LognormalCompute(slow_classes=[0])), None)
    with pytest.raises(ConfigError, match=r"slow_classes=0: must be a list"):
        compute.LognormalCompute(slow_classes=0)


def test_a_compute_model_gets_the_class_counts_before_it_draws():
    class ByData(Given):
        def use_class_counts(self, class_counts):
            self.seconds = class_counts().sum(axis=1)

    assert prepared(System(ByData())).compute.seconds_per_step.tolist() == COUNTS.sum(axis=1).tolist()


def test_a_run_shows_the_moved_devices_and_is_resumed_to_the_same_bits(table, tmp_path):
    def simulate(strategy=FedBuff, **more):
        system = System(TraceCompute(table, slow_classes=[2]), availability=TraceBernoulli(table, slot=5))
        return fedsim.simulate(strategy(), small(), system, stop=fedsim.Stop(rounds=4), clients=8, cohort=3, **more)

    whole = simulate(out=tmp_path / "whole")
    assert hashes(interrupted(simulate, tmp_path / "stopped", lambda sim: sim.round == 2)) == hashes(whole)
    problem = small()
    problem.prepare(8, Randomness(0))
    shares = pd.Series([(problem.examples(client)[1] == 2).double().mean().item() for client in range(8)]).fillna(0)
    seconds = whole.clients.seconds_per_step
    assert seconds.nunique() > 1
    assert seconds[np.lexsort((seconds, shares))].is_monotonic_increasing
    assert simulate(Centralized).clients.seconds_per_step.equals(seconds)
