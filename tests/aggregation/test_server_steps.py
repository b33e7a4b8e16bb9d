"""Server optimizers against a second computation written here, and the methods they become."""

from __future__ import annotations

import itertools
import math

import numpy as np
import pytest
from support import hashes, interrupted, plain_system

import fedsim
from fedsim.devices.compute import ConstantCompute
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedexp import FedExP
from fedsim.strategies.fedhyper import FedHyper, HyperRate
from fedsim.strategies.fednova import FedNova

LOCAL = fedsim.LocalSGD(lr=0.1, steps=3)
ROUNDS = 12


def run(strategy, **more):
    stop = fedsim.Stop(rounds=more.pop("rounds", ROUNDS))
    return fedsim.simulate(strategy, fedsim.Quadratic(4), stop=stop, clients=6, cohort=6, **more)


def trajectory(strategy, rounds=ROUNDS):
    """The model after each round, from the start."""
    models = []

    def look(sim):
        if not models or sim.version >= len(models):
            models.append(sim.model.numpy())

    run(strategy, observer=look, rounds=rounds)
    return np.array(models)


def mean_delta(x):
    """What six clients of the bowl send on average, in closed form: three steps of gradient descent contract."""
    problem = fedsim.Quadratic(4)
    problem.prepare(6, fedsim.core.randomness.Randomness(0))
    a, b = problem.curvature, problem.centres
    return (((1 - 0.1 * a) ** 3 - 1) * (x - b)).mean(axis=0)


def expected(step):
    """Models by a rule ``step(delta, memory) -> move`` in plain numpy."""
    x, memory, models = np.zeros(4), {}, [np.zeros(4)]
    for number in range(ROUNDS):
        x = x + step(number, mean_delta(x), memory)
        models.append(x)
    return np.array(models)


def momentum(number, delta, memory):
    # The sum that the recursion unrolls to.
    memory.setdefault("all", []).append(delta)
    return 0.7 * sum(0.8 ** (number - i) * each for i, each in enumerate(memory["all"]))


def adaptive(kind):
    def step(number, delta, memory):
        deltas = memory.setdefault("all", [])
        deltas.append(delta)
        squares = [each**2 for each in deltas]
        beta1 = 0.0 if kind == "adagrad" else 0.6
        first = sum((1 - beta1) * beta1 ** (number - i) * each for i, each in enumerate(deltas))
        if kind == "adagrad":
            second = 0.05**2 + sum(squares)
        elif kind == "adam":
            second = 0.9 ** (number + 1) * 0.05**2 + sum(0.1 * 0.9 ** (number - i) * s for i, s in enumerate(squares))
        else:
            second = memory.get("v", np.full(4, 0.05**2))
            # Yogi, item by item: towards the new square by a tenth of it, whichever side it lies on.
            second = np.array(
                [
                    v + 0.1 * s if v < s else v - 0.1 * s if v > s else v
                    for v, s in zip(second, squares[-1], strict=True)
                ]
            )
            memory["v"] = second
        return 0.3 * first / (np.sqrt(second) + 0.05)

    return step


CASES = {
    "fedavgm": (lambda: FedAvg(LOCAL, server_lr=0.7, server=fedsim.Momentum(0.8)), momentum),
    "fedadam": (lambda: FedAvg(LOCAL, server=fedsim.Adam(0.3, beta1=0.6, beta2=0.9, tau=0.05)), adaptive("adam")),
    "fedyogi": (lambda: FedAvg(LOCAL, server=fedsim.Yogi(0.3, beta1=0.6, beta2=0.9, tau=0.05)), adaptive("yogi")),
    "fedadagrad": (lambda: FedAvg(LOCAL, server=fedsim.Adagrad(0.3, beta1=0.0, tau=0.05)), adaptive("adagrad")),
}


@pytest.mark.parametrize("name", CASES)
def test_equals_a_second_computation(name):
    make, rule = CASES[name]
    found, wanted = trajectory(make()), expected(rule)
    assert len(found) == ROUNDS + 1
    np.testing.assert_allclose(found, wanted, rtol=1e-12, atol=1e-12)
    assert np.abs(np.diff(wanted, axis=0)).min() > 1e-6  # something moved in every item and round


def test_without_momentum_fedavgm_is_fedavg_to_the_bit():
    assert hashes(run(FedAvg(LOCAL, server=fedsim.Momentum(0.0)))) == hashes(run(FedAvg(LOCAL)))
    assert hashes(run(FedAvg(LOCAL, server=fedsim.Momentum(0.5)))) != hashes(run(FedAvg(LOCAL)))


def test_with_a_large_tau_adagrad_is_fedavg():
    # tau swallows the second moment, so the move is server_lr / (2 tau) Delta.
    slow = trajectory(FedAvg(LOCAL, server=fedsim.Adagrad(2e6, beta1=0.0, tau=1e6)))
    np.testing.assert_allclose(slow, trajectory(FedAvg(LOCAL)), rtol=1e-9, atol=1e-9)


def test_fedprox_contracts_to_the_start():
    # One client's steps from x: x_{k+1} - x = (1 - eta (a + mu)) (x_k - x) - eta a (x - b).
    problem = fedsim.Quadratic(4)
    problem.prepare(6, fedsim.core.randomness.Randomness(0))
    a, b = problem.curvature, problem.centres
    x = np.zeros(4)
    for _ in range(5):
        moved = np.zeros_like(a)
        for _ in range(3):
            moved = (1 - 0.1 * (a + 0.5)) * moved - 0.1 * a * (x - b)
        x = x + moved.mean(axis=0)
    np.testing.assert_allclose(trajectory(FedAvg(LOCAL.replace(prox=0.5)), rounds=5)[-1], x, rtol=1e-12)


def test_partial_work_is_used():
    whole = fedsim.LocalSGD(lr=0.1, steps=8)
    tasks = run(FedAvg(whole, round=fedsim.Round(partial_work=0.5)), rounds=400, eval_every=0).events
    applied = tasks[tasks.outcome == "applied"]
    assert len(applied) == 2400
    counts = np.bincount(applied.steps, minlength=9)
    assert counts[0] == 0
    # Half of them run U{1..8} steps, so 1/16 each of 1 to 7, and 9/16 all eight; within 5 standard deviations.
    share = np.array([1 / 16] * 7 + [9 / 16])
    assert (np.abs(counts[1:] - 2400 * share) <= 5 * np.sqrt(2400 * share * (1 - share))).all()
    assert set(run(FedAvg(whole, round=fedsim.Round(partial_work=0.0))).events.steps) == {8}


RESUMED = {name: make for name, (make, _) in CASES.items()} | {
    "fedhyper": lambda: FedHyper(fedsim.SAM(lr=0.1, steps=3), 3, 10, 10)
}


@pytest.mark.parametrize("name", RESUMED)
def test_resumes_with_its_memory(name, tmp_path):
    make = RESUMED[name]
    resumed = interrupted(lambda **more: run(make(), **more), tmp_path, lambda sim: sim.version == 5)
    assert hashes(resumed) == hashes(run(make()))


def test_stragglers_are_drawn_anew_after_a_round_without_a_result() -> None:
    """All run a random part of ten steps of a second, and the round closes after 3.5: many come to nothing."""
    strategy = FedAvg(fedsim.LocalSGD(lr=0.1, steps=10), round=fedsim.Round(deadline=3.5, partial_work=1.0))
    system, stop = plain_system(ConstantCompute(mean=1.0)), fedsim.Stop(rounds=20)
    run = fedsim.simulate(strategy, fedsim.Quadratic(3), system, stop=stop, clients=2, cohort=2)
    assert run.summary["round"] == 20
    steps = run.events.groupby("dispatched").steps.apply(tuple)
    assert len(set(steps)) > len(steps) / 4
    assert (steps.map(min) > 3).any()  # such a round came to nothing


# ---- rates that adapt, and updates divided by their steps -----------------------------------------------

STEPS = [3, 1, 6, 2, 5, 4]


def fedhyper(bounds, spread, first=(0.9, 0.1)):
    """The three parts of FedHyper for bowls of this size, item by item as in the paper."""

    def clip(rate, start, bound):
        return min(max(rate, start / bound), start * bound)

    x, last, (alpha, beta), models = np.zeros(4), np.zeros(4), first, [np.zeros(4)]
    a, b = bowls(spread)
    for _ in range(ROUNDS):
        ends = []
        for client, steps in enumerate(STEPS):
            y, rate, before = x, beta, None
            for _ in range(steps):
                slope = a[client] * (y - b[client])
                if before is not None:
                    rate = clip(rate + slope @ before + slope @ -last / steps, first[1], bounds[2])
                y, before = y - rate * slope, slope
            ends.append(y - x)
        delta = np.mean(ends, axis=0)
        alpha = clip(alpha + delta @ last, first[0], bounds[0])
        beta = clip(beta + delta @ last, first[1], bounds[1])
        x, last = x + alpha * delta, delta
        models.append(x)
    return np.array(models), alpha, beta


def bowls(spread):
    problem = fedsim.Quadratic(4, spread=spread)
    problem.prepare(6, fedsim.core.randomness.Randomness(0))
    return problem.curvature, problem.centres


def watched(strategy, spread):
    """The model after each round, from the start, and the metrics."""
    models = []

    def look(sim):
        if sim.version >= len(models):
            models.append(sim.model.numpy())

    problem, stop = fedsim.Quadratic(4, spread=spread), fedsim.Stop(rounds=ROUNDS)
    done = fedsim.simulate(strategy, problem, stop=stop, clients=6, cohort=6, observer=look)
    return np.array(models), done.metrics


# Three parts together whose rates stay within their limits, or do not; and CL alone.
@pytest.mark.parametrize(("bounds", "spread"), [((1.5, 10, 10), 0.3), ((1.5, 10, 10), 6.0), ((1, 1, 10), 6.0)])
def test_fedhyper_changes_its_rates_as_its_paper_says(bounds, spread):
    local = fedsim.LocalSGD(lr=0.1, steps=STEPS)
    found, metrics = watched(FedHyper(local, *bounds, server_lr=0.9), spread)
    wanted, alpha, beta = fedhyper(bounds, spread)
    np.testing.assert_allclose(found, wanted, rtol=1e-12, atol=1e-12)
    for name, rate, bound in (("server_rate", alpha, bounds[0]), ("local_rate", beta, bounds[1])):
        assert (name in metrics) == (bound > 1)
        if bound > 1:
            assert metrics[name].iloc[-1] == pytest.approx(rate, rel=1e-12)
            assert (metrics[f"{name}_clipped"].iloc[-1] > 0) == (spread == 6)


def test_rates_stay_finite_if_updates_overflow():
    rate = HyperRate(0.5, 10)
    assert [rate.follow(each) for each in (math.inf, math.nan, -math.inf)] == [5, 0.05, 0.05]


def test_fedhyper_with_constant_rates_is_fedavg_to_the_bit():
    fedavg = hashes(run(FedAvg(LOCAL, server_lr=0.7)))
    assert hashes(run(FedHyper(LOCAL, 1, 1, 1, server_lr=0.7))) == fedavg
    assert hashes(run(FedHyper(LOCAL, 1.01, 1, 1, server_lr=0.7))) != fedavg


def coefficients(steps, lr, momentum, prox):
    """By how much each of a task's gradients moves x: the steps' rule, with unit vectors as gradients."""
    moved, velocity = np.zeros(steps), np.zeros(steps)
    for gradient in np.eye(steps):
        velocity = momentum * velocity + gradient - prox * lr * moved
        moved = moved + velocity
    return moved


@pytest.mark.parametrize(("momentum", "prox"), [(0.0, 0.0), (0.6, 0.0), (0.0, 2.0), (0.6, 9.0)])
def test_fednova_divides_updates_by_the_weights_of_their_gradients(momentum, prox):
    local = fedsim.LocalSGD(lr=0.1, steps=STEPS, momentum=momentum, prox=prox)
    found, _ = watched(FedNova(local, server_lr=0.7), 3.0)
    a, b = bowls(3.0)
    x, tau = np.zeros(4), np.array([np.abs(coefficients(each, 0.1, momentum, prox)).sum() for each in STEPS])
    for model in found:
        np.testing.assert_allclose(model, x, rtol=1e-12, atol=1e-12)
        moved = np.zeros((6, 4))
        for client, steps in enumerate(STEPS):
            velocity = 0.0
            for _ in range(steps):
                velocity = momentum * velocity + a[client] * (x + moved[client] - b[client]) + prox * moved[client]
                moved[client] -= 0.1 * velocity
        x = x + 0.7 * tau.mean() * (moved / tau[:, None]).mean(axis=0)


def test_fednova_has_no_bias_towards_clients_that_make_more_steps():
    """Its fixed point nears the optimum with the rate; FedAvg's does not."""
    a, b = bowls(3.0)
    optimum, steps = (a * b).sum(axis=0) / a.sum(axis=0), np.array(STEPS)[:, None]

    def fixed(lr, divisor):
        pull = (1 - (1 - lr * a) ** steps) / divisor
        return (pull * b).sum(axis=0) / pull.sum(axis=0)

    done = run(FedNova(fedsim.LocalSGD(lr=0.1, steps=STEPS)), rounds=100, eval_every=0)
    np.testing.assert_allclose(done.model["x"], fixed(0.1, steps), rtol=0, atol=1e-10)
    assert np.abs(fixed(1e-6, steps) - optimum).max() < 1e-4
    assert np.abs(fixed(1e-6, 1) - optimum).max() > 0.1


def test_fednova_with_equal_steps_is_fedavg():
    found, _ = watched(FedNova(LOCAL), 3.0)
    np.testing.assert_allclose(found, watched(FedAvg(LOCAL), 3.0)[0], rtol=1e-12)


def test_fedexp_takes_longer_steps_if_updates_differ():
    found, metrics = watched(FedExP(LOCAL, epsilon=0.01), 3.0)
    (a, b), rates = bowls(3.0), [1.0]
    for x, following in itertools.pairwise(found):  # each from the model before it, because long steps amplify rounding
        deltas = ((1 - 0.1 * a) ** 3 - 1) * (x - b)
        rates.append(max(1, (deltas**2).sum() / 12 / ((deltas.mean(axis=0) ** 2).sum() + 0.01)))
        np.testing.assert_allclose(following, x + rates[-1] * deltas.mean(axis=0), rtol=1e-12, atol=1e-12)
    assert max(rates) > 2
    np.testing.assert_allclose(metrics.server_rate, rates, rtol=1e-12)
    average, optimum = (found + np.array([found[0], *found[:-1]])) / 2, (a * b).sum(axis=0) / a.sum(axis=0)
    np.testing.assert_allclose(metrics.average_distance, ((average - optimum) ** 2).sum(axis=1), rtol=1e-10)


class Same(fedsim.LocalSGD):
    """All clients send the same update."""

    def finish(self, ctx, x):
        return {"delta": ctx.change(ctx.start + 1)}


def test_fedexp_with_equal_updates_is_fedavg_to_the_bit():
    assert hashes(run(FedExP(Same(steps=1)))) == hashes(run(FedAvg(Same(steps=1))))
