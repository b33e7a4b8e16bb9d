"""Renyi accounting against numerical integration, and against the exact epsilon of Gaussian noise."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy.integrate import quad
from scipy.optimize import brentq
from scipy.stats import norm

from fedsim.communication.privacy import epsilon
from fedsim.communication.renyi import ORDERS, SMALLEST_INTEGRATED_NOISE, divergences


@pytest.mark.parametrize(("q", "z"), [(0.1, 0.5), (0.01, 4.0), (0.9, 1.0), (0.001, 0.3)])
@pytest.mark.parametrize("order", [1.05, 1.5, 2.0, 3.7])
def test_divergences_are_those_of_the_two_densities(q: float, z: float, order: float) -> None:
    def integrand(x: float) -> float:
        without, shifted = (math.exp(-((x - mean) ** 2) / (2 * z * z)) for mean in (0, 1))
        return without * (1 - q + q * shifted / without) ** order / (z * math.sqrt(2 * math.pi))

    moment = quad(integrand, -10 * z, order + 10 * z, points=[0, order], epsabs=0, epsrel=1e-13)[0]
    (found,) = divergences(q, z)[np.isclose(ORDERS, order)]
    assert found == pytest.approx(math.log(moment) / (order - 1), rel=1e-6)


@pytest.mark.parametrize("z", [0.1, 0.5, 1.0, 5.0, 300.0])
def test_epsilon_is_a_little_above_the_exact_one(z: float) -> None:
    def excess(eps: float) -> float:  # Balle and Wang 2018, for four releases
        mu = 2 / z
        return norm.cdf(mu / 2 - eps / mu) - math.exp(eps + norm.logcdf(-mu / 2 - eps / mu)) - 1e-5

    exact = brentq(excess, 0, 1000)
    assert exact <= epsilon(4, z, 1e-5) <= 1.16 * exact


def test_the_bound_for_little_noise_continues_the_integral() -> None:
    integrated, bounded = (epsilon(10, SMALLEST_INTEGRATED_NOISE * each, 1e-5, 0.1) for each in (1, 1 - 1e-9))
    assert integrated <= bounded <= 1.01 * integrated
    assert epsilon(1, 1e-200, 1e-5, 0.1) == math.inf
    assert epsilon(1, 1e200, 1e-5, 0.1) < 0.001
