"""Tasks are planned and clients picked in fast ways that give the same results as the plain ones."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support import plain_system

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.devices import Faults, System, availability, compute, network
from fedsim.pool import InlinePool
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state.live_tasks import DispatchArguments, LiveTask, Plans
from fedsim.simulation.tasks.starting import plan_times
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

CLIENTS = 40
NETWORKS = [
    network.NoNetwork,
    network.ConstantNetwork,
    network.LognormalNetwork,
    network.MobileNetwork,
    lambda: network.ConstantNetwork(1e-9, 1e-20),
]
JITTERS = {"lognormal": 100.0, "exponential": 1.0, "normal": 0.3}
sizes = st.integers(0, 10**15)


@given(
    net=st.sampled_from(NETWORKS),
    law=st.sampled_from(sorted(JITTERS)),
    share=st.just(0.0) | st.floats(0, 1),
    fate=st.tuples(st.sampled_from([0.0, 0.4, 1.0]), st.sampled_from(["before", "during", "after", "any"])),
    seed=st.integers(0, 2**40),
    tasks=st.lists(
        st.tuples(st.integers(0, CLIENTS - 1), st.integers(0, 10**6), st.integers(0, 10**9), sizes, sizes), min_size=1
    ),
)
@settings(max_examples=200, deadline=None)
def test_a_task_alone_takes_what_it_takes_among_others(
    net: Any, law: str, share: float, fate: tuple[float, str], seed: int, tasks: list[tuple[int, int, int, int, int]]
) -> None:
    speeds = compute.LognormalCompute(jitter=share * JITTERS[law], jitter_law=law)
    system = System(speeds, net(), faults=Faults(*fate))
    system.prepare(CLIENTS, Randomness(seed))
    assert list(system.durations_of_many(tasks)) == [system.durations(*task) for task in tasks]


def test_bandwidths_of_another_dtype_keep_their_rounding_for_a_task_alone() -> None:
    class Coarse(network.LognormalNetwork):
        def bandwidths(self, clients: int, randomness: Randomness) -> Any:
            return [each.astype(np.float32) for each in super().bandwidths(clients, randomness)]

    system = System(network=Coarse())
    system.prepare(CLIENTS, Randomness(0))
    for client in range(CLIENTS):
        down, _, up, _ = system.durations(client, 0, 5, 10**6, 10**6)
        assert (down, up) == (system.network.down(client, 10**6), system.network.up(client, 10**6))


class Doubled(network.ConstantNetwork):
    """A user's network."""

    def down(self, clients: Any, nbytes: Any) -> Any:
        return 2 * super().down(clients, nbytes) * np.ones(len(clients), dtype=np.int64)


class Halved(compute.ConstantCompute):
    """A user's speeds."""

    def durations(self, clients: Any, steps: Any, nth: Any) -> Any:
        return super().durations(clients, steps, nth) // (1 + len(clients) // len(clients))


class Certain(Faults):
    """A user's faults."""

    def dropouts(self, clients: Any, nth: Any) -> Any:
        return np.ones(len(clients))


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        (plain_system(network=Doubled(20.0, 5.0, 0.05)), (900_000_000, 500_000_000, 1_650_000_000, math.inf)),
        (plain_system(Halved(0.1), network.ConstantNetwork()), (450_000_000, 250_000_000, 1_650_000_000, math.inf)),
        (plain_system(None, network.ConstantNetwork(), faults=Certain()), (450_000_000, None, 1_650_000_000, 1.0)),
    ],
)
def test_methods_of_users_get_arrays_for_a_single_task_too(own: System, expected: tuple[Any, ...]) -> None:
    own.prepare(CLIENTS, Randomness(0))
    assert own.maximum_one_by_one == 0
    (found,) = own.durations_of_many([(3, 0, 5, 10**6, 10**6)])
    assert [each for each, wanted in zip(found, expected, strict=True) if wanted is not None] == [
        each for each in expected if each is not None
    ]


def expected_pick(sim: Simulation, pick: int, k: int) -> list[int] | None:
    """By definition: the first ``k`` different idle clients of the 4 k + 8 that a pick tries, ascending."""
    tried = sim.randomness("pick by trial", pick).integers(sim.clients, 4 * k + 8)
    idle = [each for each in dict.fromkeys(tried.tolist()) if not sim.busy[each] and sim.online[each]]
    return sorted(idle[:k]) if len(idle) >= k else None


def test_a_pick_takes_the_first_idle_clients_it_tries() -> None:
    seen = {"by trial": 0, "from all idle": 0}

    class Picky(FedAvg):
        def schedule(self, fed: Any) -> None:
            if not fed.in_flight:
                for number in range(300):
                    k = (1, 1, 9, 1, 3, 16)[number % 6]  # candidates for picks of several sizes are drawn ahead
                    k = min(k, fed.clients // 4)
                    wanted = expected_pick(fed, number + 1, k)
                    chosen = fed.pick(k)
                    if wanted is not None:
                        assert chosen.tolist() == wanted
                        seen["by trial"] += 1
                    else:
                        assert len(set(chosen.tolist())) == min(k, len(fed.idle()))
                        seen["from all idle"] += 1
                    if number % 10 == 0 and len(fed.idle()):
                        fed.dispatch(fed.idle()[: -(-len(fed.idle()) // 4)])
            fed.stop("seen")

    presence = availability.Bernoulli(p=0.8, slot=1.0)
    system = plain_system(availability=presence)
    fedsim.simulate(
        Picky(), fedsim.ScheduleOnly(), system, stop=fedsim.Stop(rounds=1), clients=80, cohort=5, eval_every=0
    )
    assert min(seen.values()) > 50


@pytest.mark.parametrize("k", [1, 7, 300, 2500])
def test_picks_of_any_size_follow_the_definition(k: int) -> None:
    class Picky(FedAvg):
        def schedule(self, fed: Any) -> None:
            for number in range(1, 4):
                assert fed.pick(k).tolist() == expected_pick(fed, number, k)
            fed.stop("seen")

    stop = fedsim.Stop(rounds=1)
    fedsim.simulate(Picky(), fedsim.ScheduleOnly(), plain_system(), stop=stop, clients=10_000, cohort=5, eval_every=0)


@given(st.integers(0, 2**32), st.sampled_from(NETWORKS[:4]))
@settings(max_examples=60, deadline=None)
def test_bytes_moved_are_those_of_each_phase(seed: int, net: Any) -> None:
    system, chance = plain_system(network=net()), np.random.default_rng(seed)
    system.prepare(CLIENTS, Randomness(seed))
    tasks, expected = [], []
    now = int(chance.integers(10**9, 10**12))
    for number in range(12):
        task = LiveTask(number, number, DispatchArguments("train", None, 0, True, True, None), 1)
        task.down_bytes, task.up_bytes = (int(each) for each in chance.integers(0, 10**6, 2))
        plan_times([task], system, now - int(chance.integers(0, 10**9)))
        last = now
        if chance.random() < 0.3:
            task.stops_at = last = int(chance.integers(0, now))
        tasks.append(task)
        if last >= task.arrives_at:
            expected.append([task.down_bytes, task.up_bytes])
        elif last < task.trains_at:
            elapsed = task.down_duration - (task.trains_at - last)
            expected.append([int(system.network.arrived_bytes(task.down_bytes, elapsed, task.down_duration)), 0])
        else:
            elapsed = last - task.uploads_at
            up = int(system.network.arrived_bytes(task.up_bytes, elapsed, task.up_duration)) if elapsed > 0 else 0
            expected.append([task.down_bytes, up])
    assert Plans(tasks).transferred(now, system.network).tolist() == expected
    assert [list(task.transferred(now, system.network)) for task in tasks] == expected


class Listening(FedBuff):
    """Writes to what it gets, as a strategy may."""

    def on_reply(self, fed: Any, reply: Any) -> None:
        assert list(reply.payload) == ["delta"]
        reply.payload["note"] = torch.ones(3)
        super().on_reply(fed, reply)


@pytest.mark.parametrize("strategy", [lambda: Listening(), lambda: FedAvg(round=fedsim.Round(over_selection=1.5))])
def test_nothing_is_handed_to_the_pool_where_there_is_nothing_to_train(strategy: Any) -> None:
    class Refusing(InlinePool):
        def submit(self, tasks: Any) -> None:
            raise AssertionError(tasks)

    run = fedsim.simulate(strategy(), fedsim.ScheduleOnly(), pool=Refusing(), stop=fedsim.Stop(rounds=5))
    assert run.summary["outcomes"]["applied"] >= 40
    assert (run.events.group == 0).all()


def test_a_rule_of_ones_own_runs_where_there_is_nothing_to_train() -> None:
    class Saying(fedsim.LocalSGD):
        def finish(self, ctx: Any, x: Any) -> Any:
            said.extend(ctx.clients.tolist())
            return super().finish(ctx, x)

    said: list[int] = []
    run = fedsim.simulate(FedAvg(Saying()), fedsim.ScheduleOnly(), stop=fedsim.Stop(rounds=2), clients=30)
    assert sorted(said) == sorted(run.events.client[run.events.outcome == "applied"])
