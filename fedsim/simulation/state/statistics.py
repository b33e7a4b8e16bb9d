"""Combines the running statistics that clients send, such as BatchNorm's means and variances.

The strategy's formula for parameters is not used for them. It may extrapolate, for example with momentum or server
steps longer than 1, so that variances could become negative.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from math import prod
from typing import Any

import torch
from torch import Tensor

from fedsim.aggregation import Mean
from fedsim.aggregation.robust import Flag, Median, weighted_median
from fedsim.core.vectors import Layout, weighted_sum, widened


def of_widest_holders(
    old: Tensor, sent: Sequence[Tensor], masks: Sequence[Tensor | None], weights: Sequence[float]
) -> Tensor:
    """Return statistics ``[b]`` of which each is the weighted mean over the widest of the narrow models that hold it.

    The units of a narrower model add fewer inputs, so their means and variances are not those of the whole model.

    Args:
        old: the statistics of the current model, which stay where no update holds them.
        sent: the statistics that each update holds.
        masks: which these are, ``[b]``; None for all.
        weights: the weight of each update.
    """
    new = widened(old).clone()
    for size in sorted({len(each) for each in sent}):
        total, holders = torch.zeros_like(new), torch.zeros_like(new)
        for values, mask, weight in zip(sent, masks, weights, strict=True):
            if len(values) == size:
                held = slice(None) if mask is None else mask
                total[held] += weight * widened(values)
                holders[held] += weight
        new = torch.where(holders > 0, total / holders, new)
    return new


class RunningStatistics:
    """Computes the ``b`` running statistics of each new model of a run.

    They are the weighted mean of the clients' statistics ``s_i``. With another aggregation rule than the mean::

        m + rule(s_i - m), within the smallest and the largest s_i          m: the median of the s_i

    Rules are made for updates, which lie around 0. A rule that clips the ``s_i`` themselves would shrink all variances,
    and one that clips their changes would need thousands of rounds to reach a variance of 10000. A user's rule gets
    vectors of the model's size, with zeros for the parameters. With ``aggregator=flag``, the result is ``m``.

    Args:
        layout: layout of the model.
        aggregator: the strategy's rule, before its first call.
    """

    def __init__(self, layout: Layout, aggregator: Mean) -> None:
        self._layout = layout
        self._variances: list[slice] = []
        """The places of variances among the statistics."""
        end = layout.statistics - layout.size
        for name, shape in zip(layout.names, layout.shapes, strict=True):
            start, end = end, end + prod(shape)
            if start >= 0 and name.endswith("running_var"):
                self._variances.append(slice(start, end))
        self._rule: Mean | None = None
        """A copy of the rule, because its state for parameters must not change; None for the mean."""
        if layout.statistics and type(aggregator).__call__ is not Mean.__call__:
            # Flag does not shorten updates, and a variance in other units is thousands of times too large.
            is_flag = isinstance(aggregator, Flag) and not aggregator.redefines(Flag, "combine")
            self._rule = Median() if is_flag else copy.deepcopy(aggregator)
        self._unrounded: Tensor | None = None
        """The last result in float32 or better. In bfloat16, a small ``share`` would never change the statistics."""

    def update(self, old: Tensor, sent: Sequence[Tensor], weights: Sequence[float], share: float) -> Tensor:
        """Return the next statistics ``[b]``.

        Args:
            old: the statistics of the current model, ``[b]``.
            sent: the statistics of each update, ``[b]``.
            weights: the weight of each update; their sum is 1, or 0 if there is no update of a client with examples.
            share: weight of all updates together, in (0, 1]. The old statistics have the rest.
        """
        if not any(weights):
            return old
        sent = [self._valid(each) for each in sent]
        if self._rule is not None:
            sent, weights = [self._by_rule(self._rule, sent, weights)], [1.0]
        weights = [share * weight for weight in weights]
        last = widened(old) if self._unrounded is None else self._unrounded
        last = torch.where(last.isfinite(), last, sent[0])  # a running minimum starts at infinity
        self._unrounded = self._valid(weighted_sum([last, *sent], [1 - sum(weights), *weights]))
        return self._unrounded.to(old.dtype)

    def _valid(self, statistics: Tensor) -> Tensor:
        """Return a copy in float32 or better without negative variances, which a node of a deployment may send."""
        valid = widened(statistics).clone()
        for place in self._variances:
            valid[place].clamp_min_(0)
        return valid

    def _by_rule(self, rule: Mean, sent: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        values = torch.stack([each for each, weight in zip(sent, weights, strict=True) if weight]).double()
        weights = [weight for weight in weights if weight]
        median = weighted_median(values, values.new_tensor(weights))
        differences = values - median
        if type(rule).__module__ != Median.__module__:  # a user's rule may rely on the size and dtype of the model
            parameters = self._layout.size - self._layout.statistics
            differences = torch.nn.functional.pad(differences.to(self._layout.dtype), (parameters, 0))
        combined = median + rule(list(differences), weights)[-len(median) :]
        return combined.clamp(values.amin(dim=0), values.amax(dim=0)).to(sent[0].dtype)

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`. Its objects are shared with the run, not copied."""
        return {"rule": self._rule, "unrounded": self._unrounded}

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`."""
        self._rule, self._unrounded = snapshot["rule"], snapshot["unrounded"]
