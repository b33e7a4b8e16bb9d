"""Aggregation rules that limit what a few malicious or broken clients can do to the model.

Strategies with the setting ``aggregator`` can use such a rule instead of the weighted mean of updates. In the table,
``n`` is the number of these updates, and ``f`` how many of them may be malicious. Some rules have ``f`` as their
setting ``attackers``.

====================  ========================================================  ==================  ============
rule                  result                                                    tolerates           needs ``f``
====================  ========================================================  ==================  ============
``Median``            the median of each coordinate                             ``n > 2 f``         no
``TrimmedMean``       the mean of each coordinate without the extreme values    ``n > 2 f``         yes
``Krum``              the updates with the smallest distances to others         ``n >= 2 f + 3``    yes
``Bulyan``            a trimmed mean of the updates that Krum selects           ``n >= 4 f + 3``    yes
``GeometricMedian``   the point with the smallest sum of distances              ``n > 2 f``         no
``NeighbourMean``     another rule, after each update was averaged with others  ``n > 2 f``         yes
``CentredClipping``   the last result plus the mean of clipped differences      small ``f / n``     no
``NormBound``         the mean of clipped updates                               small ``f / n``     no
``Flag``              the mean, projected onto the directions of most updates   small ``f / n``     no
====================  ========================================================  ==================  ============

Updates have weights ``w_i`` (by samples, or equal) and discounts ``s_i`` (less than 1 for stale updates). All means and
medians use them, except the first step of ``NeighbourMean``. Distances between updates are computed without weights and
discounts, because a discounted update is short and would look like an outlier. A malicious client may claim to have
many samples, so the weights are equal unless ``strategy.weighting`` is given.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation.means import Mean, counting_results
from fedsim.core.checks import MOST_ITERATIONS, check_choice, check_int, check_number
from fedsim.core.errors import ConfigError, warn_once

TINY = 1e-12
"""Smaller norms are replaced by this number before a division."""


class RobustRule(Mean, ABC):
    """Base class of the rules. A subclass defines :meth:`combine`."""

    default_weighting = "uniform"

    @override
    @counting_results
    def __call__(
        self, updates: Sequence[Tensor], weights: Sequence[float], discounts: Sequence[float] | None = None
    ) -> Tensor:
        with_weight = [i for i, weight in enumerate(weights) if weight]  # without the zeros of clients without examples
        if not with_weight or not updates[0].numel():
            return super().__call__(updates, weights, discounts)
        x = torch.stack([updates[i] for i in with_weight]).double()
        w = x.new_tensor([weights[i] for i in with_weight])
        s = torch.ones_like(w)
        if discounts is not None:
            s = x.new_tensor([discounts[i] for i in with_weight])
        return self.combine(x, w / w.sum(), s).to(updates[0].dtype)

    @abstractmethod
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        """Return the combined update, ``[d]``.

        Args:
            x: updates, ``[n, d]`` in float64.
            w: weights of the updates, ``[n]``, with the sum 1.
            s: discounts of the updates, ``[n]``, in (0, 1].
        """


@dataclass
class RuleWithAttackers(RobustRule):
    """Base class of the rules whose formula contains ``f``, the number of malicious updates.

    Args:
        attackers: f, how many of the combined updates may be Byzantine.
    """

    attackers: int = 2
    updates_per_attacker: ClassVar[int] = 2
    other_updates: ClassVar[int] = 1
    """The rule needs ``updates_per_attacker * f + other_updates`` updates."""

    def __post_init__(self) -> None:
        check_int("attackers", self.attackers)

    @override
    def check(self, updates: int) -> None:
        needed = self.updates_per_attacker * self.attackers + self.other_updates
        if updates < needed:
            raise ConfigError(
                f"aggregator.attackers={self.attackers}: {type(self).__name__} needs {needed} updates at a time, there "
                f"are {updates}"
            )

    def tolerated(self, updates: int) -> int:
        """Return f. If ``updates`` are too few for it, return the largest number that the rule tolerates."""
        maximum = max(0, (updates - self.other_updates) // self.updates_per_attacker)
        if maximum < self.attackers:
            warn_once(
                f"aggregator.attackers={self.attackers}: is lowered to {maximum} in rounds with {updates} updates"
            )
        return min(self.attackers, maximum)


def discounted_mean(x: Tensor, w: Tensor, s: Tensor) -> Tensor:
    """Return ``sum_i w_i s_i x_i / sum_i w_i``."""
    return (w * s) @ x / w.sum()


def distances(x: Tensor) -> Tensor:
    """Return the distances ``[n, n]`` between the rows of ``x [n, d]``."""
    # By default, cdist computes matrix products, which is faster, but inexact for small distances.
    return torch.cdist(x, x, compute_mode="donot_use_mm_for_euclid_dist")


# ---- rules for single coordinates ----------------------------------------------------------------------


@dataclass
class Median(RobustRule):
    """The weighted median of each coordinate, with the weights ``w_i s_i``."""

    works_on_any_device = True

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        return weighted_median(x, w * s)


def weighted_median(x: Tensor, weight: Tensor) -> Tensor:
    """Return the weighted median of each column, ``[d]``.

    If exactly half of the total weight belongs to smaller values, it is the mean of the two values in the middle.

    Args:
        x: values, ``[n, d]``.
        weight: weights of the rows, ``[n]``.
    """
    values, order = x.sort(dim=0)
    cumulated = weight[order].cumsum(dim=0) / weight.sum()

    def quantile(share: float) -> Tensor:
        """Return in each column the first value at which the cumulated weight is at least ``share``."""
        row = (cumulated < share).sum(dim=0, keepdim=True).clamp_max(len(x) - 1)
        return values.gather(0, row)[0]

    # These two only differ if the cumulated weight of a value is exactly one half, apart from rounding errors.
    return (quantile(0.5 - 1e-12) + quantile(0.5 + 1e-12)) / 2


class TrimmedMean(RuleWithAttackers):
    """The weighted mean of each coordinate without its f lowest and its f highest values."""

    works_on_any_device = True

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        f = self.tolerated(len(x))
        values, order = x.sort(dim=0)
        inner_values, inner = values[f : len(x) - f], order[f : len(x) - f]
        return (w[inner] * s[inner] * inner_values).sum(dim=0) / w[inner].sum(dim=0)


# ---- rules that select updates -------------------------------------------------------------------------


def krum_scores(squares: Tensor, attackers: int) -> Tensor:
    """Return Krum's score of each update, ``[n]``: the sum of squared distances to its ``n - f - 2`` neighbours.

    Args:
        squares: squared distances between the updates, ``[n, n]``.
        attackers: f.
    """
    count = max(1, len(squares) - attackers - 2)
    return squares.sort(dim=1).values[:, 1 : count + 1].sum(dim=1)  # without the distance of an update from itself


@dataclass
class Krum(RuleWithAttackers):
    """The update with the smallest :func:`krum_scores`, or the mean of several updates with small scores.

    Source: Blanchard et al. 2017.

    Args:
        selected: how many updates are averaged; None averages ``n - f - 2`` updates, which is called Multi-Krum.
    """

    selected: int | None = 1
    other_updates = 3
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.selected is not None:
            check_int("selected", self.selected, minimum=1)

    @override
    def check(self, updates: int) -> None:
        super().check(updates)
        if self.selected is not None and self.selected > updates:
            raise ConfigError(f"aggregator.selected={self.selected}: must be <= {updates}, the updates at a time")

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        f = self.tolerated(len(x))
        count = max(1, len(x) - f - 2) if self.selected is None else min(self.selected, len(x))
        best = krum_scores(distances(x) ** 2, f).sort(stable=True).indices[:count]
        return discounted_mean(x[best], w[best], s[best])


@dataclass
class Bulyan(RuleWithAttackers):
    """A trimmed mean of ``n - 2 f`` updates that Krum selects.

    The updates are selected one by one: :class:`Krum` chooses the next update from the remaining ones. For each
    coordinate, the result is the mean of the ``n - 4 f`` selected values that are nearest to their median.

    Source: El Mhamdi et al. 2018 (arXiv 1802.07927).

    Args:
        attackers: f, how many of the combined updates may be Byzantine.
    """

    attackers: int = 1
    updates_per_attacker = 4
    other_updates = 3
    works_on_any_device = True

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        f = self.tolerated(len(x))
        squares, remaining = distances(x).cpu() ** 2, list(range(len(x)))
        selected: list[int] = []
        while len(selected) < max(1, len(x) - 2 * f):
            best = int(krum_scores(squares[remaining][:, remaining], f).argmin())
            selected.append(remaining.pop(best))
        rows = torch.tensor(selected, device=x.device)
        x, w, s = x[rows], w[rows], s[rows]
        by_distance = (x - weighted_median(x, w * s)).abs().sort(dim=0, stable=True).indices
        nearest = by_distance[: max(1, len(selected) - 2 * f)]
        return (w[nearest] * s[nearest] * x.gather(0, nearest)).sum(dim=0) / w[nearest].sum(dim=0)


# ---- rules for whole vectors ---------------------------------------------------------------------------


@dataclass
class GeometricMedian(RobustRule):
    """The point ``z`` with the smallest ``sum_i w_i s_i ||x_i - z||``, found by Weiszfeld's algorithm.

    An iteration computes ``z <- sum_i a_i x_i / sum_i a_i`` with ``a_i = w_i s_i / max(smoothing, ||x_i - z||)``. It
    starts at 0. Source: Pillutla et al. 2022 (arXiv 1912.13445).

    Args:
        steps: number of iterations.
        smoothing: distances below this number are replaced by it, to avoid a division by 0.
    """

    steps: int = 100
    smoothing: float = 1e-6
    works_on_any_device = True

    def __post_init__(self) -> None:
        check_int("steps", self.steps, minimum=1, maximum=MOST_ITERATIONS)
        check_number("smoothing", self.smoothing, above=0)

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        z = torch.zeros_like(x[0])
        for _ in range(self.steps):
            a = w * s / (x - z).norm(dim=1).clamp_min(self.smoothing)
            z = a @ x / a.sum()
        return z


@dataclass
class NeighbourMean(RuleWithAttackers):
    """Replaces each update by a mean of similar updates, and then applies another rule.

    The mean is that of the ``n - f`` updates with the smallest distances from the update, itself included.

    Source: nearest-neighbour mixing, Allouah et al. 2023 (arXiv 2302.01772).

    Args:
        next_rule: the other rule: mean, median, trimmed_mean, geometric_median or krum.
    """

    next_rule: str = "trimmed_mean"
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("next_rule", self.next_rule, NEXT_RULES)

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        f = self.tolerated(len(x))
        nearest = distances(x).sort(dim=1, stable=True).indices[:, : len(x) - f]
        mixed = torch.stack([x[rows].mean(dim=0) for rows in nearest])
        return NEXT_RULES[self.next_rule](f)(mixed, w, s)


NEXT_RULES: dict[str, Callable[[int], Callable[[Tensor, Tensor, Tensor], Tensor]]] = {
    "mean": lambda f: discounted_mean,
    "median": lambda f: Median().combine,
    "trimmed_mean": lambda f: TrimmedMean(f).combine,
    "geometric_median": lambda f: GeometricMedian().combine,
    "krum": lambda f: Krum(f).combine,
}
"""The rules that :class:`NeighbourMean` can apply, by name. Each entry returns the rule's function, given f."""


@dataclass
class CentredClipping(RobustRule):
    """The last result ``v`` plus the weighted mean of the updates' clipped differences from ``v``, which is 0 at first.

    Each step is ``v <- v + sum_i w_i s_i (x_i - v) min(1, radius / ||x_i - v||)``. Source: Karimireddy, He and Jaggi
    2021 (arXiv 2012.10333).

    Args:
        radius: an update with the weight ``w_i`` moves the result by at most ``w_i radius`` in one step.
        steps: number of steps for each model.
    """

    radius: float = 1.0
    steps: int = 1
    works_on_any_device = True

    def __post_init__(self) -> None:
        check_number("radius", self.radius, above=0)
        check_int("steps", self.steps, minimum=1, maximum=MOST_ITERATIONS)
        self.centre: Tensor | float = 0.0

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        v = self.centre + torch.zeros_like(x[0])
        for _ in range(self.steps):
            v = v + (w * s) @ clip_norms(x - v, self.radius)
        self.centre = v
        return v


@dataclass
class NormBound(RobustRule):
    """The weighted mean of the updates after clipping each to a largest norm.

    Args:
        bound: largest norm of an update.
    """

    bound: float = 1.0
    works_on_any_device = True

    def __post_init__(self) -> None:
        check_number("bound", self.bound, above=0)

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        return discounted_mean(clip_norms(x, self.bound), w, s)


def clip_norms(x: Tensor, maximum: float) -> Tensor:
    """Return vectors ``x [n, d]``, scaled down to a norm of at most ``maximum``."""
    norms: Tensor = x.norm(dim=1, keepdim=True)
    return x * (maximum / norms.clamp_min(TINY)).clamp_max(1)


@dataclass
class Flag(RobustRule):
    """The weighted mean, projected onto the subspace that is closest to the directions of the updates.

    With the directions ``u_i = x_i / ||x_i||``, the subspace has an orthonormal basis ``Y`` of ``ceil((n + 1) / 2)``
    vectors that minimises::

        sum_i sqrt(1 - ||Y^T u_i||^2) + penalty / (n (n - 1)) * sum_{i != j} sqrt(|1 - ||Y^T (u_i - u_j)||^2|)

    The minimum is found by iteratively reweighted least squares. Each iteration computes the main directions of all
    ``u_i`` and ``u_i - u_j``. Vectors close to the last subspace have larger weights.

    Source: Flag Aggregator (arXiv 2302.05865). The authors' code stops after one iteration, in which all weights are
    equal.

    Args:
        penalty: lambda, the weight of the differences between updates.
        steps: number of iterations.
    """

    penalty: float = 0.0
    steps: int = 10
    works_on_any_device = True

    def __post_init__(self) -> None:
        check_number("penalty", self.penalty, minimum=0)
        check_int("steps", self.steps, minimum=1, maximum=MOST_ITERATIONS)

    @override
    def combine(self, x: Tensor, w: Tensor, s: Tensor) -> Tensor:
        # All vectors below are linear combinations of the u_i, and are represented by their n coefficients. So the cost
        # hardly depends on d, and the iterations are faster in main memory than on a GPU.
        n, norms = len(x), x.norm(dim=1)
        u = x / norms.clamp_min(TINY).unsqueeze(1)
        products = (u @ u.T).cpu()  # the scalar product of vectors with the coefficients a and b is a^T products b
        vectors = torch.eye(n, dtype=x.dtype)  # column i has the coefficients of u_i
        if self.penalty:
            i, j = torch.triu_indices(n, n, 1)
            vectors = torch.cat([vectors, vectors[:, i] - vectors[:, j]], dim=1)
        factors = torch.ones(vectors.shape[1], dtype=x.dtype)
        factors[n:] = math.sqrt(2 * self.penalty / max(n * (n - 1), 1))  # 2, because (i, j) and (j, i) are one column
        weights = factors.clone()
        for _ in range(self.steps):
            weighted = vectors * weights
            eigenvalues, eigenvectors = torch.linalg.eigh(weighted.T @ products @ weighted)  # in ascending order
            # Y has fewer than ceil((n + 1) / 2) vectors if the updates have fewer independent directions.
            independent = int((eigenvalues > 1e-10 * eigenvalues[-1].clamp_min(TINY)).sum())
            rank = min((n + 2) // 2, independent)
            largest = slice(len(eigenvalues) - rank, None)
            basis = weighted @ eigenvectors[:, largest] / eigenvalues[largest].sqrt()  # coefficients of Y
            outside = 1 - (basis.T @ products @ vectors).square().sum(dim=0)  # 1 - ||Y^T v||^2 for each vector v
            # The squares of these are the weights in least squares. 1e-7 avoids a division by 0 for vectors within Y.
            weights = factors * (outside.abs() + 1e-7) ** -0.25
        mean_products = products @ (w * s * norms).cpu()  # u_i^T times the weighted mean
        projected: Tensor = (basis @ (basis.T @ mean_products)).to(u.device) @ u
        return projected
