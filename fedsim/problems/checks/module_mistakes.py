"""Finds a user's module that runs, but is not trained as it would be in its own program."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.dataset import Dataset
from fedsim.problems.checks.form_choice import given_form
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import difference, restoring, trial
from fedsim.problems.torch_modules.modules import evaluation_mode

LOSSES_OF_LOGITS = ("cross_entropy", "weighted_cross_entropy", "binary", "discrete_hazard")

_SAME_VALUES = (
    "Alias", "Cat", "Clamp", "Clone", "Permute", "ReshapeAlias", "Select", "Slice", "Squeeze", "Stack", "T", "ToCopy",
    "Transpose", "UnsafeView", "Unsqueeze", "View",
)  # fmt: skip
"""The operations of autograd whose result has values of their arguments."""

_INSTEAD = {"Sigmoid": "for labels of 0 and 1 take loss=nn.BCELoss()", "Softmax": "take log_softmax"}


def warn_of_training_step(module: nn.Module) -> None:
    """Warn that the step of a LightningModule is not used."""
    if callable(getattr(module, "training_step", None)):
        warn_once(
            f"model: {type(module).__name__}.training_step is not called, only forward and problem.loss are; to train "
            "by it, take fedsim.StepProblem (problem=step)"
        )


def check_renumbering(module: nn.Module, batch: Batch, data: Dataset) -> None:
    """Reject a user's loss or step that trains other outputs than the numbers of the labels name."""
    labels, form = given_form(data).values, batch._loss.form
    if not labels or (form and form.values) or not (remedy := how_to_keep_labels(module, batch, data)):
        return
    # A loss that only compares labels, as a contrastive one does, is the same for any numbers.
    classes = len(labels) - 1 - torch.arange(len(batch)) % 2
    ours, given = (trial(module, replace(batch, targets=each)) for each in (classes, torch.tensor(labels)[classes]))
    if difference(given, ours):
        raise ConfigError(
            f"{data.name}: its labels are renumbered, so the label {labels[-1]} would train the output "
            f"{len(labels) - 1}, also in the saved model; {remedy}"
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
                f"to train output k with label k, pass classes={count} to Dataset.from_arrays or the like, or for a "
                f"file list 0 to {count - 1} in data.classes"
            )
    return ""


def check_logits(module: nn.Module, batch: Batch, loss: str) -> None:
    """Reject a module that gives a loss of logits the results of a sigmoid or softmax."""
    if loss not in LOSSES_OF_LOGITS:
        return
    nodes = []
    # No gradient is computed, so the graph need not keep the activations.
    without_activations = torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: torch.empty(0))
    for is_training in (False, True):  # the loss is also evaluated
        with suppress(Exception), restoring(module), evaluation_mode(module), torch.enable_grad(), without_activations:
            nodes.append(batch.forward(module.train(is_training)).outputs.grad_fn)
    for name, instead in _INSTEAD.items():
        if {name} in map(_last_operations, nodes):
            raise ConfigError(
                f"model: {type(module).__name__} ends in a {name.lower()}, but problem.loss={loss} and the metrics "
                f"take logits; remove the {name.lower()}, or {instead}"
            )


def _last_operations(node: Any) -> set[str]:
    """Return the names of the last operations that have changed the values at a node of autograd."""
    name = "" if node is None else node.name().partition("Backward")[0]
    if name not in _SAME_VALUES:
        return {name}
    return {each for earlier, _ in node.next_functions for each in _last_operations(earlier)}
