"""Plain SGD, the base class of the optimizers of local steps, and Nesterov's momentum."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from typing_extensions import override

from fedsim.core.checks import check_number
from fedsim.core.settings.arguments import Recorded
from fedsim.core.vectors import Layout

SGD_RATE = 0.1

Memory = dict[str, Tensor]
"""The tensors ``[n, ...]`` that an optimizer keeps from one step to the next, by name. Each client has a row."""


def rate_with_momentum(rate: float, momentum: Any) -> float:
    """Return a default rate times ``1 - momentum``, because momentum makes the steps longer by the inverse factor."""
    if not (isinstance(momentum, (float, int)) and 0 < momentum < 1):  # the local rule rejects a wrong value
        return rate
    return float(f"{rate * (1 - momentum):.12g}")  # 0.01, and not 0.009999999999999998


class LayerInputs(NamedTuple):
    """The position of a linear layer ``W x + b`` in the parameter vector, and the layer's mean input over a batch."""

    weight: int
    """The index at which ``W [outputs, inputs]`` begins."""
    bias: int
    """The index at which ``b [outputs]`` begins."""
    outputs: int
    """The number of outputs."""
    mean: Tensor
    """The mean input of each client, ``[n, inputs]``."""


class ModelCopies(Protocol):
    """Makes the objects that an optimizer of torch is given. No forward pass uses them."""

    def parameters_at(self, x: Tensor) -> list[nn.Parameter]:
        """Return new trained parameters with the values ``x [d]``."""

    def module_with(self, parameters: Sequence[nn.Parameter]) -> nn.Module:
        """Return a copy of the model that has these parameters."""


@dataclass
class Optimizer(Recorded):
    """SGD: the direction is the gradient itself. Base class of the other optimizers."""

    largest_lr: ClassVar[float] = math.inf
    """A run with a larger learning rate starts with a warning."""
    trains_alone: ClassVar[bool] = False
    """True if clients are trained one by one, because the memory of several would be too large."""
    reads_layers: ClassVar[bool] = False
    """True if :meth:`direction` takes a fourth argument, the :class:`LayerInputs` of all layers."""
    needs_model_parameters: ClassVar[bool] = False
    """True if it can train only the parameters of the whole model, and a client cannot keep its memory."""

    @property
    def default_lr(self) -> float | None:
        """The learning rate of a run that states none; None if the optimizer has none."""
        return SGD_RATE

    def start(self, x: Tensor) -> Memory:
        """Return the memory before the first step, given the parameters ``x [n, d]``."""
        return {}

    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        """Return the direction ``[n, d]`` of one step.

        Args:
            gradient: ``[n, d]``; must not be changed in place.
            x: the parameters before the step, ``[n, d]``; must not be changed in place.
            memory: the memory of these ``n`` clients. Assign to an entry to change it.
        """
        return gradient

    def fused_step(self, gradient: Tensor, x: Tensor, memory: Memory, lr: Tensor) -> Tensor | None:
        """Return ``x - lr * direction(...)`` as a new tensor, if there is faster code for it; otherwise do nothing.

        Args:
            gradient: ``[k, d]``, of the first ``k`` clients. Only their rows of the result and of ``memory`` change.
            x: the parameters before the step, ``[n, d]``.
            memory: the memory of all ``n`` clients, which is changed in place.
            lr: learning rates, ``[n, 1]``.
        """
        return None

    def _step_with_copies(
        self, gradient: Tensor, x: Tensor, memory: Memory, ctx: Any, local_lr: float | list[float]
    ) -> Tensor | None:
        """As :meth:`fused_step`, given the context of the local rule and its setting ``lr``."""
        return self.fused_step(gradient, x, memory, ctx.lr)

    def _code_objects(self) -> list[object]:
        """Return the objects and functions whose code makes the steps."""
        return [self]

    def flops_per_step(self, layout: Layout) -> float:
        """Return the floating-point operations of the matrix products in :meth:`direction`, for one client."""
        return 0


@dataclass
class Nesterov(Optimizer):
    """Nesterov's momentum in the form of ``torch.optim.SGD``, with ``v = 0`` at first::

        v <- momentum v + g
        x <- x - lr (g + momentum v)

    Args:
        momentum: share of the velocity that remains after a step, in [0, 1).
    """

    default_lr = 0.01

    momentum: float = 0.9

    def __post_init__(self) -> None:
        self.momentum = check_number("momentum", self.momentum, minimum=0, below=1)

    @override
    def start(self, x: Tensor) -> Memory:
        return {"v": torch.zeros_like(x)}

    @override
    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        memory["v"] = self.momentum * memory["v"] + gradient
        return gradient + self.momentum * memory["v"]
