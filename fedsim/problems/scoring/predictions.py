"""Turns the outputs of a model into predictions, for metrics, attacks and local rules.

What outputs mean depends on the loss. With fedsim's losses they are *logits*: a score for each class along the last
axis, or one score for each label or for two classes, which is positive for "yes". A user's loss may take probabilities,
or the classes along another axis. :func:`predictions_for` finds this out by trying the loss.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from fedsim.core.errors import warn_once
from fedsim.data.labels import IGNORED


@dataclass(frozen=True)
class Predictions:
    """Returns the predictions for outputs of a model. The defaults are for fedsim's losses.

    Args:
        single_output: what the output is, if there is one for each target: a ``logit``; the ``probability`` of yes; or
            a ``number`` that is close to the class.
        classes: number of classes, for ``number``; 2 for labels.
        classes_first: whether outputs for sequences are ``[n, classes, positions]``, as torch's losses take them.
    """

    single_output: str = "logit"
    classes: int = 2
    classes_first: bool = False

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the most likely classes or labels, or the predicted numbers, in the shape of ``targets``."""
        logits = self.logits(outputs, targets)
        if targets.is_floating_point():
            return logits
        return logits > 0 if logits.shape == targets.shape else logits.argmax(-1)

    def are_right(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return for each example whether its class or all its labels are right; for a sequence the share of these."""
        is_right = self(outputs, targets) == targets
        if targets.dtype is torch.bool and targets.ndim == 2:
            return is_right.all(1)
        if targets.ndim > 1 and targets.dtype is torch.int64 and (targets == IGNORED).any():
            return is_right.double().flatten(1).sum(1) / (targets != IGNORED).flatten(1).sum(1).clamp_min(1)
        return is_right.double() if is_right.ndim == 1 else is_right.double().flatten(1).mean(1)

    def logits(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return outputs as fedsim's losses take them: in the shape of ``targets``, perhaps followed by the classes.

        Raises:
            ValueError: if the shapes do not fit. Otherwise torch could broadcast them to a wrong result.
        """
        if _is_single(outputs, targets):
            return self._single_logits(outputs.reshape(targets.shape))
        logits = outputs.movedim(1, -1) if self.classes_first else outputs
        if logits.shape[:-1] != targets.shape or targets.is_floating_point():
            raise ValueError(
                f"outputs {list(outputs.shape)} are no predictions of targets {list(targets.shape)}; give a metric of "
                "your own"
            )
        return logits

    def _single_logits(self, outputs: Tensor) -> Tensor:
        if self.single_output == "logit":
            return outputs
        values = outputs.double()
        if self.single_output == "probability":
            return values.clamp_min(1e-300).log() - (1 - values).clamp_min(1e-300).log()
        return values - 0.5 if self.classes == 2 else -(values[..., None] - torch.arange(self.classes).to(values)).abs()


def _is_single(outputs: Tensor, targets: Tensor) -> bool:
    """Whether there is one output for each target. The shapes may differ in axes of length 1."""
    return [size for size in outputs.shape if size != 1] == [size for size in targets.shape if size != 1]


def predictions_for(
    loss: Callable[[Tensor, Tensor], Any], outputs: Tensor, targets: Tensor, classes: int
) -> Predictions:
    """Return the predictions for a user's loss, by comparing its values for several forms of right outputs.

    Args:
        loss: the loss, a function of outputs and targets.
        outputs: outputs of the initial model for some examples.
        targets: the targets of these examples.
        classes: number of classes; ignored for labels and numbers.
    """
    if targets.is_floating_point():
        return Predictions()
    classes = 2 if targets.dtype is torch.bool else classes
    # Made-up targets, because those of a few examples may all be equal.
    wanted = (torch.arange(targets.numel()) % classes).reshape(targets.shape)

    def loss_at(values: Tensor) -> float:
        """Return the loss of outputs for the made-up targets; NaN if the loss does not take such outputs."""
        try:
            return float(loss(values.reshape(outputs.shape).to(outputs.dtype), wanted.to(targets.dtype)).mean())
        except Exception:  # user code may raise anything
            return math.nan

    if not _is_single(outputs, targets):
        if outputs.ndim < 3 or outputs.shape[:1] + outputs.shape[2:] != targets.shape:
            return Predictions()
        if outputs.shape[:-1] != targets.shape:
            return Predictions(classes_first=True)
        # There are as many classes as positions. With other targets in each example, the two forms differ.
        wanted = (wanted + torch.arange(len(wanted)).reshape(-1, *[1] * (wanted.ndim - 1)) + 1) // 2 % classes
        right = 0.01 + 0.9 * functional.one_hot(wanted, max(classes, outputs.shape[-1]))
        return Predictions(classes_first=loss_at(right.movedim(-1, 1)) < loss_at(right))
    exact = loss_at(wanted)
    if classes > 2:
        if not exact <= min(loss_at(wanted - 0.5), loss_at(wanted + 0.5)):
            warn_once(
                f"problem.loss: with one output for {classes} classes, fedsim's metrics take the class that is nearest "
                "to the output, but the loss is smallest elsewhere; give metrics of your own"
            )
        return Predictions("number", classes)
    # Only a loss of logits is smaller if the outputs for "no" are -1 instead of 0.
    signed, opposite = loss_at(2 * wanted - 1), loss_at(1 - 2 * wanted)
    if not math.isfinite(signed + opposite):
        return Predictions("probability")
    if signed > exact:
        return Predictions("number")
    # A loss of probabilities may clamp them, or become negative outside of their range.
    may_be_probability = signed == exact or signed < 0 <= exact
    return Predictions("probability" if may_be_probability and 0 <= outputs.min() <= outputs.max() <= 1 else "logit")
