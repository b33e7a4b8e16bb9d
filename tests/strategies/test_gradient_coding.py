"""Gradient coding: M-SGC, SR-SGC and plain GC give exact gradients, whichever workers are late."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim import ConfigError, Stop, System
from fedsim.communication.privacy import GaussianNoise
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import BurstyCompute
from fedsim.devices.network import NoNetwork
from fedsim.problems.convex import LeastSquares, Quadratic
from fedsim.strategies.gradient_coding import GradientCoding, MultiplexedCoding, SelectiveRepeat


def prepared(strategy: GradientCoding, n: int, samples: int = 1) -> GradientCoding:
    strategy.rule.prepare(SimpleNamespace(clients=n, samples=np.full(n, samples)))
    return strategy


def load(strategy: GradientCoding, n: int) -> float:
    """Return the share of all examples that a worker processes in a round in which it repeats nothing."""
    rule = prepared(strategy, n, samples := (strategy.late + 1) * strategy.rule.large + strategy.rule.small).rule
    parts = range(min(rule.results, rule.large + rule.small))
    return sum(end - begin for part in parts for _, _, begin, end in rule.terms(0, part)) / (n * samples)


def test_loads_are_those_of_the_paper() -> None:
    assert load(MultiplexedCoding(window=2, burst=1, late=27), 256) == pytest.approx(0.007543, abs=5e-7)
    assert load(repeat := SelectiveRepeat(window=3, burst=2, late=23), 256) == 13 / 256
    assert repeat.rule.late == 12
    assert load(GradientCoding(late=15), 256) == 1 / 16
    assert load(GradientCoding(late=0), 256) == 1 / 256
    for n, window, burst in [(4, 3, 2), (7, 4, 1), (5, 2, 1)]:
        lower_bound = (window - 1 + burst) / (n * (window - 1) + burst)
        assert load(MultiplexedCoding(window=window, burst=burst, late=n - 1), n) == pytest.approx(lower_bound)


def conforms(late: np.ndarray, window: int, burst: int, most: int) -> bool:
    """Return whether ``late [rounds, n]`` is a (B, W, lambda)-bursty pattern."""
    for first in range(max(len(late) - window, 0) + 1):
        rounds = [np.flatnonzero(each) for each in late[first : first + window].T if each.any()]
        if len(rounds) > most or any(each[-1] - each[0] >= burst for each in rounds):
            return False
    return True


def bursts(rng: np.random.Generator, n: int, window: int, burst: int, most: int) -> np.ndarray:
    """Return a random pattern in which no more workers could be late."""
    late = np.zeros((2 * window + 4, n), dtype=np.bool_)
    for place in rng.permutation(late.size):
        late.flat[place] = True
        late.flat[place] = conforms(late, window, burst, most)
    return late


@pytest.mark.parametrize("method", [MultiplexedCoding, SelectiveRepeat, GradientCoding])
def test_all_conforming_patterns_can_be_decoded(method: type[GradientCoding]) -> None:
    """The gradient of each part is a unit vector here, so their sum consists of ones."""
    rng = np.random.default_rng(0)
    for _ in range(8):
        n, burst = int(rng.integers(3, 9)), int(rng.integers(1, 4))
        window = burst * int(rng.integers(1, 3)) + 1
        most = int(rng.integers(0, n + 1))
        if method is GradientCoding:
            window, burst, most = 1, 1, min(most, n - 1)
            strategy = GradientCoding(late=most)
        else:
            strategy = method(window=window, burst=burst, late=most)
        rule = prepared(strategy, n).rule
        parts = rule.large + rule.small
        late = bursts(rng, n, window, burst, most)
        for r, row in enumerate(late):
            assert strategy.tolerates([np.flatnonzero(each).tolist() for each in late[: r + 1][-window:]])
            strategy.job = r
            strategy.results[r] = [{} for _ in range(parts)]
            plan = strategy.plan_round(n)
            for worker in np.flatnonzero(~row).tolist():
                for job, part in plan[worker]:
                    result = torch.zeros(n, parts, dtype=torch.float64)
                    for owner, factor, _, _ in rule.terms(worker, part):
                        result[owner, part] = factor
                    if part >= 0:
                        strategy.results[job][part][worker] = result
            if r >= strategy.delay:
                total = strategy.decode(strategy.results.pop(r - strategy.delay))
                used = rule.large if most == n and rule.large else parts  # with lambda = n there are no small parts
                np.testing.assert_allclose(total[:, :used], 1.0, rtol=0, atol=1e-11)


CODES = {
    "gc": lambda lr: GradientCoding(lr, late=3),
    "gc, repetition": lambda lr: GradientCoding(lr, late=2),
    "sr_sgc": lambda lr: SelectiveRepeat(window=3, burst=2, late=4, lr=lr),
    "m_sgc": lambda lr: MultiplexedCoding(window=3, burst=2, late=4, lr=lr),
    "m_sgc, all late": lambda lr: MultiplexedCoding(window=3, burst=1, late=6, lr=lr),
}


@pytest.mark.parametrize("name", CODES)
def test_models_are_those_of_gradient_descent(name: str) -> None:
    """Also with workers that are slow for several rounds, go offline and drop out."""
    problem, rates = LeastSquares(samples_low=30, samples_high=60), [0.1, 0.03, 0.01, 0.2]
    strategy = CODES[name](rates)
    compute = BurstyCompute(slow_share=0.25, burst=2.0, jitter=0.1)
    system = System(compute, NoNetwork(), Markov(online_time=400, offline_time=10), Faults(dropout=0.05))
    done = fedsim.simulate(strategy, problem, system, stop=Stop(rounds=14), clients=6, eval_every=0)
    a, b = problem.features.numpy(), problem.targets.numpy()
    for m, lr in enumerate(rates):
        x = np.zeros(20)
        for _ in range(len(range(m, 14, 4))):
            x -= lr * a.T @ (a @ x - b) / len(b)
        np.testing.assert_allclose(strategy.models[m].numpy(), x, rtol=0, atol=1e-12)
    assert done.summary["round"] == 14
    assert (done.events.outcome == "cancelled").any()
    assert torch.equal(done.model["x"], strategy.models[0])


def test_workers_with_the_same_examples_have_the_same_noise_and_rounds_have_different_noise() -> None:
    problem, models = Quadratic(4, noise=1.0, spread=0.0), []
    for slow_share, rounds in ((0.4, 1), (0.0, 1), (0.0, 2)):
        system = System(BurstyCompute(slow_share=slow_share), NoNetwork())
        strategy, stop = GradientCoding(0.1, late=3), Stop(rounds=rounds)
        models.append(fedsim.simulate(strategy, problem, system, stop=stop, clients=6, eval_every=0).model["x"].numpy())
    same, first, second = models
    np.testing.assert_allclose(same, first, rtol=0, atol=1e-12)  # other workers were late
    noise = (first - second) / 0.1 - problem.curvature.mean(axis=0) * first
    assert np.abs(noise - first / -0.1).min() > 0.01


def test_a_round_ends_when_the_late_workers_fit_the_code() -> None:
    """One step takes 0.1 s. Two workers may be late, and a third is awaited."""

    class Slow(BurstyCompute):
        def is_slow(self, clients: np.ndarray, nth: np.ndarray) -> np.ndarray:
            return clients < 2 + nth % 2

    times = []
    problem = LeastSquares(samples_low=10, samples_high=10)
    fedsim.simulate(
        GradientCoding(late=2), problem, System(Slow(), NoNetwork()), stop=Stop(rounds=4), clients=9, eval_every=0,
        observer=lambda sim: times.append((sim.round, sim.now)),
    )  # fmt: skip
    ends = [min(now for round, now in times if round == each) for each in range(1, 5)]
    assert ends == pytest.approx(np.cumsum([0.6, 3.0, 0.6, 3.0]))  # a task has 3 steps; slow ones take 3 s


def with_norm() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.LazyBatchNorm1d(), nn.LazyLinear(10))


def test_settings_that_do_not_fit_are_named() -> None:
    for make, line in (
        (lambda: MultiplexedCoding(window=3, burst=2, lr=[0.1]), r"^strategy.lr=\[0.1\]: must have at least 4 numbers"),
        (
            lambda: fedsim.simulate(GradientCoding(), Quadratic(), privacy=GaussianNoise(noise_by="client")),
            "^privacy: must be none with GradientCoding",
        ),
        (lambda: MultiplexedCoding(window=2, burst=2), r"^burst=2: must be"),
        (lambda: MultiplexedCoding(window=501), r"^window=501: must be a whole number from 2 to 500$"),
        (lambda: SelectiveRepeat(window=4, burst=2), "^strategy.window=4: must be a multiple of burst=2, plus 1$"),
        (
            lambda: fedsim.simulate(GradientCoding(late=4), clients=4),
            "^strategy.late=4: must be at most 3",
        ),
        (
            lambda: fedsim.simulate(GradientCoding(), fedsim.Classification(model=with_norm)),
            "^problem: CodedGradients computes gradients over .*; use .* a model without running statistics$",
        ),
    ):
        with pytest.raises(ConfigError, match=line):
            make()
    assert math.isclose(MultiplexedCoding(window=3, burst=1, lr=0.4).lr[2], 0.1)
