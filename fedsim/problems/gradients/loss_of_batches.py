"""Computes the loss of many examples from the forward passes of their batches."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction

import torch
from torch import Tensor, nn

from fedsim.problems.gradients.batch import Batch
from fedsim.problems.scoring.measures import Measure, joined, label_counts
from fedsim.problems.torch_modules.calls import Forward

ROUNDING = 1e-5
"""The largest relative difference between two ways to compute a loss that counts as rounding."""


class LossOfBatches:
    """The loss of ``count`` examples: the sum of :meth:`part` over their batches, multiplied by :meth:`factor`.

    This does not hold for a loss that :meth:`is_joint`, such as Cox's or a user's own weighted mean.
    """

    def __init__(self, loss: Measure, count: int) -> None:
        self._loss, self._count = loss, count
        self._weights: list[Fraction] = []
        # The total weight is only known after the last batch, so it is estimated from the first one with a label.
        # Fractions make the factor exactly 1 if all examples have the same weight.
        self._estimate = Fraction(0)
        self._kept: list[Forward] = []
        self._needs_check = not loss.by_example

    def part(self, batch: Batch, forward: Forward) -> Tensor:
        """Return the term of the next batch."""
        weight = Fraction(weight_in_mean(self._loss, forward.targets, shift=False))  # the call has shifted them
        self._weights.append(weight)
        self._estimate = self._estimate or weight * self._count / len(batch)
        if self._needs_check:
            self._kept.append(forward._replace(returned=None))
            self._loss_of = batch.loss_of  # the same for all batches
        return batch.loss_of(forward) * float(weight / (self._estimate or 1))

    def factor(self) -> float:
        """Return the factor for the sum of all parts."""
        return float(self._estimate / (sum(self._weights) or 1))

    def is_joint(self) -> bool:
        """Return whether the parts give another loss or gradient than all outputs at once."""
        if len(self._kept) < 2:
            return False
        outputs, total = self._leaves(), sum(self._weights) or 1
        of_parts = sum(
            self._loss_of(forward._replace(outputs=each.clone())) * float(weight / total)
            for forward, each, weight in zip(self._kept, outputs, self._weights, strict=True)
        )
        assert isinstance(of_parts, Tensor)
        whole = self.of_all_outputs(outputs)
        if not _are_close(of_parts, whole):
            return True
        if not whole.requires_grad:
            return False
        # Equal losses prove little: they occur with any weights if a model gives all examples the same outputs.
        gradients = (torch.autograd.grad(each, outputs) for each in (of_parts, whole))
        return not _are_close(*(torch.cat([part.flatten() for part in each]) for each in gradients))

    def of_all_outputs(self, outputs: Sequence[Tensor] | None = None) -> Tensor:
        """Return a joint loss, for the outputs of the batches or for others in their place."""
        outputs = outputs or [each.outputs for each in self._kept]
        all_outputs, all_targets = joined(list(zip(outputs, (each.targets for each in self._kept), strict=True)))
        return self._loss_of(Forward(all_outputs, all_targets, None, None))

    def output_gradients(self) -> tuple[Tensor, ...]:
        """Return the gradient of a joint loss with respect to the outputs of each batch."""
        outputs = self._leaves()
        return torch.autograd.grad(self.of_all_outputs(outputs), outputs)

    def _leaves(self) -> list[Tensor]:
        return [each.outputs.detach().requires_grad_(each.outputs.requires_grad) for each in self._kept]


def _are_close(first: Tensor, second: Tensor) -> bool:
    return bool((first - second).norm() <= ROUNDING * second.norm())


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
