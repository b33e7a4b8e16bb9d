"""The server's link and the server's own time."""

from fractions import Fraction

import numpy as np
import pytest
import torch
from support.fair_link import exact_ends
from support.scripted import ONE_STEP, Given, Hooks, Scripted, apply, hashes, interrupted, simulate

import fedsim
from fedsim.communication.compression import TopK
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.devices.faults import Faults
from fedsim.devices.network import ConstantNetwork, LognormalNetwork, NoNetwork
from fedsim.federation import SERVER
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.gradient_coding import GradientCoding
from fedsim.strategies.scaffold import Scaffold

MEGABYTE = fedsim.ScheduleOnly(250_000)
ONE_ROUND = fedsim.Stop(rounds=1)


def applied(run):
    return run.events[run.events.outcome == "applied"]


@pytest.mark.parametrize("network", [ConstantNetwork(1e6, 5, 0, server_in=100), NoNetwork(server_in=100)])
def test_equal_uploads_end_together_when_the_link_has_carried_them_all(network):
    tasks = applied(simulate(FedAvg(ONE_STEP), ONE_ROUND, MEGABYTE, network=network, clients=100, cohort=100))
    np.testing.assert_allclose(tasks.arrived - tasks.computed, 8, atol=1e-9, rtol=0)
    assert tasks.up_seconds.tolist() == [8.0] * 100


def test_the_times_of_an_asynchronous_run_are_those_of_exact_fractions():
    network = LognormalNetwork(latency=0.125, server_in=12, server_out=30)
    run = simulate(
        FedBuff(ONE_STEP), fedsim.Stop(updates=60), MEGABYTE, compute=LognormalCompute(), network=network, clients=20
    )
    for begin, end, column, capacity in (
        ("dispatched", "started", "down_bytes_per_second", 30),
        ("computed", "arrived", "up_bytes_per_second", 12),
    ):
        tasks = run.events.dropna(subset=begin)
        caps = run.clients[column][tasks.client] * 8e-6
        flows = [(Fraction(at) + Fraction(1, 8), 8, Fraction(cap)) for at, cap in zip(tasks[begin], caps, strict=True)]
        exact, ended = np.array(exact_ends(capacity, flows), dtype=float), tasks[end].notna()
        np.testing.assert_allclose(tasks[end][ended], exact[ended], atol=3e-8, rtol=0)
        assert (tasks[end] - tasks[begin] > 0.125 + 1.5 * 8 / caps.to_numpy()).sum() > 10  # the limit binds


def test_a_paused_transfer_leaves_the_link_to_the_others():
    # Two downloads of 1 MB share 1 MB/s. Client 1 is offline from 1 s, with half of its bytes, to 4 s.
    run = simulate(
        FedAvg(ONE_STEP), ONE_ROUND, MEGABYTE, network=NoNetwork(server_out=8), clients=2, cohort=2,
        availability=Scripted((1, 1, False), (4, 1, True)), faults=Faults(on_offline="pause"),
    )  # fmt: skip
    tasks = applied(run).sort_values("client")
    assert tasks.started.tolist() == [1.5, 4.5]
    assert (tasks.down_seconds.tolist(), tasks.train_seconds.tolist()) == ([1.5, 1.5], [1.0, 1.0])


def test_a_late_task_has_the_bytes_and_seconds_until_its_deadline():
    def start(self, fed):
        fed.dispatch(0, deadline=2.0)
        fed.dispatch(1)

    network = NoNetwork(server_in=8)
    strategy = Hooks(start=start, on_reply=apply)
    events = simulate(strategy, fedsim.Stop(updates=1), MEGABYTE, network=network, clients=2, cohort=2).events
    assert events.outcome.tolist() == ["late", "applied"]
    assert events.up_bytes.tolist() == [500_000, 1_000_000]
    assert events.up_seconds.tolist() == [1.0, 1.5]


def test_messages_share_the_link_with_tasks():
    def start(self, fed):
        fed.dispatch(0)
        fed.send(SERVER, 1, x=torch.zeros(125_000))

    strategy = Hooks(start=start, on_reply=apply)
    run = simulate(strategy, fedsim.Stop(updates=1), MEGABYTE, network=NoNetwork(server_out=8), clients=2, cohort=2)
    assert (run.links.arrived.tolist(), run.events.started.tolist()) == ([1.0], [1.5])


def test_clients_that_are_chosen_by_their_losses_train_after_the_last_report():
    network = ConstantNetwork(latency=0, server_out=0.01)
    run = simulate(
        FedAvg(ONE_STEP), ONE_ROUND, fedsim.Quadratic(), network=network, clients=8, cohort=2,
        selection=PowerOfChoice(3),
    )  # fmt: skip
    tasks, reports = applied(run), run.links[run.links.dst == SERVER]
    downloads = 6 * tasks.down_bytes.iloc[0] * 8 / 1e4  # each of the six candidates gets the model once
    assert run.links[run.links.src == SERVER].arrived.dropna().tolist() == pytest.approx([downloads] * 4, abs=1e-8)
    assert len(reports) == 6
    assert (reports.sent > downloads).all()
    assert tasks.started.tolist() == [reports.arrived.max()] * 2


@pytest.mark.parametrize("when", ["before", "during", "after"])
def test_chosen_clients_drop_out_only_after_the_last_report(when):
    run = simulate(
        FedAvg(ONE_STEP), ONE_ROUND, fedsim.Quadratic(), network=ConstantNetwork(latency=0, server_out=1e-3),
        faults=Faults(0.999, when), clients=8, cohort=2, selection=PowerOfChoice(3),
    )  # fmt: skip
    dropped, reports = run.events[run.events.outcome == "dropped"], run.links[run.links.dst == SERVER]
    assert dropped.started.tolist() == [reports.arrived.max()] * 2


MIXTURES = {
    "deadline": lambda: (FedAvg(ONE_STEP, round=fedsim.Round(over_selection=1.5, deadline=13.5)), {}),
    "dropouts": lambda: (FedBuff(ONE_STEP, buffer_size=3), {"faults": Faults(dropout=0.3)}),
    "offline": lambda: (FedBuff(ONE_STEP, buffer_size=3), {"availability": Markov(6, 2)}),
    "pauses": lambda: (FedCompass(), {"availability": Markov(2, 2), "faults": Faults(0.2, on_offline="pause")}),
    "codec": lambda: (FedBuff(ONE_STEP, buffer_size=3), {"compression": TopK(0.5)}),
    "losses": lambda: (
        Scaffold(ONE_STEP),
        {"selection": PowerOfChoice(2), "availability": Markov(3, 1), "faults": Faults(on_offline="pause")},
    ),
    "losses, dropouts": lambda: (
        FedAvg(ONE_STEP),
        {"selection": PowerOfChoice(2), "availability": Markov(9, 1), "faults": Faults(0.4, "any")},
    ),
    "losses, asynchronous": lambda: (FedBuff(ONE_STEP, buffer_size=3), {"selection": PowerOfChoice(2)}),
}
SLOW = 4e-4
"""Mbit/s at which the model of the quadratic problem takes about a second."""


def mixture(name, limit=None, seconds=0.0, stop=None, seed=0, **more):
    strategy, parts = MIXTURES[name]()
    network = LognormalNetwork(SLOW, SLOW, 0.5, server_in=limit, server_out=limit)
    compute = LognormalCompute(server_update=seconds, server_step=2 * seconds)
    stop = stop or fedsim.Stop(time_limit=41.3)
    return simulate(
        strategy, stop, fedsim.Quadratic(), compute=compute, network=network, clients=12, cohort=4, seed=seed,
        **parts, **more,
    )  # fmt: skip


@pytest.mark.parametrize("name", MIXTURES)
def test_a_limit_that_never_binds_changes_nothing(name):
    for stop in (None, fedsim.Stop(bytes=3001)):
        free, limited = mixture(name, stop=stop), mixture(name, 1e3, stop=stop)
        assert hashes(limited) == hashes(free)
        assert limited.links.equals(free.links)
        assert limited.metrics.equals(free.metrics)


@pytest.mark.parametrize(("seed", "name"), list(enumerate(MIXTURES)))
def test_no_link_carries_more_than_its_capacity_and_no_byte_is_lost(seed, name):
    seen = []
    limit = 1.5 * SLOW
    run = mixture(
        name, limit, 0.05 * (seed % 2), seed=seed, observer=lambda sim: seen.append((sim.now, *sim.bytes_moved()))
    )
    times, *moved = np.array(seen).T
    for each in moved:
        assert (np.diff(each) >= 0).all()
        spare = times * limit * 125_000 - each
        assert spare.min() >= 0
        if "losses" not in name:  # a chosen client's model is on the link earlier than its task counts it
            assert (np.maximum.accumulate(spare) - spare).max() <= 12  # each open transfer is rounded down to a byte
    events, links = run.events, run.links
    assert moved[0][-1] == events.down_bytes.sum() + links.bytes[links.src == SERVER].sum()
    assert moved[1][-1] == events.up_bytes.sum() + links.bytes[links.dst == SERVER].sum()
    assert applied(run).up_bytes.nunique() == 1
    assert hashes(run) != hashes(mixture(name, seed=seed))
    assert hashes(run) == hashes(mixture(name, limit, 0.05 * (seed % 2), seed=seed))  # reading the bytes has no effect


@pytest.mark.parametrize("name", MIXTURES)
def test_a_resume_in_the_middle_of_transfers_gives_the_same_bits(name, tmp_path):
    def run(**more):
        return mixture(name, 1.5 * SLOW, 0.3, **more)

    def is_sending(sim):
        return sim.now > 15 and any(task.flow or task.awaited for task in sim.tasks.of_client.values())

    whole, resumed = run(), interrupted(run, tmp_path / "run", is_sending)
    assert hashes(resumed) == hashes(whole)
    assert resumed.events.drop(columns="group").equals(whole.events.drop(columns="group"))
    assert resumed.links.equals(whole.links)


@pytest.mark.xdist_group("ray")
@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("name", ["pauses", "losses"])
def test_the_pool_has_no_effect(name):
    runs = [mixture(name, 1.5 * SLOW, 0.3, pool=pool) for pool in (InlinePool(group=1), RayPool(workers=2))]
    assert hashes(runs[0]) == hashes(runs[1])


# ---- the server's own time -----------------------------------------------------------------------------


def with_server(*seconds, update=0.0, step=0.0):
    compute = Given(*seconds)
    compute.server_update, compute.server_step = update, step
    return compute


@pytest.mark.parametrize(("step", "handled"), [(0, [1.25, 1.5, 1.75, 3.25]), (0.5, [1.25, 2, 2.75, 3.5])])
def test_updates_wait_in_one_queue(step, handled):
    times = []

    def on_reply(self, fed, reply):
        times.append(fed.now)
        apply(self, fed, reply)

    strategy = Hooks(start=lambda self, fed: fed.dispatch(fed.idle()), on_reply=on_reply)
    compute = with_server(1, 1, 1.1, 3, update=0.25, step=step)
    run = simulate(strategy, fedsim.Stop(updates=4), compute=compute, clients=4, cohort=4)
    assert times == handled
    assert run.events.arrived.tolist() == [1, 1, 1.1, 3]


def test_the_next_round_starts_when_the_step_has_ended():
    compute = ConstantCompute(1.0, server_update=0.25, server_step=2.0)
    tasks = applied(simulate(FedAvg(ONE_STEP), fedsim.Stop(rounds=2), compute=compute, clients=2, cohort=2))
    assert tasks.dispatched.tolist() == [0, 0, 1.5, 1.5]
    assert tasks.started.tolist() == [0, 0, 3.5, 3.5]
    assert tasks.down_seconds.tolist() == [0] * 4


def test_a_deadline_refers_to_the_arrival():
    strategy = FedAvg(ONE_STEP, round=fedsim.Round(deadline=1.5))
    run = simulate(strategy, ONE_ROUND, compute=with_server(1, 1, 1.25, 1.75, update=1), clients=4, cohort=4)
    assert run.events.outcome.tolist()[:4] == ["applied"] * 3 + ["cancelled"]
    assert run.metrics.time.iloc[-1] == 4


@pytest.mark.parametrize(("deadline", "times"), [(2, [0, 2, 5.5, 9]), (1, [0, 1, 3.5, 6])])
def test_a_deadline_begins_when_the_model_is_ready(deadline, times):
    strategy = FedAvg(ONE_STEP, round=fedsim.Round(deadline=deadline))
    run = simulate(strategy, fedsim.Stop(rounds=3), compute=with_server(1, 9, step=1.5), clients=2, cohort=2)
    assert run.metrics.time.tolist() == times
    assert applied(run).client.tolist() == [0, 0, 0]


def test_the_patience_of_gradient_coding_does_not_grow_with_the_step():
    strategy, compute = GradientCoding(late=1, patience=0.5), with_server(1, 1.2, 1.7, step=3)
    run = simulate(strategy, fedsim.Stop(rounds=3), fedsim.Quadratic(), compute=compute, clients=3, cohort=3)
    assert sorted(applied(run).client) == [0, 0, 0, 1, 1, 1]


def test_fedcompass_does_not_take_the_step_for_a_slow_client():
    strategy = FedCompass()
    simulate(strategy, fedsim.Stop(updates=3), compute=with_server(1, step=50), clients=1, cohort=1)
    assert strategy.compass.seconds_per_step == {0: pytest.approx(1)}


@pytest.mark.parametrize("server_out", [None, 1e6])
@pytest.mark.parametrize(("offline", "online", "ready"), [(4, 5, 7), (4, 9, 9), (7.5, 8.5, 8)])
def test_a_pause_during_the_step_does_not_repeat_the_wait(offline, online, ready, server_out):
    run = simulate(
        FedAvg(ONE_STEP), fedsim.Stop(rounds=2), compute=with_server(1, step=4), clients=1, cohort=1,
        network=ConstantNetwork(1e6, 1e6, 1.0, server_out=server_out), faults=Faults(on_offline="pause"),
        availability=Scripted((offline, 0, False), (online, 0, True)),
    )  # fmt: skip
    # The first round ends at 3 s, and its step at 7 s. Each transfer and the training take 1 s.
    last = applied(run).iloc[-1]
    assert [last.arrived, last.down_seconds, last.train_seconds] == pytest.approx([ready + 3, 1, 1], abs=1e-3)


def test_a_client_that_goes_offline_does_not_lose_an_update_that_has_arrived():
    availability = Scripted((1.5, 0, False), (1.5, 1, False))
    run = simulate(
        FedAvg(ONE_STEP), ONE_ROUND, compute=with_server(1, 1, update=1), availability=availability, clients=2, cohort=2
    )
    assert run.events.outcome.tolist() == ["applied"] * 2


def test_peers_have_no_server_that_takes_time(caplog):
    def run(**more):
        return simulate(DFedAvg(ONE_STEP), fedsim.Stop(rounds=2), clients=4, **more)

    assert hashes(run(compute=ConstantCompute(1.0, server_step=5), network=NoNetwork(server_in=1))) == hashes(run())
    assert "compute.server_step=5.0: has no effect without a server" in caplog.text
    assert "network.server_in=1.0: has no effect without a server" in caplog.text


def test_impossible_limits_get_one_line():
    with pytest.raises(ConfigError, match="server_in=0"):
        ConstantNetwork(server_in=0)
    with pytest.raises(SimulationError, match="36 years"):
        simulate(FedAvg(ONE_STEP), ONE_ROUND, network=NoNetwork(server_out=1e-30))


def test_the_bytes_that_follow_a_polled_model_use_the_link():
    def started(server_out):
        run = simulate(
            Scaffold(ONE_STEP), ONE_ROUND, fedsim.Quadratic(125), compute=ConstantCompute(1e-3), clients=2, cohort=1,
            network=ConstantNetwork(0.008, 8, 0.125, server_out=server_out), selection=PowerOfChoice(2),
        )  # fmt: skip
        return applied(run).started.item()

    # A model and a control variate have 1000 bytes each, which take 1 s on a client's link.
    assert started(None) == started(1e3) == 0.125 + 2
    assert started(0.004) == pytest.approx(0.125 + 3 * 2, abs=1e-8)  # two models, and one control variate


def test_unfinished_messages_have_their_shares_of_the_link():
    def start(self, fed):
        fed.timer(9)
        for client in range(2):
            fed.send(SERVER, client, x=torch.zeros(250_000))

    run = simulate(Hooks(start=start), fedsim.Stop(time_limit=1), network=NoNetwork(server_out=8), clients=2)
    assert run.links.bytes.tolist() == pytest.approx([500_000] * 2, abs=1)
