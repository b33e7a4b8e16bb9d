"""Gradient accumulation: computes the gradient of a batch from those of its parts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.tensors import step_losses
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.scoring.measures import Measure, label_counts

PART_KEY = 0x85EBCA6B
"""Changes the seed of a step, so that the parts of a batch draw different numbers."""

ReadBatch = Callable[[Tensor | None, int], tuple[Any, Tensor]]
"""Returns the inputs and targets at some positions among a client's examples, given a seed."""

BatchGradient = Callable[[Tensor | None, int, Any, Tensor], Tensor]
"""Returns a gradient, given the arguments of :data:`ReadBatch` followed by its results."""


def in_parts(
    x: Tensor, flat: FlatModule, parts: Sequence[Tensor], seed: int, read: ReadBatch, gradient: BatchGradient
) -> Tensor:
    """Return the gradient at ``x [d]`` of a batch whose positions are divided into ``parts``."""
    weighted = []
    for number, positions in enumerate(parts):
        own_seed = seed ^ (number * PART_KEY)
        inputs, targets = read(positions, own_seed)
        weight = 0.0
        if len(targets):
            weight = weight_in_mean(flat.loss, targets, flat.call.shift)
        weighted.append((weight, partial(gradient, positions, own_seed, inputs, targets)))
    return accumulated(x, weighted)


def weight_in_mean(loss: Measure, targets: Tensor, shift: bool) -> float:
    """Return the number by which the mean loss of a batch divides: its labels, or the weights of their classes."""
    if targets.dtype is not torch.int64:
        return float(targets.numel())
    function = loss.function
    if shift:
        targets = targets[:, 1:]
    if (type(function) is nn.CrossEntropyLoss or type(function) is nn.NLLLoss) and function.reduction == "mean":
        labels = targets[targets != function.ignore_index].cpu()
        return float(len(labels) if function.weight is None else function.weight.cpu().double()[labels].sum())
    if targets.ndim == 1:  # counting would wait for a GPU
        return float(len(targets))
    return float(label_counts(targets).sum())


def accumulated(x: Tensor, parts: Sequence[tuple[float, Callable[[], Tensor]]]) -> Tensor:
    """Return the weighted mean of gradients at ``x [d]``, given the weight of each and a function that computes it."""
    total, collector = sum(weight for weight, _ in parts), step_losses.wanted()
    if not total:  # a rule's own loss may have a gradient without any label
        return parts[0][1]()
    mean = torch.zeros_like(x, dtype=torch.promote_types(x.dtype, torch.float32))
    loss = x.new_zeros((), dtype=torch.float64)
    for weight, gradient in (each for each in parts if each[0]):
        of_part = step_losses.StepLosses(1)
        of_part.rows_in_step = 1
        with step_losses.collecting(of_part) if collector else nullcontext():
            mean.add_(gradient(), alpha=weight / total)
        loss.add_(of_part.of_only_step(), alpha=weight / total)
    if collector:
        collector.add(loss.to(torch.get_default_dtype()))
    return mean.to(x.dtype)
