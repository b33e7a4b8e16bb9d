"""Gaussian processes: prediction of numbers by a sum of kernels, whose weights are learnt."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client.context import ConvexBound
from fedsim.core.checks import check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Partition
from fedsim.problems.labelled import LabelledProblem

MAXIMUM_VALUES = 2**27
"""Maximum number of float64 values in all kernel matrices; they take 1 GB."""


class GaussianProcess(LabelledProblem):
    """Client ``i`` has ``f_i(w) = (y_i^T C_i^-1 y_i + log det C_i) / n_i`` with ``C_i = sum_a w_a K_a + noise I``.

    This is the negative log-likelihood of the client's targets ``y_i`` under a Gaussian process, up to constants. The
    parameters are the weights ``w_a >= 0`` of fixed kernels, and negative ones count as 0. Kernel ``a`` is the product
    of ``exp(-2 pi^2 width^2 t^2) cos(2 pi q_a t)`` over all features, where ``t`` is the difference of two examples in
    the feature. The frequencies ``q_a`` are a uniform grid from 0 to ``highest_frequency``. Targets are standardised.

    Source: the grid spectral mixture product kernel of SLIM-KL (arXiv 2309.08201), whose published code has
    ``frequencies=500`` for one feature, and 100 per feature for several.

    Attributes:
        targets: the standardised targets of all training examples, ``[n]``.
        kernels: the matrices ``K_a`` of all training examples, ``[frequencies, n, n]``.

    Args:
        data: a source, a :class:`~fedsim.data.dataset.Dataset`, or anything that
            :func:`~fedsim.data.loading.as_source` takes, with numbers as targets.
        partition: how to distribute the training examples. Default: :class:`~fedsim.data.partitions.Iid`.
        frequencies: number of kernels, and of parameters.
        highest_frequency: largest frequency, in periods per unit of a feature.
        width: standard deviation of each kernel's frequencies.
        noise: variance of the measurement errors, as a share of the variance of the targets.

    Raises:
        ConfigError: from the constructor for wrong arguments; from :meth:`prepare` if the kernel matrices are too
            large, or an example has several targets.
    """

    target_metric = ("mse", "below")

    def __init__(
        self,
        data: Any = None,
        partition: Partition | None = None,
        frequencies: int = 100,
        highest_frequency: float = 0.5,
        width: float = 0.001,
        noise: float = 0.05,
    ) -> None:
        super().__init__(data, partition, "numbers")
        self.frequencies = check_int("frequencies", frequencies, minimum=1, maximum=4096)
        self.highest_frequency = check_number("highest_frequency", highest_frequency, minimum=0)
        self.width = check_number("width", width, minimum=0)
        self.noise = check_number("noise", noise, minimum=1e-6)
        self.layout = Layout(("weights",), ((self.frequencies,),), torch.float64)

    @override
    def prepare_data(self, data: Dataset, randomness: Randomness) -> None:
        train, test = (each.flatten(1) for each in data.as_floats(torch.float64))
        n = len(train)
        if self.frequencies * n * (n + len(test)) > MAXIMUM_VALUES:
            raise ConfigError(
                f"problem.frequencies={self.frequencies}: the kernel matrices of the {n} examples of {data.name} take "
                f"{8 * self.frequencies * n * (n + len(test)) / 2**30:.1f} GB; at most 1 GB can be held"
            )
        if self.labels.ndim > 1:
            raise ConfigError(f"problem: {data.name} has {self.outputs} targets for each example, must be 1")
        self.spread = self.distribute(data, np.arange(n), randomness)
        self.samples = self.spread.sizes
        deviation, mean = torch.std_mean(data.train_y, correction=0)
        self._scale = deviation.clamp_min(torch.finfo(torch.float64).tiny)
        self.targets, self.test_targets = ((y - mean) / self._scale for y in (data.train_y, data.test_y))
        self.pooled_statistics += ("scaling",)
        self.kernels, self.test_kernels = (self._kernels(x, train) for x in (train, test))

    def _kernels(self, x: Tensor, other: Tensor) -> Tensor:
        """The kernels of examples ``x [m, features]`` and ``other [n, features]``, ``[frequencies, m, n]``."""
        q = torch.linspace(0, self.highest_frequency, self.frequencies, dtype=torch.float64)[:, None, None]
        kernels = torch.ones((len(q), len(x), len(other)), dtype=torch.float64)
        for difference in (x[:, None] - other).unbind(2):
            kernels *= torch.cos(2 * math.pi * q * difference)
            kernels *= torch.exp(-2 * (math.pi * self.width * difference) ** 2)
        return kernels

    @override
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        return torch.from_numpy(np.concatenate(self.spread.each(clients)))

    def _factor(self, w: Tensor, kernels: Tensor) -> Tensor:
        """The Cholesky factor of ``sum_a w_a K_a + noise I``."""
        covariance = (w @ kernels.flatten(1)).view(kernels.shape[1:])
        covariance.diagonal().add_(self.noise)
        factor: Tensor = torch.linalg.cholesky(covariance)
        return factor

    def _bound(self, x: Tensor, rows: Tensor) -> ConvexBound:
        """The :meth:`convex_bound` of the loss over the examples ``rows``, of which there is at least one."""
        y, kernels = self.targets[rows], self.kernels[:, rows[:, None], rows]
        factor = self._factor(x, kernels)
        # The log-determinant is concave, so its tangent at x is above it. The other term is convex.
        slope = (kernels * torch.cholesky_inverse(factor)).sum(dim=(1, 2))
        offset = 2 * factor.diagonal().log().sum() - slope @ x

        def bound(w: Tensor) -> tuple[Tensor, Tensor, Tensor]:
            factor = self._factor(w, kernels)
            products = kernels @ torch.cholesky_solve(y[:, None], factor)[:, 0]  # K_a C^-1 y, [frequencies, n]
            whitened = torch.linalg.solve_triangular(factor, torch.column_stack([y, products.T]), upper=False)
            first, others = whitened[:, 0], whitened[:, 1:]
            value = first @ first + offset + slope @ w
            return value / len(y), (slope - first @ others) / len(y), 2 * others.T @ others / len(y)

        return bound

    @override
    def convex_bound(self, x: Tensor, client: int) -> ConvexBound:
        return self._bound(x, self.training_rows(np.array([client])))

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        """The gradient at ``max(w, 0)`` of the negative log-likelihood of the batch, divided by its size."""
        rows = self.training_rows(np.array([client]))
        rows = rows if batch is None else rows[batch]
        w = x.clamp_min(0.0)
        return self._bound(w, rows)(w)[1] if len(rows) else self.layout.zeros()

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``loss`` and ``mse``.

        ``loss`` is the value of the objective ``sum_i n_i / n f_i``. ``mse`` is the mean squared error on the test set,
        in the unit of the data. The predictions use the examples of all clients.
        """
        w = x.clamp_min(0.0)
        losses = [self.convex_bound(w, client)(w)[0] * count for client, count in enumerate(self.samples) if count]
        rows = torch.from_numpy(np.unique(self.training_rows(np.arange(self.clients))))
        factor = self._factor(w, self.kernels[:, rows[:, None], rows])
        solution = torch.cholesky_solve(self.targets[rows, None], factor)[:, 0]
        errors = torch.tensordot(w, self.test_kernels[:, :, rows], 1) @ solution - self.test_targets
        return {
            "loss": float(sum(losses)) / int(self.samples.sum()),
            "mse": float((errors * self._scale).square().mean()),
        }
