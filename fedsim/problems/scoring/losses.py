"""Losses. Users give a key of ``LOSSES`` or a function; ``measures.py`` describes their arguments."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.core.checks import check_number
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.tensors.device_copies import constants
from fedsim.core.vectors import same_values
from fedsim.problems.scoring.measures import (
    Measure,
    MeasureFunction,
    example_means,
    label_counts,
    may_have_ignored,
    measure_by_name,
    measure_name,
)
from fedsim.problems.torch_modules.calls import TrialError
from fedsim.problems.torch_modules.named_gpu import reject_named_gpu


@dataclass(frozen=True)
class CrossEntropy:
    """Cross-entropy after a softmax, as in torch; for sequences the mean over their positions that have a label.

    Args:
        weights: weight of each class; None for equal weights. The loss of an example is multiplied by its weight
            divided by the mean of ``weights``. Divided by their sum in a batch, they would cancel at a client with one
            class.
        smoothing: share of the target's probability that is divided equally among all classes.
    """

    weights: tuple[float, ...] | None = None
    smoothing: float = 0.0

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return one number for each example, ``[n]``."""
        if may_have_ignored(targets):
            return self._of_labelled(outputs, targets)
        if outputs.ndim > 2:
            outputs = outputs.movedim(-1, 1)  # torch expects the classes before the positions
        weights = None
        if self.weights is not None:
            weights = constants(self.weights, outputs.device, outputs.dtype)
            weights = weights / weights.mean()
        losses = functional.cross_entropy(outputs, targets, weights, reduction="none", label_smoothing=self.smoothing)
        return example_means(losses)

    def _of_labelled(self, outputs: Tensor, targets: Tensor) -> Tensor:
        # For a large vocabulary, flat positions are faster and more exact than classes in the second axis.
        losses = self(outputs.flatten(0, -2), targets.flatten())
        return losses.view(len(targets), -1).sum(1) / label_counts(targets).clamp_min(1)


def binary(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy after a sigmoid ``[n]``, with one output for each label; the mean over an example's labels."""
    targets = targets.to(outputs.dtype)
    return example_means(functional.binary_cross_entropy_with_logits(outputs, targets, reduction="none"))


def squared(outputs: Tensor, targets: Tensor) -> Tensor:
    """Squared error ``[n]``, the mean over the numbers of an example."""
    return example_means(functional.mse_loss(outputs, targets, reduction="none"))


def huber(outputs: Tensor, targets: Tensor) -> Tensor:
    """Huber's error ``[n]``: half the squared error up to 1, linear beyond; the mean over the numbers of an example."""
    return example_means(functional.huber_loss(outputs, targets, reduction="none"))


def _of_model(outputs: Tensor, targets: Tensor) -> Tensor:
    raise ConfigError("problem.loss=model: is no function of outputs, as this method needs; choose a loss by name")


MODEL_LOSS = Measure("model", _of_model)
"""Stands for the loss that the module returns, see :class:`~fedsim.problems.torch_modules.calls.ModuleCall`."""

CROSS_ENTROPY = Measure("cross_entropy", CrossEntropy(), ("classes", "sequence"))

LOSSES = {
    "cross_entropy": CROSS_ENTROPY,
    "weighted_cross_entropy": Measure("weighted_cross_entropy", CrossEntropy(), ("classes", "sequence")),
    "binary": Measure("binary", binary, ("classes", "multilabel")),
    "squared": Measure("squared", squared, ("numbers",)),
    "huber": Measure("huber", huber, ("numbers",)),
    "model": MODEL_LOSS,
}
"""The losses that can be chosen by name."""


def loss_of(
    loss: str | MeasureFunction,
    class_weights: Sequence[float] | None,
    label_smoothing: float,
    known: Mapping[str, Measure] = LOSSES,
) -> Measure:
    """Return the loss for the settings of a problem.

    Args:
        loss: a key of ``known``, or a function that torch can differentiate.
        class_weights: weights of the classes in cross-entropy; None for equal weights.
        label_smoothing: label smoothing of cross-entropy; 0 for none.
        known: the losses that can be chosen by name.

    Raises:
        ConfigError: for an unknown name, and for weights or smoothing with another loss than cross-entropy.
    """
    smoothing = check_number("label_smoothing", label_smoothing, minimum=0, below=1)
    if class_weights is not None:
        if isinstance(class_weights, str) or not isinstance(class_weights, Sequence) or not class_weights:
            raise ConfigError(f"class_weights={class_weights}: must be a list with a number for each class")
        class_weights = tuple(check_number("class_weights", each, above=0) for each in class_weights)
    if isinstance(loss, type):
        raise ConfigError(f"loss={loss.__name__}: must be a function or an object, {loss.__name__}()")
    if isinstance(loss, nn.Module) and list(loss.parameters()):
        raise ConfigError(
            f"loss={measure_name(loss)}: has parameters, which clients do not train; move them to the model, and "
            "use them in the step of a fedsim.StepProblem (problem=step)"
        )
    measure = Measure(measure_name(loss), loss) if callable(loss) else measure_by_name("loss", loss, known)
    is_weighted = measure is LOSSES["weighted_cross_entropy"]
    if is_weighted and class_weights is None:
        raise ConfigError(f"loss={loss}: needs class_weights, a list with a number for each class")
    if class_weights is None and not smoothing:
        return measure
    if measure is not CROSS_ENTROPY and not is_weighted:
        key, value = ("class_weights", class_weights) if class_weights else ("label_smoothing", smoothing)
        raise ConfigError(f"{key}={value}: needs loss=cross_entropy, not {measure.name}")
    return Measure(measure.name, CrossEntropy(class_weights, smoothing), measure.target_kinds)


def check_user_loss(loss: Measure, outputs: Tensor, targets: Tensor) -> None:
    """Try a loss function of the user on outputs of the model, and set ``by_example`` and which copies it gets.

    Raises:
        ConfigError: if the loss raises an exception, returns anything but numbers, or has no gradient.
    """
    outputs = outputs.detach().clone().requires_grad_()
    loss.copies_targets, loss.copies_outputs = True, False  # targets may be the stored ones
    try:
        with torch.enable_grad():
            given = outputs.clone()  # a leaf could not be changed in place
            value = loss(given, targets)
            # Metrics need the same outputs. Only such a loss gets a copy, because logits may be large.
            loss.copies_outputs = given._version > 0 or not same_values(given.detach(), outputs.detach())
            if not isinstance(value, Tensor) or value.shape not in ((), (len(targets),)):
                result = list(value.shape) if isinstance(value, Tensor) else type(value).__name__
                raise TrialError(
                    f"problem.loss={loss.name}: must return a tensor with one number, or with one for each example, "
                    f"{[len(targets)]}, got {result}"
                )
            torch.autograd.grad(value.mean(), outputs)
    except ConfigError:
        raise
    except Exception as error:  # user code may raise anything
        reject_named_gpu(lambda: loss(outputs.detach(), targets), f"problem.loss={loss.name}: it", "outputs")
        shapes = f"outputs {list(outputs.shape)} and targets {list(targets.shape)}"
        raise TrialError(f"problem.loss={loss.name}: fails for {shapes}: {error_text(error)}") from error
    loss.by_example = value.ndim == 1
