"""A bilinear saddle point."""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_int, check_number
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.hashing import content_sha256
from fedsim.problems.base import Problem


class Bilinear(Problem):
    """A saddle-point problem: ``min_x max_y f(x, y)``, with ``f`` the uniform mean of the clients' functions.

    Client ``i`` has ``f_i(x, y) = x^T A_i y + mu / 2 (||x||^2 - ||y||^2) + b_i^T x - c_i^T y``. The entries of ``A_i``
    are normal with the standard deviation ``1 / sqrt(dimension)``, and the entries of ``b_i`` and ``c_i`` are standard
    normal, drawn separately for each client. The parameters are ``z = (x, y)``. :meth:`gradient` returns the operator
    ``F_i(z) = (grad_x f_i, -grad_y f_i)``, so that a step along ``-F_i`` descends in ``x`` and ascends in ``y``. At the
    saddle point, the mean of all ``F_i`` is 0.

    Args:
        dimension: number of parameters in ``x``, and the same number in ``y``.
        mu: strength of the quadratic terms. With 0, plain steps along ``F`` lead away from the saddle point.
    """

    target_metric = ("distance", "below")

    def __init__(self, dimension: int = 20, mu: float = 0.2) -> None:
        self.dimension = check_int("dimension", dimension, minimum=1, maximum=10_000)
        self.mu = check_number("mu", mu, minimum=0)
        self.layout = Layout(("x", "y"), ((self.dimension,), (self.dimension,)), torch.float64)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        ids, n = np.arange(clients), self.dimension
        self.clients, self.samples = clients, np.ones(clients, dtype=np.int64)
        coupling = randomness("coupling", ids).normal((n, n)) / math.sqrt(n)
        diagonal = self.mu * np.eye(n)
        self.matrices = np.array([np.block([[diagonal, a], [-a.T, diagonal]]) for a in coupling])
        """``[clients, 2 dimension, 2 dimension]``, so that ``F_i(z) = matrices_i z + offsets_i``."""
        self.offsets: NDArray[np.float64] = randomness("offsets", ids).normal(2 * n)
        self.saddle_point = np.linalg.solve(self.matrices.mean(axis=0), -self.offsets.mean(axis=0))

    @override
    def unused_settings(self) -> dict[str, str]:
        return {"local.batch_size": "because this problem has no mini-batches"}

    @override
    def data_sha256(self) -> str:
        return content_sha256(self.matrices, self.offsets)

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        return torch.from_numpy(self.matrices[client] @ x.numpy() + self.offsets[client])

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``residual``, the norm of the mean ``F``, and ``distance``, the squared distance to the saddle point."""
        residual = self.matrices.mean(axis=0) @ x.numpy() + self.offsets.mean(axis=0)
        distance = ((x.numpy() - self.saddle_point) ** 2).sum()
        return {"residual": float(np.linalg.norm(residual)), "distance": float(distance)}
