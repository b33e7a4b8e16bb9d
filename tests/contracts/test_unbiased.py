"""Servers that never wait, and whose mean weights are those of the objective all the same (arXiv 2206.10189)."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support import Given, plain_system
from support.unbiased import SAMPLES, SECONDS, SHARES, OneHot, Untrained, mean_weights, run

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedfix import FedFix


@pytest.mark.parametrize("weighting", ["samples", "uniform"])
def test_the_mean_weight_of_a_client_is_its_share_in_the_objective(weighting: str) -> None:
    rule = OneHot(steps=1)
    share = SHARES[weighting]
    for period in (0.2, 0.5, 0.8):
        # A step at which nobody has come is a step all the same; the one at 120 s is made.
        weights = mean_weights(FedFix(rule, period, weighting), steps=120.0 // period)
        np.testing.assert_allclose(weights, share, rtol=0.01)
    np.testing.assert_allclose(mean_weights(AsyncFedAvg(rule, weighting)), share, rtol=0.01)
    for size in (2, 5):
        buffered = FedBuff(rule, size, weighting, staleness="constant", unbiased=True)
        np.testing.assert_allclose(mean_weights(buffered), share, rtol=0.01)


def test_clients_without_examples_are_not_asked_and_take_nothing_from_the_others() -> None:
    class Empty(Untrained):
        def prepare(self, clients: int, randomness: Randomness) -> None:
            super().prepare(clients, randomness)
            self.samples = SAMPLES * (np.arange(6) != 1)  # the fastest one

    def weights(strategy: fedsim.Strategy) -> NDArray[np.float64]:
        system = plain_system(Given(*SECONDS))
        stop = fedsim.Stop(time_limit=120.0)
        done = fedsim.simulate(strategy, Empty(6), system, stop=stop, clients=6, cohort=3, eval_every=0)
        assert 1 not in set(done.events.client)
        return done.model["x"].numpy() / done.summary["version"]

    rule, share = OneHot(steps=1), SAMPLES * (np.arange(6) != 1) / 90
    for weighting, wanted in (("samples", share), ("uniform", (share > 0) / 5)):
        np.testing.assert_allclose(weights(FedFix(rule, 0.5, weighting)), wanted, rtol=0.01)
        np.testing.assert_allclose(weights(AsyncFedAvg(rule, weighting)), wanted, rtol=0.01)
        np.testing.assert_allclose(
            weights(FedBuff(rule, 2, weighting, staleness="constant", unbiased=True)), wanted, rtol=0.01
        )


@pytest.mark.parametrize("method", [AsyncFedAvg, FedFix])
def test_the_servers_rate_scales_every_step(method: Any) -> None:
    whole, half = (run(method(OneHot(steps=1), server_lr=rate), time_limit=9.0) for rate in (1.0, 0.5))
    np.testing.assert_allclose(half.model["x"], whole.model["x"] / 2, rtol=1e-12)
    assert whole.model["x"].min() > 0
