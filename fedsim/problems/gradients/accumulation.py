"""Gradient accumulation: computes the gradient of a batch from those of its parts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext

import torch
from torch import Tensor

from fedsim.core import step_losses
from fedsim.data.labels import IGNORED
from fedsim.problems.scoring.losses import CrossEntropy
from fedsim.problems.scoring.measures import Measure, label_counts

__all__: list[str] = []


def weight_in_mean(loss: Measure, targets: Tensor, shift: bool) -> float:
    """Return the number by which the mean loss of a batch divides: its labels, or the weights of their classes."""
    targets, function = targets[:, 1:] if shift else targets, loss.function
    if isinstance(function, CrossEntropy) and function.weights is not None and not function.by_example:
        return float(torch.tensor(function.weights)[targets[targets != IGNORED].cpu()].sum())
    return float(label_counts(targets).sum())


def accumulated(x: Tensor, parts: Sequence[tuple[float, Callable[[], Tensor]]]) -> Tensor:
    """Return the weighted mean of gradients at ``x [d]``, given the weight of each and a function that computes it."""
    total, collector = sum(weight for weight, _ in parts), step_losses.wanted()
    if not total:  # a rule's own loss may have a gradient without any label
        return parts[0][1]()
    mean, loss = torch.zeros_like(x, dtype=torch.promote_types(x.dtype, torch.float32)), 0.0
    for weight, gradient in (each for each in parts if each[0]):
        of_part = step_losses.StepLosses(1)
        of_part.rows_in_step = 1
        with step_losses.collecting(of_part) if collector else nullcontext():
            mean.add_(gradient(), alpha=weight / total)
        loss += (of_part.means()[0] or 0) * weight / total
    if collector:
        collector.add(torch.tensor(loss, device=x.device))
    return mean.to(x.dtype)
