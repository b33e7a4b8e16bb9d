"""The energy of clients, against values by hand and against sums over the tables of a run."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
import torch
from support.scripted import Hooks, Scripted, apply

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import ConfigError
from fedsim.devices import Energy, Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.costs import Radio
from fedsim.devices.network import ConstantNetwork, NoNetwork
from fedsim.report import make_report
from fedsim.runs.storage.checkpoint import CheckpointSchedule
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.topology import Full

WIFI = 0.13286, 0.13701, 0.28317
LTE = 1.28804, 0.05197, 0.43839
LTE_WAKE, LTE_TAIL = 1.2107 * 0.2601, 1.06 * 11.576


def joules_of(sim):
    return sim.accounts.by_column["joules"].total(sim)


def simulated(strategy, costs, stop, clients=1, cohort=10, problem=None, devices=None, **more):
    system = fedsim.System(**{"compute": ConstantCompute(0.1), **(devices or {})}, costs=costs)
    problem = problem or fedsim.ScheduleOnly()
    return fedsim.simulate(strategy, problem, system, stop=stop, clients=clients, cohort=min(cohort, clients), **more)


def ten_steps(**settings):
    return FedAvg(fedsim.LocalSGD(steps=10), **settings)


def task_joules(events, watts, radio):
    moved = 8e-6 * (radio[1] * events.down_bytes + radio[2] * events.up_bytes)
    return watts * events.train_seconds + radio[0] * (events.down_seconds + events.up_seconds) + moved


@pytest.mark.parametrize(("radio", "joules"), [("wifi", 8.66415), ("lte", 9.928388), ("none", 7.2)])
def test_one_task_by_hand(radio, joules):
    run = simulated(ten_steps(), Energy(8.8, 1.6, radio, wake=radio == "none"), fedsim.Stop(rounds=1))
    assert run.metrics.joules.tolist() == [0, pytest.approx(joules, abs=1e-6)]
    assert run.summary["idle_joules"] == pytest.approx(1.6 * 1.9)


def test_a_running_task_counts_in_part():
    run = simulated(ten_steps(), Energy(2, wake=False), fedsim.Stop(time_limit=0.71))
    assert run.metrics.joules.iloc[-1] == pytest.approx(0.21 * WIFI[0] + 3.2 * WIFI[1] + 0.5 * 2)


def test_lte_stays_awake_between_near_transfers_and_wakes_for_far_ones():
    def waking(seconds):
        devices, stop = {"compute": ConstantCompute(seconds / 10)}, fedsim.Stop(rounds=1)
        runs = [simulated(ten_steps(), Energy(1, 0, "lte", wake), stop, devices=devices) for wake in (True, False)]
        return runs[0].summary["joules"] - runs[1].summary["joules"]

    assert waking(3) == pytest.approx(LTE_WAKE + 3 * 1.06)
    assert waking(20) == pytest.approx(2 * LTE_WAKE + LTE_TAIL)


def test_a_lone_message_wakes_the_radio_once():
    class OneMessage(fedsim.Strategy):
        def start(self, fed):
            fed.send(0, fedsim.SERVER, x=torch.zeros(1))
            fed.timer(100)

        def schedule(self, fed): ...
        def on_reply(self, fed, reply): ...
        def on_message(self, *_): ...

    stop = fedsim.Stop(time_limit=50)
    awake, asleep = (simulated(OneMessage(), Energy(1, 0, "lte", wake), stop) for wake in (True, False))
    assert awake.summary["joules"] - asleep.summary["joules"] == pytest.approx(12.585, abs=1e-3)


def test_equal_time_is_not_equal_energy_and_cancelled_tasks_are_wasted():
    def harmonic(n):
        return sum(1 / k for k in range(1, n + 1))

    def run(strategy, rounds):
        devices = {"compute": ConstantCompute(0.1, 1, "exponential"), "network": NoNetwork()}
        return simulated(strategy, Energy(1, radio="none"), fedsim.Stop(rounds=rounds), 13, devices=devices).summary

    waiting, buffered = run(ten_steps(), 400), run(FedBuff(fedsim.LocalSGD(steps=10)), 20)
    assert waiting["joules"] / waiting["time"] / 10 == pytest.approx(1 / harmonic(10), rel=0.06)
    assert buffered["joules"] / buffered["time"] / 10 == pytest.approx(1)
    cancelling = run(ten_steps(round=fedsim.Round(over_selection=1.3)), 400)
    assert cancelling["joules"] / 400 == pytest.approx(10, rel=0.06)
    wasted = 0.3 * (harmonic(13) - harmonic(3))
    assert cancelling["wasted_joules"] / cancelling["joules"] == pytest.approx(wasted, rel=0.06)


def rough_devices(on_offline="pause"):
    return {
        "compute": ConstantCompute(0.1, 1, "exponential"),
        "network": ConstantNetwork(server_in=8, server_out=30),
        "availability": Markov(online_time=2, offline_time=1),
        "faults": Faults(dropout=0.2, when="any", on_offline=on_offline, detect=0.3),
    }


@pytest.mark.parametrize("on_offline", ["pause", "lose"])
def test_joules_are_those_of_the_events(on_offline):
    strategy, stop = FedBuff(fedsim.LocalSGD(steps=5), buffer_size=4), fedsim.Stop(time_limit=30)
    run = simulated(strategy, Energy(3, 0, "lte", False), stop, 6, 4, devices=rough_devices(on_offline))
    joules = task_joules(run.events, 3, LTE)
    assert run.clients.joules.tolist() == pytest.approx(joules.groupby(run.events.client).sum().tolist())
    assert run.summary["wasted_joules"] == pytest.approx(joules[run.events.outcome != "applied"].sum())
    assert run.summary["largest_client_joules"] == run.clients.joules.max()
    assert run.metrics.joules.iloc[-1] == run.summary["joules"]


def test_readings_grow_and_change_no_later_one():
    readings = []
    runs = [
        simulated(
            FedBuff(fedsim.LocalSGD(steps=5), buffer_size=4), Energy(3, radio="wifi"), fedsim.Stop(time_limit=30), 6, 4,
            devices=rough_devices(), eval_every=0, observer=observer,
        )
        for observer in (None, lambda sim: readings.append(joules_of(sim)))
    ]  # fmt: skip
    assert readings == sorted(readings)
    assert runs[0].clients.joules.tolist() == runs[1].clients.joules.tolist()


def test_messages_of_a_gossip_step_share_the_radio():
    run = simulated(DPSGD(topology=Full()), Energy(1, wake=False), fedsim.Stop(rounds=1), clients=4)
    seconds = 0.05 + 3 * 400_000 * 8 / 5e6
    each = 0.1 + WIFI[0] * seconds + 3 * 3.2 * (WIFI[1] + WIFI[2])
    assert run.clients.joules.tolist() == pytest.approx([each] * 4)
    assert run.summary["wasted_joules"] == 0


def test_reports_of_losses_count():
    settings = {"problem": fedsim.Quadratic(), "selection": PowerOfChoice(4), "cohort": 1}
    run = simulated(ten_steps(), Energy(3, wake=False), fedsim.Stop(rounds=1), clients=4, **settings)
    client = next(each for each in range(4) if each not in run.events.client.tolist())
    down, up = (run.links[run.links[end] == client].iloc[0] for end in ("dst", "src"))
    radio = WIFI[0] * (down.arrived - down.sent + up.arrived - up.sent)
    moved = 8e-6 * (WIFI[1] * down.bytes + WIFI[2] * up.bytes)
    assert run.clients.joules[client] == pytest.approx(radio + moved + 3 * (up.sent - down.arrived))


def test_a_budget_ends_the_run_and_a_larger_one_continues_with_the_same_bits(tmp_path):
    def run(joules, **more):
        strategy, costs = FedBuff(fedsim.LocalSGD(steps=5), buffer_size=4), Energy(3, radio="lte")
        return simulated(strategy, costs, fedsim.Stop(joules=joules), 6, 4, devices=rough_devices(), **more)

    readings, kept = [], {"out": tmp_path, "checkpoint": CheckpointSchedule(keep_final=True)}
    first = run(100, **kept, observer=lambda sim: readings.append(joules_of(sim)))
    assert first.summary["stopped"] == "joules"
    assert readings[-2] < 100 <= readings[-1]
    continued, whole = run(300, **kept, resume=True), run(300)
    assert continued.metrics.equals(whole.metrics)
    assert continued.clients.equals(whole.clients)


def test_the_time_online_is_kept_by_a_resume(tmp_path):
    seconds, last = np.zeros(6), {}

    def add_up(sim):
        if last:
            seconds[last["online"]] += sim.now - last["now"]
        last.update(now=sim.now, online=sim.online.copy())

    def run(rounds, **more):
        return simulated(FedBuff(), Energy(3, 0.5), fedsim.Stop(rounds), 6, 4, devices=rough_devices(), **more)

    kept = {"out": tmp_path, "checkpoint": CheckpointSchedule(keep_final=True), "observer": add_up}
    run(2, **kept)
    assert run(4, **kept, resume=True).clients.idle_joules.tolist() == pytest.approx(0.5 * seconds)


@pytest.mark.parametrize("radio", ["wifi", "lte"])
@pytest.mark.parametrize("kind", ["buffer", "gossip", "losses"])
def test_a_budget_ends_the_run_in_the_first_instant_that_reaches_it(kind, radio):
    def run(stop, observer=None):
        strategy = {"buffer": FedBuff(buffer_size=2), "gossip": DPSGD(), "losses": ten_steps()}[kind]
        more = {"selection": PowerOfChoice(4), "problem": fedsim.Quadratic()} if kind == "losses" else {}
        devices = rough_devices() if kind == "buffer" else None
        more |= {"devices": devices, "eval_every": 0, "observer": observer}
        return simulated(strategy, Energy(3, radio=radio), stop, 5, 5 if kind == "gossip" else 2, **more)

    readings = []
    run(fedsim.Stop(rounds=12), lambda sim: readings.append((sim.now, joules_of(sim))))
    for _, joules in (readings[len(readings) // 2], readings[-2]):
        assert run(fedsim.Stop(joules=joules)).summary["time"] == next(at for at, each in readings if each >= joules)


def test_counting_changes_nothing_else():
    plain, counted = (simulated(ten_steps(), costs, fedsim.Stop(rounds=2), 3) for costs in (None, Energy(3)))
    assert plain.manifest["events_sha256"] == counted.manifest["events_sha256"]
    assert plain.metrics.equals(counted.metrics.drop(columns="joules"))
    assert not counted.evaluated
    assert plain.manifest["config_sha256"] != counted.manifest["config_sha256"]


def test_devices_bring_their_watts_and_settings_fill_the_gaps():
    class Measured(ConstantCompute):
        def watts(self):
            return np.array([5, math.nan]), np.array([1, math.nan])

    def run(costs):
        return simulated(ten_steps(), costs, fedsim.Stop(rounds=1), 2, devices={"compute": Measured(0.1)})

    assert run(Energy(3, 0.5, "none")).clients.joules.tolist() == [4, 2.5]
    with pytest.raises(ConfigError, match=r"1 of 2 clients have none; set costs\.train_watts"):
        run(Energy())


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("joules=100", "set costs=energy"),
        ("costs=energy", "set costs.train_watts"),
        ("costs=energy costs.train_watts=2 costs.idle_watts=3", "must be above"),
    ],
)
def test_joules_without_watts_are_refused(words, remedy, tmp_path, capsys):
    assert main(["run", "problem=none", *words.split(), f"out={tmp_path}/run"]) == 2
    assert remedy in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_a_deployment_counts_no_energy():
    from fedsim.flower.checks.deployable import check_deployable

    assembly = Assembly(*compose_run(["problem=quadratic", "costs=energy", "costs.train_watts=2"], Path.cwd()))
    with pytest.raises(ConfigError, match="set costs=none"):
        check_deployable(assembly)


def test_a_report_has_joules_to_the_target_and_the_share_wasted():
    def run(costs, seed):
        strategy = ten_steps(round=fedsim.Round(over_selection=1.5))
        devices = {"compute": ConstantCompute(0.1, 1, "exponential")}
        return simulated(strategy, costs, fedsim.Stop(rounds=4), 6, 2, devices=devices, seed=seed)

    groups = {radio: [run(Energy(3, 0, radio, False), seed) for seed in (0, 1)] for radio in ("wifi", "lte")}
    report = make_report({**groups, "none": [run(None, 0)]}, target=2, baseline="wifi")
    frame = report.frame.set_index("group")
    reached = {name: np.mean([run.metrics.joules[2] for run in runs]) for name, runs in groups.items()}
    assert frame.joules["lte"] == pytest.approx(reached["lte"])
    assert frame.joules_difference["lte"] == pytest.approx(reached["lte"] - reached["wifi"])
    tasks = [(task_joules(run.events, 3, WIFI), run.events.outcome != "applied") for run in groups["wifi"]]
    assert frame.wasted_share["wifi"] == pytest.approx(np.mean([each[lost].sum() / each.sum() for each, lost in tasks]))
    assert math.isnan(frame.joules["none"])
    assert "energy to target [J]" in report.text("markdown")


@pytest.mark.parametrize(("pause", "wakes"), [(0.5, 1), (20, 2)])
def test_the_radio_of_a_paused_download_waits_or_wakes_again(pause, wakes):
    def joules(wake):
        away = Scripted((0.1, 0, False), (0.1 + pause, 0, True))
        devices = {"availability": away, "faults": Faults(on_offline="pause")}
        run = simulated(ten_steps(), Energy(1, 0, "lte", wake), fedsim.Stop(rounds=1), devices=devices)
        assert run.summary["time"] == pytest.approx(1.9 + pause)
        return run.summary["joules"]

    awake = min(pause, 11.576) + 1  # in the pause, and in the second of training
    assert joules(True) - joules(False) == pytest.approx(wakes * LTE_WAKE + 1.06 * awake)


def with_radio(radio, train_watts=1e-9):
    class Own(Energy):
        def radio_model(self):
            return radio

    return Own(train_watts)


@pytest.mark.parametrize(
    ("radio", "watts"),
    [(Radio(0, 0, 0, 0), 1), (Radio(1, 0, 0, 0), 1e-9), (Radio(0, 1, 1, 0), 1e-9), (Radio(0, 0, 0, 0, 1, 9), 1e-9)],
)
def test_no_kind_of_energy_passes_a_budget_unnoticed(radio, watts):
    def run(stop, observer=None):
        ticking = Hooks(
            start=lambda self, fed: [fed.timer(0.3 * tick) for tick in range(1, 15)] + fed.dispatch(0),
            on_reply=apply,
        )
        devices = {"network": NoNetwork(), "compute": ConstantCompute(1.0)} if watts == 1 else None
        return simulated(ticking, with_radio(radio, watts), stop, devices=devices, eval_every=0, observer=observer)

    readings = []
    run(fedsim.Stop(time_limit=3), lambda sim: readings.append((sim.now, joules_of(sim))))
    for _, joules in (each for each in readings if each[1] > 1e-6):
        assert run(fedsim.Stop(joules=joules)).summary["time"] == next(at for at, each in readings if each >= joules)


def test_a_budget_ends_the_run_while_clients_compute_their_losses():
    class Ticking(FedAvg):
        def start(self, fed):
            super().start(fed)
            for tick in range(1, 9):
                fed.timer(0.1 * tick)

        def on_timer(self, fed, timer):
            pass

    settings = {"problem": fedsim.Quadratic(), "selection": PowerOfChoice(4), "cohort": 1, "eval_every": 0}
    devices = {"network": NoNetwork(), "compute": ConstantCompute(100.0)}
    run = simulated(
        Ticking(), with_radio(Radio(0, 0, 0, 0), 1), fedsim.Stop(joules=1.5), 4, devices=devices, **settings
    )
    assert run.summary["time"] == pytest.approx(0.4)  # four clients at one watt


def test_an_upload_that_has_not_begun_does_not_wake_the_radio():
    devices = {"compute": ConstantCompute(2.0)}
    run = simulated(ten_steps(), with_radio(Radio(0, 0, 0, 1, 0, 5)), fedsim.Stop(time_limit=15), devices=devices)
    assert run.summary["joules"] == pytest.approx(1)


def test_a_radio_is_on_while_its_message_waits():
    strategy = Hooks(
        start=lambda self, fed: [fed.send(0, dst, x=torch.zeros(250_000)) for dst in (1, 2)] + [fed.timer(9)]
    )
    devices = {"network": ConstantNetwork(down=8, up=8, latency=0)}
    run = simulated(strategy, with_radio(Radio(1, 0, 0, 0)), fedsim.Stop(time_limit=5), 3, devices=devices)
    assert run.clients.joules.tolist() == pytest.approx([2, 1, 2])
