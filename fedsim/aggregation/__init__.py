"""How a server combines updates: weighted means, aggregation rules, discounts of stale updates, server optimisers.

A typical strategy multiplies the weighted mean of the updates by a server rate. Its attribute ``server`` is a server
optimiser, which changes the result before it is added to the model::

    step = self.server_lr * mean_update(replies, "samples")
    fed.publish(fed.model + self.server(step), used=replies)

All sums have the order of the replies, so that the bits of a run are reproducible.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import mul

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.checks import ConfigError, Overridable, check_choice, check_int, check_number
from fedsim.core.vectors import weighted_sum, widened
from fedsim.federation import Federation, Reply
from fedsim.problems import WEIGHTINGS

# ---- weighted means ------------------------------------------------------------------------------------


def reply_weights(replies: Sequence[Reply], weighting: str) -> list[float]:
    """Return the weight of each reply. The weights have the sum 1; clients without examples have the weight 0.

    Args:
        replies: updates of clients with ``n_i`` training examples.
        weighting: ``"samples"`` for the weights ``n_i / sum_j n_j``, ``"uniform"`` for equal weights.
    """
    by_samples = check_choice("weighting", weighting, WEIGHTINGS) == "samples"
    counts = [reply.samples if by_samples else int(reply.samples > 0) for reply in replies]
    total = sum(counts)
    return [count / total if total else 0.0 for count in counts]


def mean_update(replies: Sequence[Reply], weighting: str, name: str = "delta") -> Tensor:
    """Return the weighted mean ``sum_i w_i reply_i[name]``, a tensor of the updates' shape.

    Args:
        replies: the updates.
        weighting: how updates are weighted, see :func:`reply_weights`.
        name: name of the tensor in each update.
    """
    return weighted_sum([reply[name] for reply in replies], reply_weights(replies, weighting))


def mean_steps(replies: Sequence[Reply], weighting: str) -> float:
    """Return the weighted mean ``sum_i w_i K_i`` of the numbers of local steps; weights as in :func:`reply_weights`."""
    weights = reply_weights(replies, weighting)
    return sum(weight * reply.task.steps for weight, reply in zip(weights, replies, strict=True))


def mean_direction(replies: Sequence[Reply], weighting: str, rate: float) -> Tensor:
    """Return the mean gradient of all local steps, ``[d]``.

    If client ``i`` has made ``K_i`` local steps from ``x_0`` to ``x_i``, this is
    ``sum_i w_i (x_0 - x_i) / (rate * sum_i w_i K_i)``. It is zero if the rate is 0 or no client has made a step.

    Args:
        replies: updates with a tensor ``delta``. Their tasks have started from the same model.
        weighting: how updates are weighted, see :func:`reply_weights`.
        rate: learning rate of the local steps.
    """
    rate_times_steps = rate * mean_steps(replies, weighting)
    return mean_update(replies, weighting) * (-1.0 / rate_times_steps if rate_times_steps else 0.0)


# ---- other functions for strategies --------------------------------------------------------------------


def only_uniform(weighting: str, why: str) -> str:
    """Check the setting ``weighting`` of a method that allows only ``"uniform"``, and return it.

    Args:
        weighting: the setting.
        why: the reason, as the end of the message "weighting=samples: must be uniform, ...".

    Raises:
        ConfigError: if the setting has any other value.
    """
    if check_choice("weighting", weighting, WEIGHTINGS) != "uniform":
        raise ConfigError(f"weighting={weighting}: must be uniform, {why}")
    return weighting


def expected_task_seconds(fed: Federation, job: LocalSGD) -> NDArray[np.float64]:
    """Return the expected duration of a task on each client (s), including the transfers, ``[clients]``.

    The durations are at least one nanosecond, so that a division by them is possible.

    Args:
        fed: the federation.
        job: the local rule of the task.

    Raises:
        ConfigError: if the rule decides during the training how long a task takes. A strategy that uses this function
            should call :meth:`LocalSGD.require_known_duration` in its constructor, before the run writes any file.
    """
    job.require_known_duration()
    ids = np.arange(fed.clients)
    gradients = job.local_steps(ids, fed.samples) * job.gradients_per_step + job.extra_gradients(fed.samples)
    return np.maximum(fed.expected_seconds(ids, gradients), 1e-9)


# ---- aggregators ---------------------------------------------------------------------------------------


class Mean(Overridable):
    """The weighted mean of updates. Base class of all aggregation rules (:mod:`fedsim.aggregation.robust`).

    A rule may have state, so each run needs another object.
    """

    redrawn: bool = False
    """Whether the clients of this round were drawn again, because the first random draw had selected none. Strategies
    set it for :class:`~fedsim.communication.privacy.PrivateMean`, which must not use the updates of a second draw."""

    def check(self, updates: int) -> None:
        """Reject settings that do not fit the number of updates that the strategy usually combines into one model.

        Raises:
            ConfigError: naming the setting.
        """

    def __call__(
        self, updates: Sequence[Tensor], weights: Sequence[float], discounts: Sequence[float] | None = None
    ) -> Tensor:
        """Return the combined update ``[d]``, here ``sum_i weights_i discounts_i updates_i``.

        Args:
            updates: vectors ``[d]``, at least one.
            weights: the weight of each update; their sum is usually 1.
            discounts: a factor in (0, 1] for each update, which is smaller for stale updates; None if all are 1.
        """
        return weighted_sum(updates, weights if discounts is None else map(mul, weights, discounts))


# ---- staleness -----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class StalenessWeight:
    """A function ``s`` that discounts stale updates: ``s(u)`` is the factor of an update with the staleness ``u``.

    The staleness is how many models the server has published since the client downloaded its start model.

    Source: FedAsync (arXiv 1903.03934), section 5.2.

    Args:
        law: ``"constant"``: ``s(u) = 1``; ``"polynomial"``: ``s(u) = (u + 1)^-a``; ``"hinge"``: ``s(u) = 1`` up to
            ``u = b``, then ``1 / (a (u - b) + 1)``.
        a: how fast the factor falls, >= 0.
        b: largest staleness without discount, for ``"hinge"``.
    """

    law: str = "polynomial"
    a: float = 0.5
    b: float = 4.0

    def __post_init__(self) -> None:
        check_choice("staleness", self.law, ("constant", "polynomial", "hinge"))
        check_number("staleness_a", self.a, minimum=0)
        check_number("staleness_b", self.b, minimum=0)

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect with this law, as :meth:`fedsim.Strategy.unused_settings` does."""
        settings = {"constant": ("a", "b"), "polynomial": ("b",), "hinge": ()}[self.law]
        return {f"strategy.staleness_{each}": f"with strategy.staleness={self.law}" for each in settings}

    def __call__(self, staleness: int) -> float:
        """Return the factor ``s(staleness)``, in (0, 1]."""
        if self.law == "constant":
            return 1.0
        if self.law == "polynomial":
            return float((staleness + 1) ** -self.a)
        return 1.0 if staleness <= self.b else 1.0 / (self.a * (staleness - self.b) + 1.0)


# ---- server optimisers ---------------------------------------------------------------------------------


class PlainStep:
    """The server optimiser that does not change the strategy's step. Base class of the other server optimisers.

    An optimiser may have state, such as a velocity, so each run needs another object. The state is in float32
    or better, also if the model is not.
    """

    def __call__(self, step: Tensor) -> Tensor:
        """Return the vector ``[d]`` that is added to the model. Strategies call this once for each new model.

        Args:
            step: the step that the strategy has computed from the updates, ``[d]``. It includes ``server_lr``.
        """
        return step

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect in this run, as :meth:`fedsim.Strategy.unused_settings` does."""
        return {}


class Momentum(PlainStep):
    """Heavy-ball momentum: ``v <- momentum v + step`` with ``v = 0`` at first, and ``x <- x + v``.

    With FedAvg this is FedAvgM (Hsu, Qi, Brown 2019, arXiv 1909.06335). It is not the FedAvg-M of arXiv 2306.16504,
    whose momentum is part of the local steps.

    Args:
        momentum: share of the velocity that is kept, in [0, 1). After some rounds, steps are 1 / (1 - momentum) times
            as long as without momentum, so choose a smaller strategy.server_lr.
    """

    def __init__(self, momentum: float = 0.9) -> None:
        self.momentum = check_number("momentum", momentum, minimum=0, below=1)
        self.velocity: Tensor | float = 0.0

    @override
    def __call__(self, step: Tensor) -> Tensor:
        self.velocity = self.momentum * self.velocity + widened(step)
        return self.velocity.to(step.dtype, copy=True)


class NesterovMomentum(PlainStep):
    """Nesterov's momentum, which can be delayed for asynchronous strategies (Liu et al. 2024, arXiv 2401.09135).

    With ``v = 0`` at first::

        v <- momentum v + step
        x <- x + step + momentum v

    An asynchronous strategy calls this for each update, and momentum would amplify stale updates. With a ``window`` of
    ``N`` steps, ``v`` changes in every ``N``-th step only, by the mean of the last ``N`` steps::

        x <- x + step / N + spread momentum v                       N - 1 times
        v <- momentum v + mean step
        x <- x + step / N + (1 - (N - 1) spread) momentum v

    Args:
        momentum: share of the velocity v that is kept, in [0, 1).
        window: N, number of steps for one change of v, such as the number of clients at work; 1 for no delay.
        spread: share of the momentum in each of the other N - 1 steps (c in the paper), from 0 to 1 / N.
    """

    def __init__(self, momentum: float = 0.9, window: int = 1, spread: float = 0.0) -> None:
        self.momentum = check_number("momentum", momentum, minimum=0, below=1)
        self.window = check_int("window", window, minimum=1)
        self.spread = check_number("spread", spread, minimum=0, maximum=1 / self.window)
        self.velocity: Tensor | float = 0.0
        self.sum: Tensor | float = 0.0
        """Sum of the steps since the last change of the velocity."""
        self.steps = 0

    @override
    def __call__(self, step: Tensor) -> Tensor:
        dtype, step = step.dtype, widened(step)
        self.sum = self.sum + step
        self.steps += 1
        share = self.spread
        if self.steps % self.window == 0:
            self.velocity, self.sum = self.momentum * self.velocity + self.sum / self.window, 0.0
            share = 1 - (self.window - 1) * self.spread
        return (step / self.window + share * self.momentum * self.velocity).to(dtype)


class Adagrad(PlainStep):
    """Adagrad with the strategy's step in place of a gradient (Reddi et al. 2021, arXiv 2003.00295, algorithm 2).

    For each parameter, with ``m = 0`` and ``v = tau^2`` at first, and without bias correction::

        m <- beta1 m + (1 - beta1) step
        v <- v + step^2
        x <- x + lr m / (sqrt(v) + tau)

    With FedAvg this is FedAdagrad. The defaults of ``beta1`` and ``tau`` are those of the paper, which tunes ``lr``
    together with ``local.lr`` for each data set. The default ``lr`` suits the images that come with fedsim and the
    default ``local.lr``.

    Args:
        lr: eta, the server's rate. Tune it together with local.lr. It takes the place of strategy.server_lr.
        beta1: share of the old mean step m that is kept, in [0, 1).
        tau: added to the root of v. The smaller it is, the more the rates of the parameters differ.
    """

    def __init__(self, lr: float = 0.03, beta1: float = 0.0, tau: float = 1e-3) -> None:
        self.lr = check_number("lr", lr, above=0)
        self.beta1 = check_number("beta1", beta1, minimum=0, below=1)
        self.tau = check_number("tau", tau, above=0)
        self.m: Tensor | float = 0.0
        self.v: Tensor | None = None

    @override
    def __call__(self, step: Tensor) -> Tensor:
        dtype, step = step.dtype, widened(step)
        v = torch.full_like(step, self.tau**2) if self.v is None else self.v
        self.m = self.beta1 * self.m + (1 - self.beta1) * step
        self.v = self.second_moment(v, step**2)
        return (self.lr * self.m / (self.v.sqrt() + self.tau)).to(dtype)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {"strategy.server_lr": f"with server.lr={self.lr}"}

    def second_moment(self, v: Tensor, square: Tensor) -> Tensor:
        """Return the next ``v [d]``, given the last ``v`` and the square of the step."""
        return v + square


class Adam(Adagrad):
    """Adam with the strategy's step in place of a gradient (Reddi et al. 2021, arXiv 2003.00295, algorithm 2).

    As :class:`Adagrad`, but with ``v <- beta2 v + (1 - beta2) step^2``. With FedAvg this is FedAdam. The default ``lr``
    suits the images that come with fedsim and the default ``local.lr``; 0.1 is too large for them.

    Args:
        lr: eta, the server's rate. Tune it together with local.lr. It takes the place of strategy.server_lr.
        beta1: share of the old mean step m that is kept, in [0, 1).
        beta2: share of the old mean square v that is kept, in [0, 1).
        tau: added to the root of v. The smaller it is, the more the rates of the parameters differ.
    """

    def __init__(self, lr: float = 0.01, beta1: float = 0.9, beta2: float = 0.99, tau: float = 1e-3) -> None:
        super().__init__(lr, beta1, tau)
        self.beta2 = check_number("beta2", beta2, minimum=0, below=1)

    @override
    def second_moment(self, v: Tensor, square: Tensor) -> Tensor:
        return self.beta2 * v + (1 - self.beta2) * square


class Yogi(Adam):
    """Yogi with the strategy's step in place of a gradient (Reddi et al. 2021, arXiv 2003.00295, algorithm 2).

    As :class:`Adam`, but with ``v <- v - (1 - beta2) step^2 sign(v - step^2)``, so that ``v`` changes by at most
    ``step^2``. With FedAvg this is FedYogi.
    """

    @override
    def second_moment(self, v: Tensor, square: Tensor) -> Tensor:
        return v - (1 - self.beta2) * square * torch.sign(v - square)
