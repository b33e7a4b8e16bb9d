"""Finds out which of the faster ways in :mod:`fedsim.problems.gradients.gradients` a problem can take."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.func import functional_call

from fedsim.problems.checks.copy_checks import CopyCheck
from fedsim.problems.examples.client_examples import ClientExamples
from fedsim.problems.gradients.backbone import frozen_weights
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.gradients.kept_features import FrozenBackbone
from fedsim.problems.gradients.stackable import StackableModule
from fedsim.problems.manual_layers.chains import Chain
from fedsim.problems.preparing.model_settings import ModelSettings
from fedsim.problems.scoring.measures import has_ignored
from fedsim.problems.scoring.output_kinds import is_loss_of_kind
from fedsim.problems.torch_modules.modules import has_gradient_hooks

TrainingRows = Callable[[NDArray[np.int64]], Tensor]
"""The method ``training_rows`` of a problem."""


class LayerChoice(NamedTuple):
    """The result of the search for layers whose gradients need no autograd."""

    gradients: Gradients
    obstacle: str
    """Why there are none, as the end of a sentence with "because"; empty if there are."""


def find_layers(
    gradients: Gradients,
    settings: ModelSettings,
    examples: ClientExamples,
    classes: int,
    channels_last: bool,
    has_own_gradients: bool,
) -> LayerChoice:
    """Look for the layers of a module: in a sequence, or else by tracing the user's class.

    Args:
        gradients: has the module.
        settings, examples: those of the problem.
        classes: the number of classes, if the examples have some.
        channels_last: the setting of this name.
        has_own_gradients: whether a user's subclass overrides how gradients are computed.
    """
    obstacle = setting_against_layers(settings, examples)
    if obstacle:
        return LayerChoice(replace(gradients, shape=(), obstacle=obstacle), obstacle)

    gradients = replace(gradients, shape=tuple(examples.train_x.shape[1:]), obstacle="")
    if gradients.layers() is None:
        if has_own_gradients:
            return LayerChoice(gradients, f"{type(settings).__name__} overrides how gradients are computed")
        has_classes = settings.targets == "classes"
        gradients, obstacle = gradients.traced(examples.train_x.dtype, classes if has_classes else None)

    # A GPU trains such a model by autograd, where the setting must have its effect.
    if gradients.normalises and channels_last:
        obstacle = "of problem.channels_last"
        gradients = replace(gradients, obstacle=obstacle, trace=None)
    return LayerChoice(gradients, obstacle)


def setting_against_layers(settings: ModelSettings, examples: ClientExamples) -> str:
    """Return what excludes manual layers for any module; empty if nothing does."""
    if settings.compile:
        return "of problem.compile"
    if settings.precision != "float32":
        return "of problem.precision"
    if settings.class_weights:
        return "of problem.class_weights"
    if settings.label_smoothing:
        return "of problem.label_smoothing"
    if is_loss_of_kind(settings):
        return f"of problem.targets={settings.targets}"
    if settings.micro_batch:
        return "of problem.micro_batch"
    if examples.is_lazy:
        return "the examples are read in batches"
    if examples.train_y.ndim > 2 or has_ignored(examples.train_y):
        return "the targets are masks or have gaps"
    return ""


def chain_of(gradients: Gradients, examples: ClientExamples, training_rows: TrainingRows) -> Chain | None:
    """Return the module and the examples as a chain of linear layers; None if they are none."""
    if examples.augment or examples.train_y.ndim > 1:
        return None
    layers, loss = gradients.linear_layers(), gradients.loss_name
    if layers is None or loss is None:
        return None
    targets = examples.train_y
    if loss != "cross_entropy":
        targets = targets.to(gradients.flat.layout.dtype)
    loss_factor = 2.0 if loss == "squared" else 1.0  # the loss of a chain is half the squared error
    return Chain(layers, loss, examples.train_x.flatten(1), targets, training_rows, loss_factor=loss_factor)


def obstacle_to_vmap(gradients: Gradients, settings: ModelSettings, examples: ClientExamples) -> str:
    """Return why ``vmap`` cannot train a module, to follow "because"; empty if nothing is known against it."""
    flat = gradients.flat
    if settings.compile:
        return "of problem.compile"
    if settings.micro_batch:
        return "of problem.micro_batch"
    if examples.augment:
        return "of data.augment"
    if examples.is_lazy:
        return "the examples are read in batches"
    if has_ignored(examples.train_y):
        return "the targets have gaps"
    if has_gradient_hooks(flat.module):
        return "the model has hooks on gradients"
    if flat.changed_buffers:
        return "the model changes its buffers, as BatchNorm does"
    if not flat.loss.by_example:
        return "the loss does not return one number for each example"
    if not gradients.returns_outputs:
        return "the model is no function from one tensor to the outputs that the loss takes"
    copies = CopyCheck(gradients, examples.training, settings.micro_batch)
    if copies.fault(through=lambda module, tensors: partial(functional_call, module, tensors)):
        return "it would miss a parameter that a closure or a list holds"
    return ""


def stackable_of(
    gradients: Gradients, settings: ModelSettings, examples: ClientExamples, training_rows: TrainingRows
) -> StackableModule | None:
    """Return a module that draws no random numbers as one that ``vmap`` can train; None if it cannot."""
    if obstacle_to_vmap(gradients, settings, examples):
        return None
    flat = gradients.flat
    return StackableModule(
        module=flat.module,
        layout=flat.layout,
        inputs=examples.train_x,
        targets=examples.train_y,
        examples_of=training_rows,
        precision=settings.precision,
        loss=flat.loss,
        computing=flat.call.computing,
    )


def find_backbone(
    gradients: Gradients, settings: ModelSettings, examples: ClientExamples, has_own_gradients: bool
) -> FrozenBackbone | None:
    """Try whether the features of a module's frozen part can be kept; None if it has no frozen weights."""
    if not frozen_weights(gradients.flat.module):
        return None
    why_not = ""
    if examples.augment:
        why_not = "data.augment changes the examples (augmentation)"
    elif settings.compile:
        why_not = "problem.compile=true compiles the whole model"
    elif has_own_gradients:
        why_not = "the problem has its own gradients or examples"
    return FrozenBackbone(
        gradients.flat, examples.train_x, examples.training.read, why_not, gradients.takes_short_texts
    )
