"""Renyi divergences of Gaussian noise on a sum over randomly drawn clients (Mironov et al. 2019, arXiv 1908.10530).

With the sampling rate ``q`` and the noise multiplier ``z``, the divergence of the order ``a`` is::

    1 / (a - 1) * log E (1 - q + q exp((2 x - 1) / (2 z^2)))^a,    x normal with mean 0 and standard deviation z

Without sampling this is ``a / (2 z^2)``. The divergences of several releases add up.
"""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]

ORDERS: Floats = np.concatenate(
    [np.arange(101, 110) / 100, np.arange(11, 110) / 10, np.arange(11, 257), np.rint(256 * 1.25 ** np.arange(1, 14))]
)
"""Orders of the Renyi divergences that are computed. Each order leads to a valid epsilon; the smallest one is used.
Large epsilons need orders near 1, and small ones large orders."""

SMALLEST_INTEGRATED_NOISE = 0.02
"""Below this noise multiplier the integral would need very many points, and an upper bound is almost as tight."""


@lru_cache(maxsize=64)
def divergences(sampling_rate: float, noise_multiplier: float) -> Floats:
    """Return the divergence of one release for each order in ``ORDERS``."""
    q, z = sampling_rate, noise_multiplier
    without_sampling = ORDERS / (2 * z * z)
    if q == 1:
        return without_sampling
    if z < SMALLEST_INTEGRATED_NOISE:  # the power is convex, so its expectation is at most 1 - q + q E exp(...)^a
        return np.logaddexp(math.log1p(-q), math.log(q) + (ORDERS - 1) * without_sampling) / (ORDERS - 1)
    moments = [_log_sum(q, z, int(a)) if a.is_integer() else _log_integral(q, z, a) for a in ORDERS.tolist()]
    return np.maximum(moments, 0) / (ORDERS - 1)


@lru_cache(maxsize=2**16)
def divergence(q: float, z: float, a: float) -> float:
    """Return the entry of :func:`divergences` for the order ``a``, without computing the others."""
    if q == 1 or z < SMALLEST_INTEGRATED_NOISE:
        return float(divergences(q, z)[np.searchsorted(ORDERS, a)])
    return max(_log_sum(q, z, int(a)) if a.is_integer() else _log_integral(q, z, a), 0) / (a - 1)


def _log_sum(q: float, z: float, a: int) -> float:
    """Return the log of the expectation for a whole order, by the binomial theorem."""
    k = np.arange(a + 1)
    log_factorials = np.log(np.maximum(k, 1)).cumsum()
    log_binomials = log_factorials[-1] - log_factorials - log_factorials[::-1]
    return _log_sum_exp(log_binomials + (a - k) * math.log1p(-q) + k * math.log(q) + (k * k - k) / (2 * z * z))


def _log_integral(q: float, z: float, a: float) -> float:
    """Return the log of the expectation for any order, by the trapezoidal rule in ``t = x / z``."""
    # The integrand has its mass between t = 0 and t = a / z. It is analytic within the distance pi z of the real axis,
    # so the relative error is about exp(-2 pi^2 z / step), less than that of rounding.
    step = min(z, 1.0) / 2
    t = np.arange(-12, a / z + 12, step)
    log_ratios = np.logaddexp(math.log1p(-q), math.log(q) + t / z - 1 / (2 * z * z))
    return _log_sum_exp(a * log_ratios - t * t / 2) + math.log(step / math.sqrt(2 * math.pi))


def _log_sum_exp(logs: Floats) -> float:
    largest = logs.max()  # subtracted so that exp() does not overflow
    return float(largest + math.log(np.exp(logs - largest).sum()))
