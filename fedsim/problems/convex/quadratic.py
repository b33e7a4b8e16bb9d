"""A quadratic bowl for each client."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.hashing import content_sha256
from fedsim.problems.base import Problem


class Quadratic(Problem):
    """Client ``i`` has ``f_i(x) = 1/2 sum_j a_ij (x_j - b_ij)^2``; the objective is the uniform mean of all ``f_i``.

    ``a_ij ~ U(low, high)`` and ``b_ij ~ spread N(0, 1)`` are drawn separately for each client, and do not depend on the
    number of clients. Every client has one example, so mini-batches have no effect.

    Attributes:
        curvature: ``a``, ``[clients, dimension]``.
        centres: ``b``, ``[clients, dimension]``; the minimum of ``f_i`` is ``b_i``.

    Args:
        dimension: number of parameters.
        low: smallest curvature ``a_ij``.
        high: largest curvature ``a_ij``.
        spread: standard deviation of the clients' minima ``b_ij``.
        noise: standard deviation of the normal noise on every item of a gradient; 0 gives exact gradients.

    Raises:
        ConfigError: for arguments out of range.
    """

    target_metric = ("distance", "below")

    def __init__(
        self, dimension: int = 10, low: float = 0.2, high: float = 2.0, spread: float = 3.0, noise: float = 0.0
    ) -> None:
        self.dimension = check_int("dimension", dimension, minimum=1, maximum=10**7)
        self.low = check_number("low", low, above=0)
        self.high = check_number("high", high, above=0)
        if self.high < self.low:
            raise ConfigError(f"high={high}: must be at least low={low}")
        self.spread = check_number("spread", spread, minimum=0)
        self.noise = check_number("noise", noise, minimum=0)
        self.layout = Layout.flat(self.dimension)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        ids = np.arange(clients)
        self.clients = clients
        self.samples = np.ones(clients, dtype=np.int64)
        uniform = randomness("curvature", ids).uniform(self.dimension)
        self.curvature: NDArray[np.float64] = self.low + (self.high - self.low) * uniform
        self.centres: NDArray[np.float64] = self.spread * randomness("centre", ids).normal(self.dimension)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {"local.batch_size": "because this problem has no mini-batches"}

    @property
    def optimum(self) -> NDArray[np.float64]:
        """The minimum ``[dimension]`` of the objective, ``sum_i a_ij b_ij / sum_i a_ij`` for parameter ``j``."""
        optimum: NDArray[np.float64] = (self.curvature * self.centres).sum(axis=0) / self.curvature.sum(axis=0)
        return optimum

    @override
    def data_sha256(self) -> str:
        return content_sha256(self.curvature, self.centres)

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        """``a_i (x - b_i)``, plus normal noise if ``noise`` is set."""
        gradient = self.curvature[client] * (x.numpy() - self.centres[client])
        if self.noise:
            gradient = gradient + self.noise * Randomness(seed)("gradient noise").normal(self.dimension)
        return torch.from_numpy(gradient)

    @override
    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        """``f_i(x)``, one number, because a client counts as one example."""
        return torch.from_numpy(0.5 * self.curvature[[client]] * (x.numpy() - self.centres[client]) ** 2).sum(1)

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``loss``, the value of the objective, and ``distance``, the squared distance to the optimum."""
        point = x.numpy()
        loss = 0.5 * (self.curvature * (point - self.centres) ** 2).sum(axis=1).mean()
        return {"loss": float(loss), "distance": float(((point - self.optimum) ** 2).sum())}
