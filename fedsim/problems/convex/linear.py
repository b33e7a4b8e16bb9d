"""Least squares and logistic regression."""

from __future__ import annotations

import math
from abc import abstractmethod
from math import prod
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional
from typing_extensions import override

from fedsim.core.checks import check_choice, check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.dataset import Dataset
from fedsim.data.hashing import content_sha256
from fedsim.data.partitions import Partition
from fedsim.problems.base import WEIGHTINGS, Problem, objective_weights
from fedsim.problems.labelled import LabelledProblem
from fedsim.problems.manual_layers.chains import Chain, ChainLayer

MAXIMUM_VALUES = 2**29
"""Maximum number of float64 values in the features of all examples; they take 4 GB."""


class LinearProblem(Problem):
    """Base of problems with one linear output: ``f_i(x) = mean_j loss(h_j^T x, y_j) + l2/2 ||x||^2``.

    Attributes:
        features: the features ``h_j`` of all training examples, ``[n, d]``.
        targets: the targets ``y_j`` of all training examples, ``[n]``.
        weights: the weights ``p_i`` of the objective ``sum_i p_i f_i``, ``[clients]``; their sum is 1.
        optimum: the minimum of the objective, ``[d]``.
    """

    target_metric = ("distance", "below")
    loss: ClassVar[str]
    """``squared`` or ``binary``, as in :class:`~fedsim.problems.manual_layers.chains.Chain`."""
    l2: float
    features: Tensor
    targets: Tensor
    weights: NDArray[np.float64]
    optimum: Tensor

    @abstractmethod
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        """The rows ``[examples]`` of ``features`` on which ``clients [k]`` train, in the order of ``clients``."""

    def examples(self, client: int) -> tuple[Tensor, Tensor]:
        """The features ``[n_i, d]`` and targets ``[n_i]`` of client ``i``."""
        rows = self.training_rows(np.array([client]))
        return self.features.index_select(0, rows), self.targets.index_select(0, rows)

    @override
    def chain(self) -> Chain | None:
        if self.redefines(LinearProblem, "gradient", "descend", "examples"):
            return None
        layer = ChainLayer(self.features.shape[1], 1, weight_start=0, bias_start=None)
        return Chain((layer,), self.loss, self.features, self.targets, self.training_rows, self.l2)

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        """The gradient ``[d]`` of loss and penalty over a client's batch; zero for a client without examples."""
        h, y = self.examples(client)
        if batch is not None:
            h, y = h.index_select(0, batch), y.index_select(0, batch)
        if not len(y):
            return self.layout.zeros()
        output = h @ x if self.loss == "squared" else torch.sigmoid(h @ x)
        return h.T @ (output - y) / len(y) + self.l2 * x

    @override
    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        h, y = self.examples(client)
        if batch is not None:
            h, y = h.index_select(0, batch), y.index_select(0, batch)
        losses = 0.5 * (h @ x - y) ** 2 if self.loss == "squared" else functional.softplus(h @ x) - y * (h @ x)
        return losses + 0.5 * self.l2 * (x @ x)


MAXIMUM_SCALE = 1e6
"""Maximum of the settings that scale features, measurements and errors, so that products do not overflow."""


class LeastSquares(LinearProblem):
    """Client ``i`` has ``f_i(x) = 1/(2 n_i) ||y_i - H_i x||^2 + l2/2 ||x||^2``; the objective is ``sum_i p_i f_i``.

    Client ``i`` measures ``y_i = H_i x_i + noise N(0, I)``, where ``x_i = x_0 + spread N(0, I)`` and
    ``x_0 ~ N(0, I)`` is the same for all clients. The number of examples ``n_i`` is uniform on
    ``samples_low .. samples_high``. The items of ``H_i [n_i, dimension]`` are normal with mean ``mu_i ~ U(-shift,
    shift)`` and variance ``s_i ~ U(variance_low, variance_high)``. All numbers are drawn separately for each client,
    and do not depend on the number of clients. By default, the examples of a single client are too few to determine
    ``x_i``. The examples of all clients must determine the optimum.

    Source: the data of RERCE-Fed (arXiv:2409.13451) in its published code, where ``dimension=128``, ``samples_low=51``
    and ``samples_high=90``. The defaults have the same ratio at a sixth of the size. With them, SGD on batches of 10
    examples is stable up to a learning rate of 0.1, and with 128 parameters up to 0.01.

    Attributes:
        starts: ``[clients + 1]``; the examples of client ``i`` are the rows ``starts[i]:starts[i + 1]`` of
            ``features``.
        hessian: the Hessian of the objective, ``[dimension, dimension]``.

    Args:
        dimension: number of parameters.
        samples_low: smallest number of examples of a client.
        samples_high: largest number of examples of a client.
        shift: largest mean of a client's features, up to 1e6.
        variance_low: smallest variance of a client's features, up to 1e6.
        variance_high: largest variance of a client's features, up to 1e6.
        noise: standard deviation of the measurement errors, up to 1e6.
        spread: standard deviation of the clients' ``x_i`` around ``x_0``, up to 1e6; with 0 all ``x_i`` are equal.
        l2: factor of the penalty ``1/2 ||x||^2``.
        weighting: ``samples`` for ``p_i = n_i / n``, ``uniform`` for ``p_i = 1 / clients``.

    Raises:
        ConfigError: for arguments out of range; from :meth:`prepare` if the examples do not fit into memory, are too
            few to determine the optimum, or have an optimum too far away for float64.
    """

    loss = "squared"

    def __init__(
        self,
        dimension: int = 20,
        samples_low: int = 8,
        samples_high: int = 14,
        shift: float = 0.5,
        variance_low: float = 0.5,
        variance_high: float = 1.5,
        noise: float = 0.01,
        spread: float = 0.0,
        l2: float = 0.0,
        weighting: str = "samples",
    ) -> None:
        self.dimension = check_int("dimension", dimension, minimum=1, maximum=4096)
        self.samples_low = check_int("samples_low", samples_low, minimum=1, maximum=10**6)
        self.samples_high = check_int("samples_high", samples_high, minimum=self.samples_low, maximum=10**6)
        self.shift = check_number("shift", shift, minimum=0, maximum=MAXIMUM_SCALE)
        self.variance_low = check_number("variance_low", variance_low, above=0, maximum=MAXIMUM_SCALE)
        self.variance_high = check_number(
            "variance_high", variance_high, minimum=self.variance_low, maximum=MAXIMUM_SCALE
        )
        self.noise = check_number("noise", noise, minimum=0, maximum=MAXIMUM_SCALE)
        self.spread = check_number("spread", spread, minimum=0, maximum=MAXIMUM_SCALE)
        self.l2 = check_number("l2", l2, minimum=0, maximum=1e9)
        self.weighting = check_choice("weighting", weighting, WEIGHTINGS)
        self.layout = Layout.flat(self.dimension)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        ids = np.arange(clients)
        extra = randomness("sample count", ids).integers(self.samples_high - self.samples_low + 1)
        self.clients, self.samples = clients, self.samples_low + extra
        self.starts = np.concatenate([[0], np.cumsum(self.samples)])
        n = int(self.starts[-1])
        if n * self.dimension > MAXIMUM_VALUES:
            raise ConfigError(
                f"problem.dimension={self.dimension}: clients={clients} hold {n} examples, "
                f"{8 * n * self.dimension / 2**30:.0f} GB; at most 4 GB can be held"
            )
        truth = randomness("truth").normal(self.dimension)
        means = self.shift * (2 * randomness("feature mean", ids).uniform() - 1)
        uniform = randomness("feature variance", ids).uniform()
        deviations = np.sqrt(self.variance_low + (self.variance_high - self.variance_low) * uniform)
        features, targets = np.empty((n, self.dimension)), np.empty(n)
        for client, count in enumerate(self.samples.tolist()):
            rows = slice(self.starts[client], self.starts[client + 1])
            normal = randomness("features", client).normal((count, self.dimension))
            features[rows] = means[client] + deviations[client] * normal
            client_truth = truth + self.spread * randomness("client truth", client).normal(self.dimension)
            error = self.noise * randomness("measurement error", client).normal(count)
            targets[rows] = (features[rows] * client_truth).sum(axis=1) + error
        self.features, self.targets = torch.from_numpy(features), torch.from_numpy(targets)
        self.weights = objective_weights(self.samples, self.weighting)
        self._solve()

    def _solve(self) -> None:
        """Compute the Hessian, the optimum and the minimum of the objective."""
        example_weights = torch.from_numpy(np.repeat(self.weights / self.samples, self.samples))
        penalty = self.l2 * torch.eye(self.dimension, dtype=torch.float64)
        self.hessian = (self.features * example_weights[:, None]).T @ self.features + penalty
        eigenvalues = torch.linalg.eigvalsh(self.hessian)  # ascending
        if eigenvalues[0] <= 1e-12 * eigenvalues[-1]:
            raise ConfigError(
                f"problem.dimension={self.dimension}: the {len(self.targets)} examples of clients={self.clients} do "
                f"not determine the optimum; it needs {self.dimension} different examples, or l2 > 0"
            )
        # One step of Newton's method leads to the optimum. Two more steps remove rounding errors.
        self.optimum = self.layout.zeros()
        for _ in range(3):
            error = self.features @ self.optimum - self.targets
            gradient = self.features.T @ (example_weights * error) + self.l2 * self.optimum
            self.optimum = self.optimum - torch.linalg.solve(self.hessian, gradient)
        error = self.features @ self.optimum - self.targets
        squared_norm = float((self.optimum**2).sum())
        self._minimum = 0.5 * (float((example_weights * error**2).sum()) + self.l2 * squared_norm)
        if not math.isfinite(self._minimum + squared_norm):
            raise ConfigError(
                f"problem.variance_low={self.variance_low}: the optimum is too far away for float64; take variances "
                "nearer to 1, or a larger l2"
            )

    @override
    def data_sha256(self) -> str:
        return content_sha256(self.features, self.targets)

    @override
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        rows = [np.arange(self.starts[client], self.starts[client + 1]) for client in clients.tolist()]
        return torch.from_numpy(np.concatenate(rows))

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``loss``, ``gap`` and ``distance``.

        ``loss`` is the value of the objective, ``gap`` its difference from the minimum, and ``distance`` the squared
        distance to the optimum.
        """
        difference = x - self.optimum
        # Computed with the Hessian, because the difference of two nearly equal losses would be inexact.
        gap = 0.5 * float((self.hessian @ difference * difference).sum())
        return {"loss": self._minimum + gap, "gap": gap, "distance": float((difference**2).sum())}


MAXIMUM_FEATURES = 4096
"""Maximum number of features of an example. With this number, computing the optimum takes minutes, and needs a few
square matrices of 0.1 GB each."""

ROWS_AT_ONCE = 4096
"""Number of examples that are used at a time to compute the Hessian."""

MAXIMUM_NEWTON_STEPS, MINIMUM_LENGTH = 100, 1e-6
"""Maximum number of steps of Newton's method, and the smallest factor by which a step may be shortened. Usually a dozen
steps of full length suffice."""


def check_size(data: Dataset) -> None:
    """Raise a :class:`ConfigError` if examples have too many features, or all features do not fit into memory."""
    width = prod(data.shape)
    if width > MAXIMUM_FEATURES:
        raise ConfigError(f"problem: an example of {data.name} has {width} features, allowed: {MAXIMUM_FEATURES}")
    value_count = (len(data.train_y) + len(data.test_y)) * (width + 1)
    if value_count > MAXIMUM_VALUES:
        raise ConfigError(
            f"problem: the features of {data.name} take {8 * value_count / 2**30:.1f} GB; at most 4 GB can be held"
        )


class LogisticRegression(LinearProblem, LabelledProblem):
    """Client ``i`` has ``f_i(x) = mean_j log(1 + exp(-b_j h_j^T x)) + l2/2 ||x||^2``.

    ``h_j`` are the features of an example followed by a 1, so that the last parameter is the bias. The penalty includes
    the bias, so that the objective is ``l2``-strongly convex. ``b_j`` is 1 for odd classes and -1 for even classes.
    Clients train on all training examples, without validation examples. The features of training and test examples may
    take at most 4 GB, with 8 bytes per feature.

    Attributes:
        features: the training examples, ``[n, features + 1]``.
        targets: 1 for odd classes and 0 for even classes, ``[n]``.

    Args:
        data: a source, a :class:`~fedsim.data.dataset.Dataset`, or anything that
            :func:`~fedsim.data.loading.as_source` takes: arrays ``(x, y)``, or a data set of torch or Hugging Face.
            Default: the embedded images.
        partition: how to distribute the training examples. Default: :class:`~fedsim.data.partitions.Dirichlet`.
        l2: factor of the penalty ``1/2 ||x||^2``.
        weighting: ``samples`` for ``p_i = n_i / n``, ``uniform`` for equal ``p_i`` of all clients with examples.

    Raises:
        ConfigError: from the constructor for wrong arguments, from :meth:`prepare` for data that are too large.
    """

    loss = "binary"

    def __init__(
        self, data: Any = None, partition: Partition | None = None, l2: float = 0.01, weighting: str = "samples"
    ) -> None:
        LabelledProblem.__init__(self, data, partition)
        self.l2 = check_number("l2", l2, minimum=1e-9, maximum=1e9)
        self.weighting = check_choice("weighting", weighting, WEIGHTINGS)

    @override
    def prepare_data(self, data: Dataset, randomness: Randomness) -> None:
        check_size(data)
        width, n = prod(data.shape) + 1, len(data.train_y)
        self.features, self.test_features = (_with_bias(x) for x in data.as_floats(torch.float64))
        self.targets, self.test_targets = (each.remainder(2).double() for each in (data.train_y, data.test_y))
        self.layout = Layout(("weight", "bias"), ((width - 1,), (1,)), torch.float64)
        self.spread = self.distribute(data, np.arange(n), randomness)
        self.samples = self.spread.sizes
        self.weights = objective_weights(self.samples, self.weighting)
        # The objective is a weighted mean over all training examples. With the partition `Sampled`, several clients can
        # have the same example, and the weights are added.
        rows = self.training_rows(np.arange(self.clients)).numpy()
        weight_of_row = np.repeat(self.weights / np.maximum(self.samples, 1), self.samples)
        self._example_weights = torch.from_numpy(np.bincount(rows, weight_of_row, minlength=n))
        """The weight of each training example in the objective, ``[n]``; the sum is 1."""
        self._solve()

    def _solve(self) -> None:
        """Compute the optimum and the minimum of the objective by Newton's method."""
        x, gradient = self.initial(), self._objective_gradient(self.initial())
        first_norm = float(gradient.norm())
        for _ in range(MAXIMUM_NEWTON_STEPS):
            after_step = self._newton_step(x, gradient)
            if after_step is None:
                break
            x, gradient = after_step
            if gradient.norm() <= 1e-15 * first_norm:
                break
        if not float(gradient.norm()) <= 1e-12 * max(first_norm, 1.0):  # also true for NaN
            raise ConfigError(f"problem.l2={self.l2}: the optimum cannot be found; take a larger l2, or scale the data")
        self.optimum = x
        self._minimum = self._objective(x)

    def _newton_step(self, x: Tensor, gradient: Tensor) -> tuple[Tensor, Tensor] | None:
        """The parameters and the objective's gradient after a step from ``x``, where the gradient is ``gradient``.

        The step is halved until it makes the gradient smaller. The result is None if no length does, because of
        rounding errors.
        """
        step, singular = torch.linalg.solve_ex(self.hessian(x), gradient)
        length = 0.0 if singular else 1.0
        while length > MINIMUM_LENGTH:
            new_x = x - length * step
            new_gradient = self._objective_gradient(new_x)
            if new_gradient.norm() < (1 - length / 4) * gradient.norm():
                return new_x, new_gradient
            length /= 2
        return None

    def hessian(self, x: Tensor) -> Tensor:
        """The objective's Hessian ``[d, d]`` at ``x [d]``."""
        probability = torch.sigmoid(self.features @ x)
        curvature = (self._example_weights * probability * (1 - probability))[:, None]
        total = torch.zeros((len(x), len(x)), dtype=torch.float64)
        for start in range(0, len(probability), ROWS_AT_ONCE):  # a product with all rows at once would copy the data
            h = self.features[start : start + ROWS_AT_ONCE]
            total += (curvature[start : start + ROWS_AT_ONCE] * h).T @ h
        total.diagonal().add_(self.l2)
        return total

    def _objective_gradient(self, x: Tensor) -> Tensor:
        error = torch.sigmoid(self.features @ x) - self.targets
        return self.features.T @ (self._example_weights * error) + self.l2 * x

    def _objective(self, x: Tensor) -> float:
        margins = (2 * self.targets - 1) * (self.features @ x)
        losses = torch.logaddexp(torch.zeros_like(margins), -margins)
        return float(self._example_weights @ losses) + 0.5 * self.l2 * float(x @ x)

    @override
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        return torch.from_numpy(np.concatenate(self.spread.each(clients)))

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``loss``, ``accuracy``, ``gap`` and ``distance``.

        ``loss`` is the value of the objective, ``accuracy`` the accuracy on the test set, ``gap`` the difference of the
        loss from its minimum, and ``distance`` the squared distance to the optimum.
        """
        loss = self._objective(x)
        is_right = (self.test_features @ x > 0) == (self.test_targets > 0)
        gap = max(loss - self._minimum, 0.0)  # rounding may make the difference negative
        distance = float(((x - self.optimum) ** 2).sum())
        return {"loss": loss, "accuracy": float(is_right.double().mean()), "gap": gap, "distance": distance}


def _with_bias(x: Tensor) -> Tensor:
    """Flatten examples ``[n, ...]`` to float64 and append a 1 to each, ``[n, features + 1]``."""
    flat = x.flatten(1)
    features = torch.ones((len(flat), flat.shape[1] + 1), dtype=torch.float64)
    features[:, :-1] = flat
    return features
