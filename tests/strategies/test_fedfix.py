"""FedFix: its steps by hand, and its limits FedAvg and asynchronous FedAvg."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support import Given, Scripted, plain_system
from support.unbiased import SAMPLES, SECONDS, OneHot, Uneven, Untrained, run

import fedsim
from fedsim.core.event_queue import whole_periods
from fedsim.core.randomness import Randomness
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedfix import FedFix


@pytest.mark.parametrize("weighting", ["samples", "uniform"])
@pytest.mark.parametrize("period", [1.0, 1.7])
def test_fedfix_whose_step_is_at_least_the_slowest_time_is_fedavg_to_the_bit(weighting: str, period: float) -> None:
    rule = fedsim.LocalSGD(lr=0.1, steps=1, momentum=0.5)
    fixed = run(FedFix(rule, period, weighting), time_limit=20 * period)
    problem, system = Uneven(6), plain_system(Given(*SECONDS))
    stop = fedsim.Stop(rounds=20)
    plain = fedsim.simulate(FedAvg(rule, weighting), problem, system, stop=stop, clients=6, cohort=6)
    assert fixed.summary["version"] == plain.summary["version"] == 20
    assert torch.equal(fixed.model["x"], plain.model["x"])


def test_fedfix_with_tiny_steps_is_asynchronous_fedavg() -> None:
    """Times that are whole numbers of steps: nobody waits, and d_i / (sum_j 1 / tau_j Dt) is the other's weight."""
    rule = fedsim.LocalSGD(lr=0.02, steps=1)
    pace = (1 / np.array(SECONDS)).sum()
    fixed = run(FedFix(rule, 0.01, server_lr=0.01 * pace), time_limit=30.0)
    free = run(AsyncFedAvg(rule), time_limit=30.0)
    assert fixed.summary["updates"] == free.summary["updates"]
    np.testing.assert_allclose(fixed.model["x"], free.model["x"], rtol=1e-9)


def test_a_step_at_which_nobody_waits_costs_nothing() -> None:
    """A million steps of the server, of which those count at which somebody has come."""
    rule = fedsim.LocalSGD(lr=0.02, steps=1)
    pace = (1 / np.array(SECONDS)).sum()
    fixed = run(FedFix(rule, 1e-5, server_lr=1e-5 * pace), time_limit=10.0)
    free = run(AsyncFedAvg(rule), time_limit=10.0)
    np.testing.assert_allclose(fixed.model["x"], free.model["x"], rtol=1e-9)


def test_the_default_period_leaves_out_who_has_no_data() -> None:
    class Two(Untrained):
        def prepare(self, clients: int, randomness: Randomness) -> None:
            super().prepare(clients, randomness)
            self.samples = np.array([0, 30, 20])  # the slowest has nothing

    strategy = FedFix(OneHot(steps=1))
    run(strategy, clients=3, time_limit=1.0, problem=Two)
    assert strategy.Dt == 0.25


def test_fedfix_steps_at_whole_periods_and_who_has_come_restarts_there() -> None:
    result = run(FedFix(OneHot(steps=1), 0.5), clients=3, time_limit=2.6)
    events = result.events
    begun = {client: events[events.client == client].dispatched.tolist() for client in range(3)}
    # 1.0 s: there at every second step, and at that very moment; 0.2 s waits for 0.5; 0.5 s never waits.
    assert begun == {0: [0.0, 1.0, 2.0], 1: [0.0, 0.5, 1.0, 1.5, 2.0, 2.5], 2: [0.0, 0.5, 1.0, 1.5, 2.0, 2.5]}
    share = SAMPLES[:3] / 65
    np.testing.assert_allclose(result.model["x"], [2 * 2 * share[0], 5 * share[1], 5 * share[2]], rtol=1e-12)
    assert result.summary["version"] == 5
    applied = events[events.outcome == "applied"]
    assert applied.groupby("client").staleness.apply(list).to_dict() == {0: [1, 1], 1: [0] * 5, 2: [0] * 5}


def test_periods_are_counted_in_whole_nanoseconds() -> None:
    assert 2.1 / 0.3 > 7
    assert whole_periods(np.array([2.1, 2.1 + 1e-9, 0.3, 1e-9]), 0.3).tolist() == [7, 8, 1, 1]
    strategy = FedFix(OneHot(steps=7), 0.3)  # seven steps of 0.3 s
    fedsim.simulate(
        strategy,
        Uneven(1),
        plain_system(Given(0.3)),
        stop=fedsim.Stop(time_limit=5),
        clients=1,
        cohort=1,
        eval_every=0,
    )
    assert strategy.w == [7.0]


def test_fedfix_without_a_period_steps_at_half_the_slowest_time() -> None:
    strategy = FedFix(OneHot(steps=1))
    run(strategy, time_limit=1.0)
    assert strategy.Dt == 0.5


def test_who_comes_online_between_two_steps_begins_at_the_next() -> None:
    presence = Scripted((0.7, 1, True), absent=(1,))
    events = run(FedFix(OneHot(steps=1), 0.5), clients=2, time_limit=1.6, availability=presence).events
    assert events[events.client == 1].dispatched.tolist() == [1.0, 1.5]
