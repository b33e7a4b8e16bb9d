"""Warns of a user's module that runs, but is not trained as it would be in its own program."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch
from torch import nn

from fedsim.core.errors import warn_once
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import restoring
from fedsim.problems.torch_modules.modules import evaluation_mode

__all__: list[str] = []

LOSSES_OF_LOGITS = ("cross_entropy", "weighted_cross_entropy", "binary", "discrete_hazard")

_SAME_VALUES = (
    "Alias", "Clone", "Permute", "ReshapeAlias", "Select", "Slice", "Squeeze", "T", "ToCopy", "Transpose", "UnsafeView",
    "Unsqueeze", "View",
)  # fmt: skip
"""The operations of autograd whose result has values of their argument."""


def warn_of_training_step(module: nn.Module) -> None:
    """Warn that the step of a LightningModule is not used."""
    if callable(getattr(module, "training_step", None)):
        warn_once(
            f"model: {type(module).__name__}.training_step is not called, only forward and problem.loss are; to train "
            "by it, take fedsim.StepProblem (problem=step)"
        )


def warn_of_sigmoid(module: nn.Module, batch: Batch, loss: str) -> None:
    """Warn if a loss of logits gets the results of a sigmoid."""
    if loss in LOSSES_OF_LOGITS and _ends_in_sigmoid(module, batch):
        warn_once(
            f"model: {type(module).__name__} ends in a sigmoid, but problem.loss={loss} and the metrics take logits; "
            "remove the sigmoid, or for labels of 0 and 1 take loss=nn.BCELoss() "
            "('problem.loss={_target_: torch.nn.BCELoss}')"
        )


def _ends_in_sigmoid(module: nn.Module, batch: Batch) -> bool:
    """Return whether the last operation that has changed the values of a module's outputs is a sigmoid."""
    node: Any = None
    # No gradient is computed, so the graph need not keep the activations.
    without_activations = torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: torch.empty(0))
    with suppress(Exception), restoring(module), evaluation_mode(module), torch.enable_grad(), without_activations:
        node = batch.forward(module).outputs.grad_fn
    while node is not None and node.name().partition("Backward")[0] in _SAME_VALUES:
        node = node.next_functions[0][0]
    return node is not None and node.name().startswith("SigmoidBackward")
