"""Asynchronous FedAvg counts the time of transfers; ``test_unbiased`` has its mean weights."""

from __future__ import annotations

import numpy as np
from support.unbiased import SECONDS, SHARES, OneHot, mean_weights, run

from fedsim.devices.network import ConstantNetwork
from fedsim.strategies.async_fedavg import AsyncFedAvg


def test_link_time_counts_as_time_of_the_client() -> None:
    # 48 bytes at 4.8 kB/s down and half of that up: 10 + 20 ms, and a second's latency each way.
    network = ConstantNetwork(down=0.0384, up=0.0192, latency=1.0)
    weights = mean_weights(AsyncFedAvg(OneHot(steps=1)), network=network, time_limit=500.0)
    np.testing.assert_allclose(weights, SHARES["samples"], rtol=0.01)
    unaware = 1 / (np.array(SECONDS) + 2.03)  # what the clients' paces really are
    np.testing.assert_allclose(weights_with(network), SHARES["samples"] / unaware * unaware.sum(), rtol=1e-9)


def weights_with(network: ConstantNetwork) -> list[float]:
    strategy = AsyncFedAvg(OneHot(steps=1))
    run(strategy, network=network, time_limit=0.1)
    return strategy.w
