"""Warns of a user's module that runs, but is not trained as it would be in its own program."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from fedsim.core.errors import warn_once
from fedsim.data.dataset import Dataset
from fedsim.problems.form_choice import given_form
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import difference, restoring, trial
from fedsim.problems.torch_modules.modules import evaluation_mode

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


def warn_of_renumbering(module: nn.Module, batch: Batch, data: Dataset) -> None:
    """Warn if a user's loss or step trains other outputs than the numbers of the labels name."""
    labels, form = given_form(data).values, batch._loss.form
    if not labels or (form and form.values) or not (remedy := how_to_keep_labels(module, batch, data)):
        return
    # A loss that only compares labels, as a contrastive one does, is the same for any numbers.
    classes = len(labels) - 1 - torch.arange(len(batch)) % 2
    ours, given = (trial(module, replace(batch, targets=each)) for each in (classes, torch.tensor(labels)[classes]))
    if difference(given, ours):
        warn_once(
            f"{data.name}: its labels are renumbered, so the label {labels[-1]} trains the output {len(labels) - 1}, "
            f"also in the saved model; {remedy}"
        )


def how_to_keep_labels(module: nn.Module, batch: Batch, data: Dataset) -> str:
    """Return the remedy if a module has an output for each number among the labels, and for others; else nothing."""
    labels = given_form(data).values if data.label_names else range(data.classes or 0)
    if data.targets != "classes" or not labels:
        return ""
    with suppress(Exception), restoring(module, batch._loss.function), evaluation_mode(module):
        outputs = batch.forward(module).outputs
        _, count = (module(batch.inputs.clone()) if outputs is None else outputs).shape  # a step need not return them
        if min(labels) >= 0 and count > max(*labels, len(labels)):
            return (
                f"to train output k with label k, pass classes={count} to Dataset.from_arrays, from_torch or the like"
            )
    return ""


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
