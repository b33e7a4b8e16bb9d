"""Schedules in the methods whose clients send mean gradients scale the server's step."""

from __future__ import annotations

import numpy as np
import pytest
from support import Given, interrupted, plain_system

import fedsim
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.afa import AfaCd, AfaCs
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.onebit_adam import OneBitAdam

FACTORS = [0.8**t * min(1, (t + 1) / 3) for t in range(7)]


def rule(steps=2):
    return fedsim.LocalSGD(lr=0.05, steps=steps, schedule=ExponentialDecay(0.8, warmup=3))


def run(strategy, problem=None, seconds=(0.101, 0.053, 0.073), **more):
    system, stop = plain_system(Given(*seconds)), fedsim.Stop(rounds=6)
    return fedsim.simulate(strategy, problem or fedsim.Quadratic(4), system, clients=3, cohort=3, stop=stop, **more)


@pytest.mark.parametrize(("kind", "m"), [(AfaCd, 3), (AfaCd, 2), (AfaCs, 1)])
def test_afa_equals_a_plain_loop_also_after_a_resume(kind, m, tmp_path):
    problem = fedsim.Quadratic(4)
    done = run(kind(rule(), 0.3, buffer_size=m), problem)
    x, latest, arrived = np.zeros(4), np.zeros((3, 4)), []
    starts = [(x, 0)] * 3
    arrivals = sorted((k * seconds, i) for i, seconds in enumerate((101, 53, 73)) for k in range(1, 19))
    for n, (_, i) in enumerate(arrivals[:18]):
        y, t = starts[i]
        first = problem.curvature[i] * (y - problem.centres[i])
        second = problem.curvature[i] * (y - 0.05 * FACTORS[t] * first - problem.centres[i])
        arrived.append((first + second) / 2)
        latest[i] = arrived[-1]
        if len(arrived) % m == 0:
            x = x - 0.3 * FACTORS[n // 3] * np.mean(latest if kind is AfaCs else arrived[-m:], axis=0)
        starts[i] = x, (n + 1) // 3
    np.testing.assert_allclose(done.model["x"].numpy(), x, rtol=1e-9)
    resumed = interrupted(
        lambda **more: run(kind(rule(), 0.3, buffer_size=m), **more), tmp_path / "run", lambda sim: sim.updates == 7
    )
    assert resumed.model["x"].equal(done.model["x"])


def test_afa_with_equally_fast_clients_is_fedavg():
    afa, avg = (run(each, seconds=(1, 1, 1)) for each in (AfaCd(rule(), 0.1), FedAvg(rule(), "uniform")))
    np.testing.assert_allclose(afa.model["x"].numpy(), avg.model["x"].numpy(), rtol=1e-9)


def test_onebit_adam_equals_a_plain_loop_after_a_resume(tmp_path):
    problem = fedsim.Quadratic(4)
    done = interrupted(
        lambda **more: run(OneBitAdam(rule(1)), problem, **more), tmp_path / "run", lambda sim: sim.round == 2
    )
    x, m, v = np.zeros((3, 4))
    for factor in FACTORS[:6]:
        g = np.mean(problem.curvature * (x - problem.centres), axis=0)
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
        x = x - 0.001 * factor * m / (np.sqrt(v) + 1e-3)
    np.testing.assert_allclose(done.model["x"].numpy(), x, rtol=1e-9)


@pytest.mark.parametrize("kind", [AfaCd, OneBitAdam])
def test_without_the_setting_a_schedule_leaves_single_gradients_as_they_are(kind):
    plain = run(kind(fedsim.LocalSGD(lr=0.05, steps=1)))
    np.testing.assert_allclose(run(kind(rule(1), schedule_server_lr=False)).model["x"], plain.model["x"], rtol=1e-9)
