"""Weights and weighted means of updates, and the base class of all aggregation rules."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import wraps
from operator import mul
from typing import Any, ClassVar, TypeVar, cast

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.aggregation.verdicts import note_weighted
from fedsim.client import LocalSGD
from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable
from fedsim.core.vectors import weighted_sum
from fedsim.federation import Federation, Reply
from fedsim.problems.base import WEIGHTINGS

_Method = TypeVar("_Method", bound=Callable[..., Tensor])


def reply_weights(replies: Sequence[Reply], weighting: str) -> list[float]:
    """Return the weight of each reply. The weights have the sum 1; clients without examples have the weight 0.

    Args:
        replies: updates of clients with ``n_i`` training examples.
        weighting: ``"samples"`` for the weights ``n_i / sum_j n_j``, ``"uniform"`` for equal weights.

    Raises:
        ConfigError: for a reply that was passed to ``fed.reject``.
    """
    note_weighted(replies)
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
    return task_seconds(fed, job, with_counted_passes=True)


def task_seconds(fed: Federation, job: LocalSGD, with_counted_passes: bool) -> NDArray[np.float64]:
    """Return :func:`expected_task_seconds`, or only that of the declared work, which never needs a trial step."""
    job.require_known_duration()
    ids = np.arange(fed.clients)
    steps = job.local_steps(ids, fed.samples)
    gradients = steps * job.gradients_per_step + job.extra_gradients(fed.samples)
    if with_counted_passes:
        gradients = gradients + fed._further_gradients(job, steps)
    return np.maximum(fed.expected_seconds(ids, gradients), 1e-9)


def share_by_speed(fed: Federation, job: LocalSGD, sizes: Sequence[float]) -> NDArray[Any]:
    """Return one of ``sizes`` for each client, ``[clients]``: equal shares, with larger sizes for faster devices.

    Devices are compared by the expected duration of the same work, the mean task of ``job``, including the transfers.
    Clients without examples do not count, and equal devices are in a random order.
    """
    ids = np.flatnonzero(fed.samples)
    gradients = max(1, round(float(job.local_steps(ids, fed.samples[ids]).mean()) * job.gradients_per_step))
    fastest_first = ids[np.lexsort((fed.rng("shares", ids).uniform(), fed.expected_seconds(ids, gradients)))]
    descending = np.sort(sizes)[::-1]
    shared = np.full(fed.clients, descending[-1])
    shared[fastest_first] = descending[np.arange(len(ids)) * len(descending) // len(ids)]
    return shared


class Mean(Overridable, Recorded):
    """The weighted mean of updates. Base class of all aggregation rules (:mod:`fedsim.aggregation.robust`).

    A rule may have state, so each run needs another object.
    """

    default_weighting: ClassVar[str] = "samples"
    """What ``weighting="auto"`` means for a strategy with this rule."""
    redrawn: bool = False
    """Whether the clients of this round were drawn again, because the first random draw had selected none. Strategies
    set it for :class:`~fedsim.communication.privacy.PrivateMean`, which must not use the updates of a second draw."""
    _unpublished_means = 0
    """The number of calls, less that of the published models. It shows whether a strategy calls the rule."""
    works_on_any_device: ClassVar[bool] = True
    """As in :class:`fedsim.Strategy`: a subclass does not inherit this."""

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


def counting_results(method: _Method) -> _Method:
    """Decorate the ``__call__`` of a rule, so that a run notices a model that was computed without it."""

    @wraps(method)
    def call(self: Mean, /, *args: Any, **kwargs: Any) -> Tensor:
        before = self._unpublished_means  # a call of `super()` must not count again
        result = method(self, *args, **kwargs)
        vars(self)["_unpublished_means"] = before + 1
        return result

    vars(call)["counts_results"] = True
    return cast(_Method, call)
