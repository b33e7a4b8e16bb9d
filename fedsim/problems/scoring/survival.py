"""Losses and the metric of survival data. Targets are ``[n, 2]``: the duration, and 1 if it ended with the event."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from fedsim.core.checks import check_int, check_number
from fedsim.core.errors import ListForNumberError
from fedsim.core.tensors.device_copies import constants
from fedsim.problems.scoring.concordance import concordance
from fedsim.problems.scoring.measures import Measure

INTERVALS, MAXIMUM_INTERVALS = 10, 1000
"""The default and the largest number of intervals of the discrete hazard."""


def cox(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cox's negative partial log-likelihood of a batch, the mean over its events; 0 without any.

    With one output ``f`` for each example, an event ``i`` adds ``log sum_j exp(f_j) - f_i``, over the examples ``j``
    whose duration is at least that of ``i``. This is Breslow's rule for ties.
    """
    durations, order = (-targets[:, 0]).sort(stable=True)
    scores, events = outputs.reshape(len(targets))[order], targets[order, 1]
    last_at_risk = torch.searchsorted(durations, durations, right=True) - 1
    return ((scores.logcumsumexp(0)[last_at_risk] - scores) * events).sum() / events.sum().clamp_min(1)


def discrete_hazard(outputs: Tensor, targets: Tensor, ends: Sequence[float] = ()) -> Tensor:
    """The sum of binary cross-entropies over the intervals that each example has entered, ``[n]``.

    An output is the logit of the event in one interval, which includes its end. After the last of the ``ends``, a
    duration counts as censored.
    """
    durations, events = targets[:, :1], targets[:, 1:]
    limits = constants([-1, *ends], targets.device, targets.dtype)
    has_entered = durations > limits[:-1]
    is_event = events * (durations <= limits[1:])
    return ((functional.softplus(outputs) - is_event * outputs) * has_entered).sum(1)


def survival_curves(logits: Tensor) -> Tensor:
    """Return the probability of no event up to the end of each interval, ``[n, intervals]``."""
    return functional.logsigmoid(-logits.double()).cumsum(1).exp()


def risks(outputs: Tensor) -> Tensor:
    """Return a single output as it is, or else the mean over the intervals of the probability of an event so far."""
    rows = outputs.reshape(len(outputs), -1)
    return rows[:, 0].double() if rows.shape[1] == 1 else 1 - survival_curves(rows).mean(1)


def c_index(outputs: Tensor, targets: Tensor) -> float:
    """Harrell's C of the :func:`risks`, see :func:`~fedsim.problems.scoring.concordance.concordance`."""
    return concordance(risks(outputs).numpy(), *targets.double().numpy().T)


COX = Measure("cox", cox, ("survival",), by_example=False)

SURVIVAL_LOSSES = {"cox": COX, "discrete_hazard": Measure("discrete_hazard", discrete_hazard, ("survival",))}

INSTEAD_OF_COX = "set problem.loss=discrete_hazard"
"""The remedy wherever the losses of single examples are needed."""


def hazard_loss(ends: tuple[float, ...]) -> Measure:
    """Return the discrete hazard's loss for intervals with these ends."""
    return Measure("discrete_hazard", partial(discrete_hazard, ends=ends), ("survival",))


def check_intervals(intervals: Any) -> int | list[float] | None:
    """Return the setting ``intervals``: None, their number, or their ends."""
    if isinstance(intervals, str) or not isinstance(intervals, (Sequence, np.ndarray)):
        return None if intervals is None else check_int("intervals", intervals, minimum=1, maximum=MAXIMUM_INTERVALS)
    ends = [check_number("intervals", each, minimum=0) for each in intervals]
    if not 0 < len(ends) <= MAXIMUM_INTERVALS or any(early >= late for early, late in pairwise(ends)):
        raise ListForNumberError(
            f"intervals={list(intervals)}: must be a number, or increasing ends such as [365,730,1825]"
        )
    return ends


def equal_intervals(targets: Tensor, count: int) -> tuple[float, ...]:
    """Return the ends of at most ``count`` intervals with about equal numbers of events."""
    times = targets[targets[:, 1] > 0, 0].numpy()
    return tuple(np.unique(np.quantile(times, np.arange(1, count + 1) / count, method="inverted_cdf")).tolist())
