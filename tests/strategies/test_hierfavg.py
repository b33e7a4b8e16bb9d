"""HierFAVG: reductions to FedAvg, fixed points, times, bytes, and absent clients."""

import numpy as np
import pytest
import torch
from support.scripted import ONE_STEP, Given, Scripted, hashes, interrupted

import fedsim
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import ConfigError
from fedsim.devices import Edges, Energy
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.devices.faults import Faults
from fedsim.devices.network import LognormalNetwork, NoNetwork
from fedsim.optimizers import AdamW
from fedsim.plots import client_timeline
from fedsim.plots.timeline import server_versions
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.hierfavg import HierFAVG

PAIRS = [0, 0, 1, 1]
MEGABYTE = 250_000
"""Parameters of a model of 1 MB."""


class Parabolas(fedsim.Quadratic):
    """F_i = h_i (x - c_i)^2 / 2 with 1, 3, 2 and 2 examples."""

    def prepare(self, clients, randomness):
        super().prepare(clients, randomness)
        self.curvature[:, 0], self.centres[:, 0] = torch.tensor([1, 2, 3, 4]), torch.tensor([0, 1, 2, 5])
        self.samples = np.array([1, 3, 2, 2])


def run(strategy, rounds, edges=None, problem=None, clients=4, cohort=None, **more):
    devices = {name: more.pop(name, None) for name in ("compute", "network", "availability", "faults", "costs")}
    system = fedsim.System(**devices, edges=edges)
    return fedsim.simulate(
        strategy, problem or fedsim.Quadratic(), system, stop=fedsim.Stop(rounds=rounds), clients=clients,
        cohort=cohort or clients, eval_every=0, **more,
    )  # fmt: skip


@pytest.mark.parametrize("weighting", ["samples", "uniform"])
def test_one_edge_round_is_fedavg(weighting):
    local = fedsim.LocalSGD(steps=3)
    flat = run(FedAvg(local, weighting), 4, problem=Parabolas(1))
    edges = run(HierFAVG(local, 1, weighting=weighting), 4, Edges(by=[0, 1, 1, 1]), Parabolas(1))
    torch.testing.assert_close(edges.model, flat.model)


def test_one_edge_is_fedavg_with_more_rounds_also_with_client_state():
    def model(strategy, rounds, keep=True):
        local = fedsim.LocalSGD(steps=2, optimizer=AdamW(), keep_optimizer=keep)
        return run(strategy(local), rounds, Edges(1), clients=8, cohort=2).model["x"]

    edge = model(lambda local: HierFAVG(local, 4), 3)
    torch.testing.assert_close(edge, model(FedAvg, 12))
    assert not torch.allclose(edge, model(FedAvg, 12, keep=False))


def test_a_buffer_for_all_edges_of_equal_speeds_is_the_synchronous_cloud():
    clouds = HierFAVG(ONE_STEP), HierFAVG(ONE_STEP, cloud="buffered", buffer_size=2)
    waits, buffers = (run(each, 4, Edges(by=[0, 1, 1, 1]), Parabolas(1), compute=ConstantCompute()) for each in clouds)
    torch.testing.assert_close(buffers.model, waits.model)
    assert buffers.totals == waits.totals


def test_a_buffered_cloud_discounts_a_stale_edge():
    # The first edge reports at about 2 and 4 s, the second at 5 s. With one step, a client moves x by -0.1 h (x - c).
    strategy = HierFAVG(ONE_STEP, 1, "buffered", 1, "uniform")
    done = run(strategy, 3, Edges(by=PAIRS, latency=0), Parabolas(1), compute=Given(2, 2, 5, 5), network=NoNetwork())
    start = Parabolas(1)
    start.prepare(4, fedsim.core.randomness.Randomness(0))
    start = x = start.initial().item()
    for _ in range(2):
        x -= 0.1 * (x + 2 * (x - 1)) / 2
    x -= 3**-0.5 * 0.1 * (3 * (start - 2) + 4 * (start - 5)) / 2
    assert done.model["x"].item() == pytest.approx(x)


@pytest.mark.parametrize(
    ("k1", "k2", "point"), [(2, 3, 2.4717236810), (1, 1, 2.7619047619), (2, 1, 2.6666666667), (6, 1, 2.4044024750)]
)
def test_the_fixed_points_of_parabolas(k1, k2, point):
    done = run(HierFAVG(fedsim.LocalSGD(steps=k1, lr=0.1), k2), 60 // (k1 * k2) + 5, Edges(by=PAIRS), Parabolas(1))
    assert done.model["x"].item() == pytest.approx(point, abs=1e-5)


def timed(strategy=None, rounds=2, **more):
    more = {"compute": Given(1, 2, 1.5, 3), "network": NoNetwork(), **more}
    edges = Edges(by=PAIRS, bandwidth=100, latency=0.1)
    return run(strategy or HierFAVG(ONE_STEP, 3), rounds, edges, fedsim.ScheduleOnly(MEGABYTE), **more)


def test_a_round_takes_two_backhauls_and_the_slowest_edge():
    done = timed()
    assert server_versions(done).tolist() == pytest.approx([9.36, 18.72])
    totals = {name: done.totals[name] for name in ("time", "down_bytes", "up_bytes", "backhaul_bytes")}
    assert list(totals.values()) == pytest.approx([18.72, 2 * 4 * 3e6, 2 * 4 * 3e6, 2 * 2 * 2e6])
    assert done.outcomes == {"applied": 24}
    labels = [each.get_text() for each in client_timeline(done).get_yticklabels()]
    assert labels == ["edge 0", "0", "1", "edge 1", "2", "3"]


def test_only_the_edges_use_the_link_and_the_time_of_the_server():
    # Two models take 2 s at 8 Mbit/s, and the last update 1 s. The clients' 12 updates take no time of the server.
    compute = Given(1, 2, 1.5, 3)
    compute.server_update, compute.server_step = 0.25, 0.5
    done = timed(compute=compute, network=NoNetwork(server_in=8, server_out=8))
    assert done.totals["time"] == pytest.approx(2 * (2.1 + 9 + 1.1 + 0.25) + 0.5)


def test_edges_use_no_energy_of_clients():
    joules = [
        run(strategy, rounds, Edges(2), costs=Energy(5, wake=False), compute=ConstantCompute()).totals["joules"]
        for strategy, rounds in ((HierFAVG(ONE_STEP, 1), 4), (HierFAVG(ONE_STEP, 2), 2))
    ]
    assert joules[0] == pytest.approx(joules[1])


def test_the_codec_acts_on_both_hops():
    done = run(HierFAVG(ONE_STEP, 3), 1, Edges(1), compression=TopK(0.1))
    initial = fedsim.Quadratic()
    initial.prepare(4, fedsim.core.randomness.Randomness(0))
    assert (done.model["x"] != initial.initial()).sum() == 1
    sent = done.links.bytes[done.links.dst == fedsim.SERVER]
    assert set(sent) == set(done.events.up_bytes) != set(done.events.down_bytes)


@pytest.mark.parametrize("cloud", ["synchronous", "buffered"])
def test_an_edge_whose_clients_are_away_delays_nothing_and_joins_later(cloud):
    absence = Scripted((1.5, 0, False), (1.5, 1, False), (5, 2, True), absent=(2, 3))
    done = timed(HierFAVG(ONE_STEP, 3, cloud), availability=absence)
    # The first edge loses client 1 in its first round, finds no client for its second, and reports one update.
    assert list(done.events.client[done.events.outcome == "applied"]) == [0, 2, 2, 2]
    assert done.totals["time"] == pytest.approx(5 + 0.36 + 3 * 1.5)


def test_a_round_without_updates_counts_and_sends_nothing_up():
    done = timed(faults=Faults(1.0))
    assert (done.totals["round"], done.totals["version"], done.totals["backhaul_bytes"]) == (2, 0, 4e6)


def test_the_edges_divide_the_cohort():
    done = run(HierFAVG(ONE_STEP, 1), 1, Edges(by=[0] * 7 + [1] * 4 + [2]), clients=12, cohort=6)
    assert done.events.tag.value_counts().to_dict() == {"-2": 3, "-3": 2, "-4": 1}


@pytest.mark.parametrize("cohort", [2, 3])
def test_a_cohort_below_the_number_of_edges_gets_a_warning(cohort, caplog):
    done = run(HierFAVG(ONE_STEP, 1), 1, Edges(by=["north", "south", "west", "north"]), cohort=cohort)
    assert done.clients.edge.tolist() == [0, 1, 2, 0]
    assert len(done.events) == 3
    assert ("cohort=2: 3 clients train at once" in caplog.text) == (cohort == 2)


def test_the_timeline_reaches_the_first_step_of_the_cloud():
    done = run(HierFAVG(ONE_STEP, 8), 1, Edges(2))
    assert client_timeline(done).get_xlim() == pytest.approx((0, done.totals["time"]))


def test_noise_at_clients_is_counted_in_every_edge_round():
    noise = {"privacy": GaussianNoise(noise_by="client")}
    flat, edges = FedAvg(ONE_STEP, "uniform"), HierFAVG(ONE_STEP, 3, weighting="uniform")
    assert run(edges, 2, **noise).guarantee.epsilon == run(flat, 6, **noise).guarantee.epsilon


@pytest.mark.parametrize(
    ("parts", "key"),
    [
        ({"privacy": GaussianNoise()}, "privacy.noise_by=server"),
        ({"compression": TopK(direction="both")}, "compression.direction=both"),
        ({"selection": PowerOfChoice(2)}, "selection="),
    ],
)
def test_what_cannot_work_is_rejected_before_the_run(parts, key, tmp_path):
    with pytest.raises(ConfigError, match=key):
        run(HierFAVG(weighting="uniform"), 1, out=tmp_path / "run", **parts)
    assert not (tmp_path / "run").exists()


def lively(cloud, **more):
    local = fedsim.LocalSGD(steps=2, optimizer=AdamW(), keep_optimizer=True)
    return run(
        HierFAVG(local, 2, cloud), 5, Edges(3, bandwidth=6e-4), clients=12, cohort=6, eval_seconds=3,
        compute=LognormalCompute(server_update=0.3, server_step=0.2), compression=TopK(0.3),
        network=LognormalNetwork(4e-4, 4e-4, 0.5, server_in=3e-4, server_out=9e-4), availability=Markov(9, 2),
        faults=Faults(0.1, on_offline="pause"), **more,
    )  # fmt: skip


MOMENTS = {
    "in an edge round": lambda sim: any(edge.used and edge.running for edge in sim.strategy.edges.values()),
    "on the backhaul": lambda sim: any(0 < arrived.sum() < each.nbytes for each, arrived in sim.links.open_transfers()),
    "in the cloud's queue": lambda sim: bool(sim.tasks.server_queue.waiting),
}


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("cloud", ["buffered", "synchronous"])
def test_a_resumed_run_has_the_same_bits(cloud, moment, tmp_path):
    whole = lively(cloud)
    resumed = interrupted(lambda **more: lively(cloud, **more), tmp_path, lambda s: s.version and MOMENTS[moment](s))
    assert hashes(resumed) == hashes(whole)
    assert resumed.links.equals(whole.links)
    assert resumed.metrics.equals(whole.metrics)


@pytest.mark.parametrize(
    "pool",
    [lambda: InlinePool(group=1), lambda: RayPool(workers=2)],
)
def test_the_pool_changes_no_bit(pool):
    assert hashes(lively("buffered", pool=pool())) == hashes(lively("buffered"))
