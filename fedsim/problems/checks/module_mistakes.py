"""Finds a user's module that runs, but is not trained as it would be in its own program."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

from fedsim.core.errors import ConfigError, warn_once
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import restoring
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.torch_modules.modules import evaluation_mode

_SAME_VALUES = (
    "Alias", "Cat", "Clamp", "Clone", "Permute", "ReshapeAlias", "Select", "Slice", "Squeeze", "Stack", "T", "ToCopy",
    "Transpose", "UnsafeView", "Unsqueeze", "View",
)  # fmt: skip
"""The operations of autograd whose result has values of their arguments."""

_INSTEAD = {"Sigmoid": ", or for labels of 0 and 1 take loss=nn.BCELoss()", "Softmax": ", or take log_softmax"}


def warn_of_training_step(module: nn.Module) -> None:
    """Warn that the step of a LightningModule is not used."""
    if callable(getattr(module, "training_step", None)):
        warn_once(
            f"model: {type(module).__name__}.training_step is not called, only forward and problem.loss are; to train "
            "by it, take fedsim.StepProblem (problem=step)"
        )


def check_logits(module: nn.Module, batch: Batch, loss: Measure) -> None:
    """Reject a module that gives a loss of logits the results of a sigmoid, of its logarithm, or of a softmax."""
    if not (endings := _wrong_endings(loss)):
        return
    nodes = []
    # No gradient is computed, so the graph need not keep the activations.
    without_activations = torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: torch.empty(0))
    for is_training in (False, True):  # the loss is also evaluated
        with suppress(Exception), restoring(module), evaluation_mode(module), torch.enable_grad(), without_activations:
            nodes.append(batch.forward(module.train(is_training)).outputs.grad_fn)
    for name in endings:
        if {name} in map(_last_operations, nodes):
            raise ConfigError(
                f"model: {type(module).__name__} ends in a {name.lower()}, but problem.loss={loss.name} and the "
                f"metrics take logits; remove the {name.lower()}{_INSTEAD.get(name, '')}"
            )


def _wrong_endings(loss: Measure) -> list[str]:
    """Return the operations whose results are no logits for a loss.

    Those of a log-sigmoid are never positive, so they always say no. Cross-entropy only compares them, and can learn.
    """
    if not loss.is_named:
        is_binary = isinstance(loss.function, nn.BCEWithLogitsLoss) or loss.function is binary_cross_entropy_with_logits
        return ["LogSigmoid"] if is_binary else []
    if loss.name in ("binary", "discrete_hazard"):
        return ["Sigmoid", "Softmax", "LogSigmoid"]
    return ["Sigmoid", "Softmax"] if loss.name in ("cross_entropy", "weighted_cross_entropy") else []


def _last_operations(node: Any) -> set[str]:
    """Return the names of the last operations that have changed the values at a node of autograd."""
    name = "" if node is None else node.name().partition("Backward")[0]
    if name == "Log" and _last_operations(node.next_functions[0][0]) == {"Sigmoid"}:
        return {"LogSigmoid"}
    if name not in _SAME_VALUES:
        return {name}
    return {each for earlier, _ in node.next_functions for each in _last_operations(earlier)}
