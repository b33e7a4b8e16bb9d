"""The system models against their stated laws: exact where a hand can compute, else within standard errors."""

from __future__ import annotations

import math
import pickle

import numpy as np
import pytest

from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import NS
from fedsim.core.randomness import Randomness
from fedsim.devices import Faults, System, availability, compute, network

MANY = 200_000


def prepared(model, clients=MANY, seed=1):
    model.prepare(clients, Randomness(seed))
    return model


def within(values, mean, deviation, sigmas=5.0):
    """Whether the sample mean lies within ``sigmas`` standard errors of ``mean``."""
    return abs(np.mean(values) - mean) <= sigmas * deviation / math.sqrt(len(values))


# Compute


@pytest.mark.parametrize(
    ("law", "mean", "deviation"),
    [
        (compute.ConstantCompute(mean=0.3), 0.3, 1e-12),
        (compute.UniformCompute(low=0.1, high=0.5), 0.3, 0.4 / math.sqrt(12)),
        (compute.LognormalCompute(mean=0.3, sigma=0.7), 0.3, 0.3 * math.sqrt(math.exp(0.49) - 1)),
        (compute.ExponentialCompute(mean=0.3), 0.3, 0.3),
    ],
    ids=lambda each: type(each).__name__,
)
def test_speeds_follow_their_law(law, mean, deviation):
    speeds = prepared(law).seconds_per_step
    assert speeds.shape == (MANY,)
    assert speeds.dtype == np.float64
    assert within(speeds, mean, deviation)
    assert np.std(speeds) == pytest.approx(deviation, rel=0.05, abs=1e-9)


def test_uniform_and_lognormal_shapes():
    speeds = prepared(compute.UniformCompute(low=0.1, high=0.5)).seconds_per_step
    assert 0.1 < speeds.min() < 0.101
    assert 0.499 < speeds.max() < 0.5
    speeds = prepared(compute.LognormalCompute(mean=0.3, sigma=0.7)).seconds_per_step
    assert np.median(speeds) == pytest.approx(0.3 * math.exp(-0.245), rel=0.01)
    assert np.std(np.log(speeds)) == pytest.approx(0.7, rel=0.01)


@pytest.mark.parametrize(("law", "jitter"), [("lognormal", 0.5), ("exponential", 0.5), ("exponential", 1.0)])
def test_jitter_has_mean_one_and_its_coefficient_of_variation(law, jitter):
    model = prepared(compute.ConstantCompute(mean=1.0, jitter=jitter, jitter_law=law), clients=10)
    clients, nth = np.zeros(MANY, dtype=np.int64), np.arange(MANY)
    factors = model.durations(clients, 1, nth) / NS
    assert within(factors, 1.0, jitter)
    assert np.std(factors) == pytest.approx(jitter, rel=0.03)
    if law == "exponential":
        assert factors.min() >= 1.0 - jitter
        assert np.mean(factors > 1.0) == pytest.approx(math.exp(-1), abs=0.01)
    else:
        assert np.median(factors) == pytest.approx((1 + jitter**2) ** -0.5, rel=0.01)


def test_durations_are_speed_times_steps_in_whole_nanoseconds():
    model = prepared(compute.ConstantCompute(mean=0.1), clients=3)
    spans = model.durations(np.array([2, 0, 1]), np.array([3, 0, 1]), np.zeros(3, dtype=np.int64))
    assert spans.dtype == np.int64
    assert spans.tolist() == [300_000_000, 0, 100_000_000]
    assert model.expected(np.array([2, 0]), 7).tolist() == [700_000_000] * 2


def test_expected_ignores_jitter_and_no_jitter_draws_nothing():
    plain, jittered = (prepared(compute.LognormalCompute(jitter=each), clients=50) for each in (0.0, 0.4))
    clients, nth = np.arange(50), np.full(50, 3)
    assert np.array_equal(plain.expected(clients, 9), jittered.expected(clients, 9))
    assert np.array_equal(plain.durations(clients, 9, nth), plain.expected(clients, 9))
    assert not np.array_equal(jittered.durations(clients, 9, nth), jittered.expected(clients, 9))
    plain._randomness = None  # would raise if anything were drawn
    plain.durations(clients, 9, nth)


def test_nanoseconds_are_rounded_to_the_nearest():
    model = prepared(compute.ConstantCompute(mean=1.6e-9), clients=1)
    assert model.expected(np.zeros(3, dtype=np.int64), np.array([1, 2, 4])).tolist() == [2, 3, 6]


def test_a_tail_beyond_the_clock_is_capped():
    model = prepared(compute.ConstantCompute(mean=1e9), clients=1)
    assert model.expected(np.array([0]), 10).tolist() == [2**60]


# Draws belong to the client


def draws_of(clients, order):
    """Everything the models say about ``order`` in a population of ``clients``, as rows per client."""
    system = System(
        compute.LognormalCompute(jitter=0.5),
        network.LognormalNetwork(),
        availability.Markov(),
        Faults(dropout=0.5, when="any"),
    )
    system.prepare(clients, Randomness(7))
    ids = np.array(order)
    columns = [
        system.compute.durations(ids, 4, ids + 5),
        system.network.up(ids, 1000),
        system.network.down(ids, 1000),
        system.availability.online[ids],
        system.faults.dropouts(ids, ids + 5),
    ]
    return [tuple(column[row].item() for column in columns) for row in range(len(ids))]


def test_draws_depend_on_nobody_else_asked_nor_on_order():
    order = list(range(40))
    rows = draws_of(100, order)
    assert len(set(rows)) == 40
    assert draws_of(100, order[::-1]) == rows[::-1]
    assert draws_of(5000, order[3:30:4]) == rows[3:30:4]
    assert [draws_of(100, [client])[0] for client in order] == rows


def test_tasks_of_one_client_differ():
    model = prepared(compute.ConstantCompute(jitter=0.5), clients=1)
    assert len(np.unique(model.durations(np.zeros(100, dtype=np.int64), 1, np.arange(100)))) == 100


# Network


def test_transfer_times_by_hand():
    net = prepared(network.ConstantNetwork(down=20.0, up=5.0, latency=0.05), clients=4)
    ids = np.array([0, 3])
    assert net.down(ids, 2_500_000).tolist() == [1_050_000_000] * 2  # 2.5 MB = 20 Mbit: a second, and the latency
    assert net.up(ids, 2_500_000).tolist() == [4_050_000_000] * 2
    assert net.up(ids, np.array([0, 1250])).tolist() == [50_000_000, 52_000_000]
    assert net.link(ids, ids[::-1], 2_500_000).tolist() == [4_050_000_000] * 2
    assert net.up_bytes_per_second.tolist() == [625_000.0] * 4
    assert net.down(ids, 8).dtype == np.int64


def test_a_link_runs_at_the_slower_end():
    net = prepared(network.ConstantNetwork(), clients=3)
    net.up_bytes_per_second = np.array([100.0, 1000.0, 1.0])
    net.down_bytes_per_second = np.array([500.0, 1.0, 500.0])
    assert net.link(np.array([0, 1]), np.array([2, 0]), 1000).tolist() == [10_050_000_000, 2_050_000_000]


def test_twice_the_bytes_take_twice_the_time_net_of_latency():
    net = prepared(network.LognormalNetwork(latency=0.2), clients=1000)
    ids = np.arange(1000)
    for travel in (net.down, net.up):
        once, twice = travel(ids, 10**6) - NS // 5, travel(ids, 2 * 10**6) - NS // 5
        assert np.all(once > 0)
        assert np.max(np.abs(twice - 2 * once)) <= 1  # each is rounded to the nanosecond


def test_lognormal_bandwidths_have_their_medians_and_are_drawn_apart():
    net = prepared(network.LognormalNetwork(down=16.0, up=8.0, sigma=0.5))
    down, up = net.down_bytes_per_second, net.up_bytes_per_second
    assert within(np.log(down), math.log(2e6), 0.5)
    assert within(np.log(up), math.log(1e6), 0.5)
    assert np.std(np.log(up)) == pytest.approx(0.5, rel=0.01)
    assert abs(np.corrcoef(np.log(down), np.log(up))[0, 1]) < 5 / math.sqrt(MANY)


def test_bytes_moved_by_a_cut_transfer():
    net = prepared(network.ConstantNetwork(down=20.0, up=5.0, latency=0.05), clients=1)
    elapsed = np.array([0, 49_999_999, 50_000_000, 550_000_000, 1_049_999_999, 1_050_000_000, 9 * NS])
    moved = net.arrived_bytes(2_500_000, elapsed, net.down(np.array([0]), 2_500_000))
    assert moved.dtype == np.int64
    assert moved.tolist() == [0, 0, 0, 1_250_000, 2_499_999, 2_500_000, 2_500_000]
    sizes = np.array([10, 10, 0])
    up = net.arrived_bytes(sizes, np.array([50_008_000, 50_016_000, NS]), net.up(np.zeros(3, dtype=np.int64), sizes))
    assert up.tolist() == [5, 10, 0]


def test_no_network_costs_no_time():
    net = prepared(network.NoNetwork(), clients=2)
    ids = np.arange(2)
    assert net.down(ids, 10**9).tolist() == net.up(ids, 0).tolist() == net.link(ids, ids[::-1], 5).tolist() == [0, 0]
    assert net.arrived_bytes(77, np.zeros(2, dtype=np.int64), net.up(ids, 77)).tolist() == [77, 77]
    assert np.all(np.isinf(net.up_bytes_per_second))


# Availability

MODELS = [
    availability.Bernoulli(p=0.3, slot=60.0),
    availability.Markov(online_time=300.0, offline_time=100.0),
    availability.Markov(online_time=300.0, offline_time=100.0, slot=50.0),
    availability.Cyclic(online_time=30.0, offline_time=10.0),
]
NAMES = ["bernoulli", "markov", "markov-slotted", "cyclic"]


def history(model, until):
    """Every change up to ``until`` ns as (time, came, went)."""
    changes = []
    while model.next_change() <= until:
        now = model.next_change()
        came, went = model.advance(now)
        changes.append((now, came.tolist(), went.tolist()))
    return changes


def test_always():
    model = prepared(availability.Always(), clients=5)
    assert model.next_change() is None
    assert [each.tolist() for each in model.advance(10**15)] == [[], []]
    assert model.online.all()


@pytest.mark.parametrize("model", MODELS, ids=NAMES)
def test_came_and_went_account_for_online(model):
    prepared(model, clients=40)
    last = -1
    for _ in range(300):
        before, now = model.online.copy(), model.next_change()
        assert now > last
        came, went = model.advance(now)
        assert came.dtype == went.dtype == np.int64
        assert np.array_equal(came, np.flatnonzero(~before & model.online))
        assert np.array_equal(went, np.flatnonzero(before & ~model.online))
        last = now


@pytest.mark.parametrize("model", MODELS, ids=NAMES)
def test_one_long_step_is_the_net_of_all_short_ones(model):
    until = 5000 * NS + 123
    prepared(model, clients=30)
    start = model.online.copy()
    changes = history(model, until)
    end, following = model.online.copy(), model.next_change()
    prepared(model, clients=30)
    assert np.array_equal(model.online, start)
    came, went = model.advance(until)
    assert len(changes) > 50
    assert np.array_equal(model.online, end)
    assert model.next_change() == following > until
    assert np.array_equal(came, np.flatnonzero(~start & end))
    assert np.array_equal(went, np.flatnonzero(start & ~end))


@pytest.mark.parametrize("model", MODELS, ids=NAMES)
def test_nothing_changes_before_next_change(model):
    prepared(model, clients=30)
    model.advance(model.next_change())
    before, due = model.online.copy(), model.next_change()
    assert [each.tolist() for each in model.advance(due - 1)] == [[], []]
    assert np.array_equal(model.online, before)
    assert model.next_change() == due


@pytest.mark.parametrize("model", MODELS, ids=NAMES)
def test_a_pickle_in_mid_run_has_the_same_future(model):
    prepared(model, clients=30)
    history(model, 1000 * NS)
    other = pickle.loads(pickle.dumps(model))
    assert history(model, 3000 * NS) == history(other, 3000 * NS)
    assert np.array_equal(model.online, other.online)


@pytest.mark.parametrize("model", MODELS, ids=NAMES)
def test_a_client_lives_the_same_life_in_any_population(model):
    def life(clients):
        prepared(model, clients=clients)
        states = []
        for now in range(0, 3000 * NS, 30 * NS):
            model.advance(now)
            states.append(model.online[:3].tolist())
        return states

    assert life(3) == life(9000)  # 9000 clients are planned in other windows than 3


@pytest.mark.parametrize("model", [MODELS[0], MODELS[2]], ids=["bernoulli", "markov-slotted"])
def test_slotted_states_change_at_slot_boundaries_only(model):
    slot = int(model.slot * NS)
    prepared(model, clients=50)
    assert model.slotted
    assert [model.advance(now)[0].size for now in (0, 1, slot - 1)] == [0, 0, 0]
    assert [now for now, _, _ in history(model, 10 * slot)] == [slot * n for n in range(1, 11)]
    assert not MODELS[1].slotted
    assert not MODELS[3].slotted


def test_bernoulli_share_and_independence():
    model = prepared(availability.Bernoulli(p=0.3, slot=60.0))
    first = model.online.copy()
    assert within(first, 0.3, math.sqrt(0.21))
    model.advance(60 * NS)
    assert within(model.online, 0.3, math.sqrt(0.21))
    assert within(first & model.online, 0.09, math.sqrt(0.09 * 0.91))


@pytest.mark.parametrize("p", [0.0, 1.0])
def test_bernoulli_at_its_ends(p):
    model = prepared(availability.Bernoulli(p=p, slot=1.0), clients=1000)
    assert history(model, 20 * NS) == [(n * NS, [], []) for n in range(1, 21)]
    assert model.online.mean() == p


@pytest.mark.parametrize("slot", [None, 50.0])
def test_markov_share_of_time_and_memory(slot):
    clients, up, down, step, count = 4000, 300.0, 100.0, 50.0, 100
    model = prepared(availability.Markov(up, down, slot), clients=clients)
    states = [model.online.copy()]
    for n in range(1, count):
        model.advance(int(n * step * NS))
        states.append(model.online.copy())
    seen = np.array(states, dtype=np.float64)
    share = up / (up + down)
    # What is left of a state after one step: exponential in time, or one step of the chain.
    memory = math.exp(-step * (1 / up + 1 / down)) if slot is None else 1 - slot / up - slot / down
    variance = share * (1 - share) * (1 + memory) / (1 - memory) / count  # of one client's average over time
    assert within(seen.mean(axis=0), share, math.sqrt(variance))
    assert within(seen[0], share, math.sqrt(share * (1 - share)))  # begun in stationarity
    centred = seen - share
    kept = (centred[1:] * centred[:-1]).mean() / (share * (1 - share))
    assert kept == pytest.approx(memory, abs=0.01)


def test_markov_durations_are_exponential():
    clients, kept, up, down = 200, 20, 300.0, 100.0
    model = prepared(availability.Markov(online_time=up, offline_time=down), clients=clients)
    switched: list[list[int]] = [[] for _ in range(clients)]
    starts_on = model.online.copy()
    for now, came, went in history(model, 30_000 * NS):
        for client in came + went:
            switched[client].append(now)
    for state, mean in ((True, up), (False, down)):
        spans = []
        for client in range(clients):
            # Between switches 0 and 1 the client is in the state that it did not begin in.
            first = 1 if starts_on[client] == state else 0
            times = np.array(switched[client])
            own = np.diff(times)[first::2][:kept]
            assert len(own) == kept  # a fixed number each: long spans are not cut off by the end
            spans.extend(own / NS)
        assert within(spans, mean, mean)
        assert np.std(spans) == pytest.approx(mean, rel=0.1)


def test_markov_slotted_probabilities():
    model = prepared(availability.Markov(online_time=300.0, offline_time=100.0, slot=60.0))
    before = model.online.copy()
    model.advance(60 * NS)
    assert within(~model.online[before], 0.2, 0.4)
    assert within(model.online[~before], 0.6, math.sqrt(0.24))


def test_cyclic_is_exactly_periodic_with_spread_phases():
    model = prepared(availability.Cyclic(online_time=30.0, offline_time=10.0), clients=100)
    start, last, online_for = model.online.copy(), 0, np.zeros(100, dtype=np.int64)
    while (now := model.next_change()) <= 40 * NS:
        online_for += (now - last) * model.online
        model.advance(now)
        last = now
    online_for += (40 * NS - last) * model.online
    assert np.all(online_for == 30 * NS)
    assert np.array_equal(model.online, start)
    assert within(prepared(availability.Cyclic(online_time=30.0, offline_time=10.0)).online, 0.75, math.sqrt(0.1875))


def test_cyclic_to_the_nanosecond():
    model = prepared(availability.Cyclic(online_time=3e-9, offline_time=1e-9), clients=100)
    offline = np.flatnonzero(~model.online)
    assert 0 < len(offline) < 100
    assert model.next_change() == 1
    came, went = model.advance(1)
    assert np.array_equal(came, offline)  # whoever is off is off for this one nanosecond
    assert len(went) > 0


# Faults


def test_no_dropout_draws_nothing():
    assert Faults().dropouts(np.arange(5), np.zeros(5, dtype=np.int64)) == math.inf  # not even prepared


def test_dropout_share_and_fraction():
    faults = prepared(Faults(dropout=0.1), clients=10)
    share = faults.dropouts(np.arange(MANY) % 10, np.arange(MANY) // 10)
    during = share < math.inf
    assert within(during, 0.1, 0.3)
    assert within(share[during], 0.5, 1 / math.sqrt(12))
    assert 0 < share[during].min() < share[during].max() < 1


@pytest.mark.parametrize(
    ("when", "minimum", "maximum"), [("before", 0, 0), ("during", 1e-9, 1 - 1e-9), ("after", 1, 1)]
)
def test_certain_dropout_happens_when_it_should(when, minimum, maximum):
    share = prepared(Faults(dropout=1.0, when=when)).dropouts(np.arange(1000), np.zeros(1000, dtype=np.int64))
    assert share.shape == (1000,)
    assert minimum <= share.min() <= share.max() <= maximum


def test_any_stage_is_uniform_and_loses_the_same_tasks():
    clients, nth = np.arange(MANY), np.zeros(MANY, dtype=np.int64)
    share = prepared(Faults(dropout=0.6, when="any")).dropouts(clients, nth)
    for when in (share == 0, (share > 0) & (share < 1), share == 1):
        assert within(when, 0.2, 0.4)
    assert np.array_equal(share < math.inf, prepared(Faults(dropout=0.6)).dropouts(clients, nth) < math.inf)


# Arguments and configuration


@pytest.mark.parametrize(
    ("make", "key", "value"),
    [
        (compute.ConstantCompute, "mean", 0),
        (compute.UniformCompute, "low", -1),
        (compute.UniformCompute, "high", 0.01),
        (compute.LognormalCompute, "sigma", -0.1),
        (compute.ExponentialCompute, "mean", math.nan),
        (compute.ExponentialCompute, "jitter", -0.5),
        (compute.ConstantCompute, "jitter_law", "gauss"),
        (network.ConstantNetwork, "down", 0.0),
        (network.ConstantNetwork, "up", -5.0),
        (network.LognormalNetwork, "latency", -1),
        (network.LognormalNetwork, "sigma", "wide"),
        (availability.Bernoulli, "p", 1.1),
        (availability.Bernoulli, "slot", 0),
        (availability.Markov, "online_time", 0),
        (availability.Markov, "offline_time", -1),
        (availability.Markov, "slot", 101.0),
        (availability.Cyclic, "online_time", 0.0),
        (availability.Cyclic, "offline_time", math.inf),
        (Faults, "dropout", 1.5),
        (Faults, "when", "later"),
        (Faults, "on_offline", "ignore"),
        (Faults, "detect", -1),
    ],
)
def test_a_bad_argument_is_named(make, key, value):
    with pytest.raises(ConfigError, match=rf"^{key}="):
        make(**{key: value})


def test_exponential_jitter_above_one_is_refused():
    compute.ConstantCompute(jitter=1.5)
    with pytest.raises(ConfigError, match=r"^jitter=1\.5:"):
        compute.ConstantCompute(jitter=1.5, jitter_law="exponential")


# Size


def test_a_million_clients_are_drawn_as_arrays_and_not_again_for_each_change(monkeypatch):
    draws, draw = [], Randomness.__call__
    monkeypatch.setattr(Randomness, "__call__", lambda self, *key: draws.append(key[0]) or draw(self, *key))
    system = System(
        compute.LognormalCompute(jitter=0.1), network.LognormalNetwork(), availability.Markov(), Faults(dropout=0.1)
    )
    system.prepare(1_000_000, Randomness(0))
    assert 0 < len(draws) < 30
    draws.clear()
    for _ in range(1000):
        system.availability.advance(system.availability.next_change())
    assert draws == []


def test_default_system():
    system = System()
    system.prepare(3, Randomness(0))
    ids = np.arange(3)
    assert len(set(system.compute.expected(ids, 2).tolist())) == 3  # log-normal over clients
    assert system.network.up(ids, 100).tolist() == [50_160_000] * 3  # 50 ms, and 100 bytes at 5 Mbit/s
    assert system.availability.online.tolist() == [True] * 3
    assert system.faults.dropouts(ids, ids) == math.inf
