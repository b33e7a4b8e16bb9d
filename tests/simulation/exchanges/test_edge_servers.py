"""Edge servers as devices: who belongs to which, their links, their bytes in reports, and ``fed.accept``."""

from fractions import Fraction

import numpy as np
import pytest
import torch
from support.scripted import ONE_STEP, Hooks, hashes, interrupted

import fedsim
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.devices import Edges
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.faults import Faults
from fedsim.devices.network import ConstantNetwork, LognormalNetwork, NoNetwork
from fedsim.devices.shared_link import LinkTree
from fedsim.devices.traces import TraceCompute
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.hierfavg import HierFAVG


def run(strategy, edges, network=None, compute=None, problem=None, clients=4, stop=None, **more):
    devices = {name: more.pop(name, None) for name in ("availability", "faults")}
    system = fedsim.System(compute or ConstantCompute(1.0), network or NoNetwork(), **devices, edges=edges)
    return fedsim.simulate(
        strategy, problem or fedsim.ScheduleOnly(250_000), system, stop=stop or fedsim.Stop(rounds=1), clients=clients,
        **{"cohort": clients, **more},
    )  # fmt: skip


def assigned(edges, samples, counts=None):
    return edges.assign(np.array(samples), Randomness(0), lambda: counts, {}, False)


def test_edges_get_equally_many_clients_with_examples():
    samples = np.array([0, 0, 0, 0, 1, 1, 1, 1, 1, 1])
    assert np.bincount(assigned(Edges(3), samples)[samples > 0]).tolist() == [2, 2, 2]


def test_clients_of_one_class_share_an_edge():
    classes = np.array([2, 0, 1, 1, 2, 0])
    assert assigned(Edges(3, "label"), [5] * 6, 1 + np.eye(3)[classes]).tolist() == classes.tolist()


@pytest.mark.parametrize(
    ("names", "warns"), [(["East", "east"], True), (["a b", "a_b"], True), (["01", "1"], True), (["a", "b"], False)]
)
def test_two_spellings_of_an_edge_get_a_warning(names, warns, caplog):
    assert sorted(assigned(Edges(by=names), [1, 1])) == [0, 1]
    assert ("are two edges" in caplog.text) == warns


def test_a_table_of_devices_names_the_edges(tmp_path):
    path = tmp_path / "devices.csv"
    path.write_text("seconds_per_step,edge\n1,Rome\n2,Oslo\n3,Rome\n")
    clients = run(FedAvg(ONE_STEP), Edges(by="trace"), compute=TraceCompute(str(path)), clients=9).clients
    assert clients.edge.tolist() == (clients.seconds_per_step != 2).tolist()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"count": 3}, "at most 2"),
        ({"bandwidth": 5}, "no effect without edges"),
        ({"count": 2, "by": "label"}, "no classes"),
        ({"by": "trace"}, "column edge"),
        ({"by": [0, 1]}, "2 entries for 3 clients"),
        ({"by": [0, 1, 1], "count": 3}, "gives 2 edges"),
    ],
)
def test_wrong_settings_are_named(settings, message):
    with pytest.raises(ConfigError, match=message):
        assigned(Edges(**settings), [1, 0, 1])


@pytest.mark.parametrize(
    ("server", "seconds"),
    [
        (None, [1, 3, 3, 3]),  # three clients share one backhaul of 1 MB/s
        (8, [2, 4, 4, 4]),  # each edge has half of the server's 1 MB/s until the first is done
    ],
)
def test_a_flat_method_pays_the_backhaul_for_each_client(server, seconds):
    network = ConstantNetwork(1e3, 1e3, 0.25, server_in=server, server_out=server)
    done = run(FedAvg(ONE_STEP), Edges(by=[0, 1, 1, 1], bandwidth=8, latency=0.5), network)
    assert done.events.started[:4].tolist() == pytest.approx([0.75 + each for each in seconds])
    assert done.totals["time"] == pytest.approx(0.75 + seconds[-1] + 1 + 0.75 + 3)
    assert done.totals["backhaul_bytes"] == done.column("bytes")[-1] == 8e6


def fair_shares(capacity, caps):
    level = min(
        max((capacity - sum(sorted(caps)[:k])) / (len(caps) - k) for k in range(len(caps))), max(caps)
    ) if caps else 0  # fmt: skip
    return [min(cap, level) for cap in caps]


@pytest.mark.parametrize("seed", range(5))
def test_a_tree_of_links_agrees_with_exact_fractions(seed):
    rng, each, total = np.random.default_rng(seed), Fraction(6), Fraction(11)
    flows = [(int(rng.integers(3)), *map(int, rng.integers(1, 6, 3))) for _ in range(12)]  # edge, start, cap, seconds
    left, now, expected = {i: Fraction(cap * seconds) for i, (_, _, cap, seconds) in enumerate(flows)}, 0, {}
    while left:
        active = [[i for i in left if flows[i][0] == edge and flows[i][1] <= now] for edge in range(3)]
        caps, rates = [[flows[i][2] for i in own] for own in active], {}
        for own, of_own, share in zip(active, caps, fair_shares(total, [min(each, sum(c)) for c in caps]), strict=True):
            rates |= zip(own, fair_shares(Fraction(share), of_own), strict=True)
        step = min([left[i] / rates[i] for i in rates] + [flows[i][1] - now for i in left if i not in rates])
        now, left = now + step, {i: rest - step * rates.get(i, 0) for i, rest in left.items()}
        expected |= {i: float(now) for i, rest in left.items() if not rest}
        left = {i: rest for i, rest in left.items() if rest}
    tree, ends = LinkTree(3, 6.0, 11.0), {}
    for i, (edge, start, cap, seconds) in enumerate(flows):
        tree.branches[edge].add(i, cap * seconds, seconds * 10**9, start * 10**9, (start + seconds) * 10**9)
    while (time := tree.next_time()) is not None:
        ends |= {flow.owner: time / 1e9 for flow in tree.advance(time)}
    assert ends == pytest.approx(expected, abs=2e-8)


def lively(edges, server=None, **more):
    return run(
        FedBuff(ONE_STEP, 2), edges, LognormalNetwork(4e-4, 4e-4, 0.5, server_in=server, server_out=server),
        problem=fedsim.Quadratic(), clients=9, cohort=4, stop=fedsim.Stop(time_limit=20), availability=Markov(5, 1),
        faults=Faults(0.2, on_offline="pause"), selection=PowerOfChoice(2), **more,
    )  # fmt: skip


def test_a_backhaul_without_limit_and_latency_changes_nothing():
    assert hashes(lively(Edges(3, latency=0))) == hashes(lively(None))


def test_a_flat_run_keeps_the_capacities_and_its_bits_after_a_resume(tmp_path):
    seen, edges = [], Edges(3, bandwidth=3e-4)
    whole = lively(edges, 5e-4, observer=lambda sim: seen.append((sim.now, *sim.bytes_moved())))
    assert all(max(down, up) <= now * 5e-4 * 125_000 for now, down, up in seen)
    assert whole.column("backhaul_bytes").tolist() == whole.column("bytes").tolist()
    assert hashes(interrupted(lambda **more: lively(edges, 5e-4, **more), tmp_path, lambda s: s.now > 9)) == hashes(
        whole
    )


def test_an_edge_reaches_its_own_clients_only():
    def start(self, fed):
        fed.send(-2, 0, x=torch.zeros(5))
        with pytest.raises(ValueError, match="its own clients"):
            fed.send(-2, 1)

    done = run(
        Hooks(start=start, on_message=lambda self, fed, *ends: fed.stop("")),
        Edges(by=[0, 1, 1, 1]),
        stop=fedsim.Stop(time_limit=1),
    )
    assert (done.totals["down_bytes"], done.totals["backhaul_bytes"]) == (20, 0)


def test_an_accepted_update_stores_its_state_and_counts_when_it_is_published():
    class Accepts(FedAvg):
        calls_aggregator = True
        no_noise_reason = "the states are only counted"

        def aggregate(self, fed, replies):
            model, before = super().aggregate(fed, replies), fed.client_states("own")
            fed.accept(replies)
            assert (len(before), len(fed.client_states("own")), fed.version, replies[0].payload) == (0, 4, 0, {})
            return model

    accepts, plain = (
        run(
            kind(fedsim.LocalSGD(keep_model=True), "uniform"), None, problem=fedsim.Quadratic(), privacy=GaussianNoise()
        )
        for kind in (Accepts, FedAvg)
    )
    assert hashes(accepts) == hashes(plain)
    assert accepts.guarantee.epsilon == plain.guarantee.epsilon > 0
    assert "accept" not in fedsim.Federation.__abstractmethods__


def test_a_report_shows_the_backhaul_apart():
    groups = {
        "flat": [run(FedAvg(ONE_STEP), Edges(2), stop=fedsim.Stop(rounds=3))],
        "edges": [run(HierFAVG(ONE_STEP, 3), None, clients=2)],
        "none": [run(FedAvg(ONE_STEP), None)],
    }
    report = fedsim.report.make_report(groups)
    assert report.frame.total_backhaul_bytes.tolist() == pytest.approx([24e6, 4e6, np.nan], nan_ok=True)
    (table,) = (each for each in report.tables if "edge servers" in each.heading)
    assert [row[-1][:3] for row in table.rows][:2] == ["24.", "4.0"]
    assert any("set edges.count" in line for line in report.warnings)


def test_the_expected_duration_of_a_task_has_the_backhaul_in_both_directions():
    strategy = Hooks(
        start=lambda self, fed: self.log.append(fed.expected_seconds(np.array([0]), 1).item()),
        schedule=lambda self, fed: fed.dispatch(fed.idle()),
    )
    network = ConstantNetwork(8, 4, 0.25)
    done = run(strategy, Edges(1, latency=0.5), network, clients=1, stop=fedsim.Stop(updates=1))
    assert strategy.log == [pytest.approx(done.totals["time"])] == [1 + 1 + 2 + 2 * (0.25 + 0.5)]
