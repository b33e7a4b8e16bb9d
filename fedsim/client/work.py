"""What a device computes in a task, as :meth:`LocalSGD.planned_work` states it for times that follow from FLOPs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from torch import Tensor

from fedsim.core.vectors import Layout

KINDS = ("gradient", "private_gradient", "shared_gradient", "input_gradient", "loss")

LOSSES_IN_GRADIENT = 3
"""So many forward passes cost as much as a gradient, unless their FLOPs are counted."""


class Work(NamedTuple):
    """Passes of the model over batches, or other arithmetic."""

    kind: str = "gradient"
    """What a pass computes: the ``gradient`` of all trained parameters; ``private_gradient`` or ``shared_gradient``,
    that of these parameters alone; ``input_gradient``, that of the examples; or the ``loss``, a forward pass."""
    batches: float = 0
    """Number of passes."""
    examples: float = 0
    """Number of examples in all passes together."""
    flops: float = 0
    """Floating-point operations outside of the model."""


class PlannedTask(NamedTuple):
    """A task before it is trained."""

    client: int
    samples: int
    """Number of the client's training examples."""
    steps: int
    examples: int
    """Number of examples in the mini-batches of all steps."""
    gradients_per_step: float
    """:attr:`LocalSGD.gradients_per_step`, without those that a subclass has stated as other work."""
    extra_gradients: int
    """The same for :meth:`LocalSGD.extra_gradients`."""
    layout: Layout
    """The tensors that the task trains."""
    message: Mapping[str, Tensor]
    """The tensors that the strategy sends beside the model. It is empty for the usual task of a client, from which
    expected times are computed."""
    has_state: bool
    """Whether an earlier task has changed the client's state."""
    directions: int = 1
    """How often a step calls :meth:`LocalSGD.direction` of the base classes, see :meth:`repeated`."""

    def in_steps(self, kind: str, count: float = 1) -> Work:
        """Return ``count`` passes over the mini-batch of each step."""
        return Work(kind, count * self.steps, count * self.examples)

    def over_all(self, kind: str, count: float = 1) -> Work:
        """Return ``count`` passes over all examples of the client."""
        return Work(kind, count * min(self.samples, 1), count * self.samples)

    def repeated(self, times: int) -> PlannedTask:
        """Return the task for ``super()`` in a rule that calls ``super().direction`` so many times in a step."""
        return self._replace(gradients_per_step=self.gradients_per_step / times, directions=self.directions * times)
