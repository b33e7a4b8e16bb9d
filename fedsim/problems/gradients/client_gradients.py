"""Computes gradients on the batches of one client: at once, in parts, or from a frozen backbone's kept features."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedsim.client.context import ExampleChange
from fedsim.core.tensors import step_losses
from fedsim.data.batching.batches import copied
from fedsim.problems.gradients.batch import Batch, Objective
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.gradients.loss_of_batches import weight_in_mean
from fedsim.problems.unpadded.call import UnpaddedCall

PART_KEY = 0x85EBCA6B
"""Changes the seed of a step, so that the parts of a batch draw different numbers."""

_GradientOfPart = Callable[[Tensor | None, int, Any, Tensor], Tensor]
"""Returns a gradient, given the positions of some examples, a seed, and the inputs and targets at these positions."""


class ClientGradients(NamedTuple):
    """The gradients of one client's loss. The methods take the arguments of :meth:`fedsim.Problem.gradient`."""

    gradients: Gradients
    client: int
    read: Callable[..., tuple[Any, Tensor]]
    """Returns the client's inputs and targets, given a ``batch`` and, in training, the ``seed`` of the step."""
    samples: NDArray[np.int64]
    """The number of training examples of each client, ``[clients]``."""
    draws_random_numbers: bool
    micro_batch: int | None

    def gradient(self, x: Tensor, batch: Tensor | None, seed: int) -> Tensor:
        """Return the gradient of the problem's loss, by the fastest way."""

        def of_part(positions: Tensor | None, seed: int, inputs: Any, targets: Tensor) -> Tensor:
            return self.gradients.gradient(x, inputs, targets, self._seed_of_module(seed), self._faster_loss(positions))

        return self._accumulated(x, batch, seed, of_part)

    def gradient_parts(self, x: Tensor, batch: Tensor | None, seed: int) -> list[Tensor]:
        """Return :meth:`gradient` as consecutive parts of the vector; only without ``micro_batch``."""
        inputs, targets = self.read(batch, seed)
        return self.gradients.gradient_parts(x, inputs, targets, self._seed_of_module(seed), self._faster_loss(batch))

    def descend(self, x: Tensor, batch: Tensor | None, seed: int, lr: float) -> None:
        """Make the step ``x <- x - lr * gradient`` in place; only without ``micro_batch``."""
        inputs, targets = self.read(batch, seed)
        self.gradients.descend(x, inputs, targets, lr, self._seed_of_module(seed), self._faster_loss(batch))

    def by_autograd(
        self, x: Tensor, batch: Tensor | None, seed: int, objective: Objective | None, change: ExampleChange | None
    ) -> Tensor:
        """Return the gradient of ``objective`` unless it is None, and for inputs that ``change`` has changed."""

        def of_part(_: Tensor | None, seed: int, inputs: Any, targets: Tensor) -> Tensor:
            if batch is None:  # the problem keeps a client's examples, and a rule may change them in place
                inputs, targets = copied((inputs, targets))
            # A rule's own loss may draw random numbers, even if the module does not.
            own_seed = self._seed_of_module(seed) if objective is None else seed
            return self.gradients.by_autograd(x, inputs, targets, own_seed, objective, change)

        return self._accumulated(x, batch, seed, of_part)

    def _accumulated(self, x: Tensor, batch: Tensor | None, seed: int, of_part: _GradientOfPart) -> Tensor:
        """The gradient of a batch, as the mean over its parts if it is larger than ``micro_batch``."""
        if self.micro_batch is None:
            return of_part(batch, seed, *self.read(batch, seed))
        if batch is None:
            batch = torch.arange(int(self.samples[self.client]))
        flat, parts = self.gradients.flat, []
        for number, positions in enumerate(torch.split(batch, self.micro_batch)):
            own_seed = seed ^ (number * PART_KEY)
            inputs, targets = self.read(positions, own_seed)
            weight = 0.0
            if len(targets):
                weight = weight_in_mean(flat.loss, targets, flat.call.shift)
            parts.append((weight, partial(of_part, positions, own_seed, inputs, targets)))
        return _weighted_mean(x, parts)

    def _seed_of_module(self, seed: int) -> int | None:
        """The seed of a step; None if the module draws nothing, so that no generator has to be seeded."""
        if self.draws_random_numbers:
            return seed
        return None

    def _faster_loss(self, batch: Tensor | None) -> Objective | None:
        """The problem's loss of a batch from kept features, or without padding; None for the plain forward pass."""
        features, unpadded = self.gradients.features, self.gradients.unpadded
        if features is not None:
            return partial(features.loss, self.gradients.flat, self.client, batch, self.read)
        if unpadded is not None:
            return partial(_unpadded_loss, unpadded)
        return None


def _unpadded_loss(call: UnpaddedCall, module: nn.Module, batch: Batch) -> Tensor:
    return batch.loss_of(call.for_loss(module, batch.inputs, batch.targets))


def _weighted_mean(x: Tensor, parts: Sequence[tuple[float, Callable[[], Tensor]]]) -> Tensor:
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
