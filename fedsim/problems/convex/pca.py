"""Principal components."""

from __future__ import annotations

from math import prod
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Partition
from fedsim.problems.convex.linear import MAXIMUM_FEATURES, check_size
from fedsim.problems.labelled import LabelledProblem
from fedsim.problems.scoring.metrics import auc


class PrincipalComponents(LabelledProblem):
    """Client ``i`` has ``f_i(U) = mean_j ||x_j - U U^T x_j||^2`` with ``U [features, components]``.

    The minimum of the objective ``sum_i n_i / n f_i`` is the subspace of the principal components of all clients'
    examples. Examples far away from this subspace are anomalies: the anomaly score of an example is its loss.

    Clients train on the normal examples of the training set only. All examples are shifted and scaled so that the mean
    of these is 0 and their total variance is 1. The loss is thus the share of the variance that the components do not
    explain. A mini-batch with an outlier can have a much larger variance, so that gradient steps diverge. Then take all
    examples of a client in each step (``local.batch_size=null``), or clip the gradients.

    Attributes:
        features: the normal training examples, ``[n, features]``.
        second_moment: the weighted mean of ``x_j x_j^T`` over all clients' examples, ``[features, features]``.
        optimum: an orthonormal basis of the best subspace, ``[features, components]``.

    Args:
        data: a source, a :class:`~fedsim.data.dataset.Dataset`, or anything that
            :func:`~fedsim.data.loading.as_source` takes. Default: the embedded images.
        partition: how to distribute the normal training examples. Default:
            :class:`~fedsim.data.partitions.Dirichlet`, by which clients have different numbers of examples.
        components: dimension of the subspace.
        normal: the class of normal examples; examples of all other classes are anomalies.

    Raises:
        ConfigError: from the constructor for wrong arguments; from :meth:`prepare` if the data have no normal examples
            or no anomalies, are too large, or do not determine the subspace.
    """

    target_metric = ("distance", "below")

    def __init__(
        self, data: Any = None, partition: Partition | None = None, components: int = 2, normal: int = 0
    ) -> None:
        super().__init__(data, partition)
        self.components = check_int("components", components, minimum=1, maximum=MAXIMUM_FEATURES)
        self.normal = check_int("normal", normal)

    @override
    def prepare_data(self, data: Dataset, randomness: Randomness) -> None:
        check_size(data)
        width = prod(data.shape)
        if self.components >= width:
            raise ConfigError(
                f"problem.components={self.components}: must be less than the {width} features of {data.name}"
            )
        normal = np.flatnonzero(self.labels == self.normal)
        self.is_anomaly = data.test_y != self.normal
        if not len(normal) or self.is_anomaly.all() or not self.is_anomaly.any():
            raise ConfigError(
                f"problem.normal={self.normal}: {data.name} needs examples of this class for training, and examples of "
                "this and of other classes for testing"
            )
        self.spread = self.distribute(data, normal, randomness)
        self.samples, self.labels = self.spread.sizes, self.labels[normal]
        train, test = (each.flatten(1) for each in data.as_floats(torch.float64))
        train = train[torch.from_numpy(normal)]
        mean = train.mean(dim=0)
        scale = (train - mean).square().sum(dim=1).mean().sqrt().clamp_min(torch.finfo(torch.float64).tiny)
        self.features, self.test_features = (train - mean) / scale, (test - mean) / scale
        self.pooled_statistics += ("scaling",)
        self.layout = Layout(("components",), ((width, self.components),), torch.float64)
        normal_matrix = torch.from_numpy(randomness("components").normal((width, self.components)))
        self._initial: Tensor = torch.linalg.qr(normal_matrix)[0]
        self._solve()

    def _solve(self) -> None:
        """Compute the subspace of the largest eigenvalues."""
        rows = self.training_rows(np.arange(self.clients))
        # With the partition `Sampled`, several clients can have the same example.
        weights = torch.bincount(rows, minlength=len(self.features)).double() / len(rows)
        self.second_moment = (weights[:, None] * self.features).T @ self.features
        values, vectors = torch.linalg.eigh(self.second_moment)  # ascending
        if values[-self.components] - values[-self.components - 1] <= 1e-9 * values[-1]:
            raise ConfigError(
                f"problem.components={self.components}: the next component explains as much variance as the last of "
                "these, so the best subspace is not unique; take another number"
            )
        self.optimum = vectors[:, -self.components :]

    @override
    def training_rows(self, clients: NDArray[np.int64]) -> Tensor:
        """The rows ``[examples]`` of ``features`` on which ``clients [k]`` train, in the order of ``clients``."""
        return torch.from_numpy(np.concatenate(self.spread.each(clients)))

    @override
    def initial(self) -> Tensor:
        """Random orthonormal components."""
        return self._initial.flatten().clone()

    def residuals(self, x: Tensor, examples: Tensor) -> Tensor:
        """``x_j - U U^T x_j`` of each example, ``[n, features]``."""
        u = x.view(-1, self.components)
        return examples - (examples @ u) @ u.T

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        """``-2 (R C + C R) U``, with ``R = I - U U^T`` and ``C`` the mean of ``x_j x_j^T`` over the batch."""
        rows = self.training_rows(np.array([client]))
        examples = self.features.index_select(0, rows if batch is None else rows[batch])
        if not len(examples):
            return self.layout.zeros()
        u, rest = x.view(-1, self.components), self.residuals(x, examples)
        return (rest.T @ (examples @ u) + examples.T @ (rest @ u)).flatten() * (-2 / len(examples))

    @override
    def example_losses(self, x: Tensor, client: int, batch: Tensor | None = None) -> Tensor:
        rows = self.training_rows(np.array([client]))
        return self.residuals(x, self.features[rows if batch is None else rows[batch]]).square().sum(dim=1)

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``loss``, ``auc`` and ``distance``.

        ``loss`` is the value of the objective. ``auc`` is the area under the ROC curve of the anomaly score on the test
        set: the probability that an anomaly has a higher score than a normal example. ``distance`` is the sum of the
        squared sines of the angles between the model's subspace and the best one, 0 to ``components``.
        """
        u = x.view(-1, self.components)
        rest = torch.eye(len(u), dtype=torch.float64) - u @ u.T
        basis = torch.linalg.qr(u)[0]
        return {
            "loss": float(((rest @ self.second_moment) * rest).sum()),
            "auc": auc(self.residuals(x, self.test_features).square().sum(dim=1), self.is_anomaly),
            "distance": float((self.optimum - basis @ (basis.T @ self.optimum)).square().sum()),
        }
