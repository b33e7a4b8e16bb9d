"""A peer's messages share its link."""

import numpy as np
import pytest
import torch
from support.scripted import ONE_STEP, Hooks, Scripted, hashes, interrupted, simulate

import fedsim
from fedsim.devices.network import ConstantNetwork, LognormalNetwork
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.topology import Full, Ring


@pytest.mark.parametrize(("topology", "neighbours"), [(Ring(), 2), (Full(), 19)])
def test_a_gossip_step_takes_as_long_as_all_uploads_of_a_peer(topology, neighbours):
    problem = fedsim.ScheduleOnly(159_010)
    run = simulate(DFedAvg(ONE_STEP, topology), fedsim.Stop(rounds=1), problem, network=ConstantNetwork(), clients=20)
    seconds = run.links.arrived - run.links.sent
    np.testing.assert_allclose(seconds, 0.05 + neighbours * 636_040 * 8 / 5e6, atol=1e-9, rtol=0)


def sending(script):
    """A strategy that sends messages of (seconds, sender, receiver, numbers)."""

    def start(self, fed):
        for number, (at, *_) in enumerate(script):
            fed.timer(at, number)
        fed.timer(1e6, None)

    def on_timer(self, fed, timer):
        _, src, dst, size = script[timer.tag]
        fed.send(src, dst, tag=timer.tag, x=torch.zeros(size))

    return Hooks(start=start, on_timer=on_timer)


@pytest.mark.parametrize(
    ("times", "latency", "queued"),
    [
        (np.arange(20) / 4, 0, 15),
        (np.arange(8) / 1.6, 0, None),  # 5 of 8 have arrived
        (np.zeros(20), 0, None),  # the run ends during its only exchange
        (np.arange(5.0), 99, None),  # none has arrived, and none waits for a link
    ],
)
def test_a_run_warns_if_most_messages_are_still_queued(times, latency, queued, caplog):
    network = ConstantNetwork(down=16, up=8, latency=latency)  # each message takes 1 s on the uplink
    strategy = sending([(float(at), 0, 1, 250_000) for at in times])
    run = simulate(strategy, fedsim.Stop(time_limit=5.5), network=network, clients=2, cohort=2)
    lines = [line for line in caplog.messages if "queued" in line]
    if queued is None:
        assert not lines
    else:
        assert run.links.arrived.isna().sum() == queued
        assert [line.partition(":")[0] for line in lines] == [f"{queued} of 20 messages were still queued at the end"]


def test_single_messages_wait_for_earlier_ones_on_either_link():
    # 1 MB takes 1 s on an uplink and 0.5 s on a downlink.
    script = [(0, 0, 1, 250_000), (0, 0, 2, 250_000), (5, 1, 0, 250_000), (5, 2, 0, 250_000), (5, 3, 0, 250_000)]
    network = ConstantNetwork(down=16, up=8, latency=0.25)
    run = simulate(sending(script), fedsim.Stop(time_limit=9), network=network, clients=4, cohort=4)
    assert run.links.arrived.tolist() == [1.25, 2.25, 6.25, 6.25, 6.75]


@pytest.mark.parametrize("seed", range(5))
def test_no_peer_sends_or_receives_more_than_its_link_carries(seed):
    random = np.random.default_rng(seed)
    script = [
        (float(random.integers(8)) / 4, *random.choice(5, 2, replace=False).tolist(), int(random.integers(1, 10**5)))
        for _ in range(40)
    ]
    network = LognormalNetwork(down=5, up=5, latency=0.125)
    run = simulate(sending(script), fedsim.Stop(time_limit=1e5), network=network, clients=5, cohort=5, seed=seed)
    assert run.links.bytes.sum() == 4 * sum(size for *_, size in script)
    for end, rates in (("src", run.clients.up_bytes_per_second), ("dst", run.clients.down_bytes_per_second)):
        for peer, rows in run.links.groupby(end):
            for begin in rows.sent.unique():
                later = rows[rows.sent >= begin].sort_values("arrived")
                needed = later.bytes.cumsum() / rates[peer]
                assert (later.arrived - 0.125 - begin >= needed - 1e-7).all()


def test_a_resume_keeps_what_waits_on_the_links(tmp_path):
    def run(**more):
        network = LognormalNetwork(down=1e-3, up=1e-3)
        return simulate(Chatter(), fedsim.Stop(time_limit=60), network=network, clients=3, cohort=3, **more)

    whole, resumed = run(), interrupted(run, tmp_path / "run", lambda sim: sim.now > 20)
    assert hashes(resumed) == hashes(whole)
    assert resumed.links.equals(whole.links)
    assert (whole.links.arrived - whole.links.sent).max() > 10


class Chatter(fedsim.Strategy):
    """Sends more than the links carry."""

    def start(self, fed):
        fed.timer(0)

    def on_timer(self, fed, timer):
        fed.send(0, 1, x=torch.zeros(100))
        fed.timer(fed.now + 1)


def test_a_message_moves_no_bytes_while_it_waits():
    strategy, network = sending([(0, 0, 1, 250_000), (0, 0, 2, 250_000)]), ConstantNetwork(down=8, up=8, latency=0)
    run = simulate(strategy, fedsim.Stop(time_limit=1.25), network=network, clients=3)
    assert run.links.bytes.tolist() == [1_000_000, 250_000]


def test_the_first_client_misses_messages_while_it_is_offline():
    run = simulate(sending([(0, 1, 0, 1)]), fedsim.Stop(time_limit=9), availability=Scripted(absent=(0,)), clients=2)
    assert run.links.arrived.isna().tolist() == [True]


def test_a_sparse_gossip_step_leaves_out_offline_peers():
    weights = torch.full((3, 3), 1 / 3).to_sparse()
    strategy = Hooks(start=lambda self, fed: [fed.exchange(fed.model.repeat(3, 1), weights), fed.timer(99)])
    run = simulate(
        strategy, fedsim.Stop(time_limit=9), fedsim.Quadratic(), availability=Scripted(absent=(1,)), clients=3
    )
    assert sorted(zip(run.links.src, run.links.dst, strict=True)) == [(0, 2), (2, 0)]
