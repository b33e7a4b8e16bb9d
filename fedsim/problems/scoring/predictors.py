"""Reads a model's outputs as classes, labels or numbers: the part of a kind of targets that metrics and attacks use."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from typing_extensions import override

from fedsim.core.errors import warn_once
from fedsim.data.preprocessing.labels import IGNORED

Loss = Callable[[Tensor, Tensor], Any]


class OutputForm(NamedTuple):
    """The form in which a loss takes outputs, see :class:`~fedsim.problems.scoring.predictions.Predictions`."""

    single_output: str = "logit"
    classes: int = 2
    classes_first: bool = False


class Predictor(ABC):
    """Turns outputs into predictions."""

    @abstractmethod
    def form_for(self, loss: Loss, outputs: Tensor, targets: Tensor, classes: int) -> OutputForm:
        """Return the form of outputs that a user's loss takes, given the initial model's outputs for some examples."""

    @abstractmethod
    def as_logits(self, outputs: Tensor, targets: Tensor, form: OutputForm) -> Tensor:
        """Return outputs of this form as the kind's own losses and metrics take them.

        Raises:
            ValueError: if the shapes do not fit. Otherwise torch could broadcast them to a wrong result.
        """

    @abstractmethod
    def predict(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return the predictions for a result of :meth:`as_logits`."""


class NumberPredictor(Predictor):
    """The outputs are the predicted numbers."""

    @override
    def form_for(self, loss: Loss, outputs: Tensor, targets: Tensor, classes: int) -> OutputForm:
        return OutputForm()

    @override
    def as_logits(self, outputs: Tensor, targets: Tensor, form: OutputForm) -> Tensor:
        if not _is_single(outputs, targets):
            raise _no_predictions(outputs, targets)
        return outputs.reshape(targets.shape)

    @override
    def predict(self, logits: Tensor, targets: Tensor) -> Tensor:
        return logits


class Choices(Predictor):
    """The outputs are scores by which classes or labels are chosen. Attacks on labels need such a kind."""

    allows_several = False
    """Whether an example may have several choices at once."""

    @override
    def as_logits(self, outputs: Tensor, targets: Tensor, form: OutputForm) -> Tensor:
        if _is_single(outputs, targets):
            return single_logits(outputs.reshape(targets.shape), form)
        logits = outputs.movedim(1, -1) if form.classes_first else outputs
        if logits.shape[:-1] != targets.shape:
            raise _no_predictions(outputs, targets)
        return logits.double().clamp_min(1e-300).log() if form.single_output == "probability" else logits

    @override
    def predict(self, logits: Tensor, targets: Tensor) -> Tensor:
        return logits > 0 if logits.shape == targets.shape else logits.argmax(-1)

    @abstractmethod
    def are_right(self, predicted: Tensor, targets: Tensor) -> Tensor:
        """Return the accuracy of each example, ``[n]``."""

    @abstractmethod
    def by_position(self, values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return logits or predictions, and targets, with one row for each position that has a label."""

    @abstractmethod
    def probabilities(self, logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return for each position and choice its probability, whether it is predicted, and whether it is true."""

    @abstractmethod
    def f1(self, predicted: Tensor, targets: Tensor) -> float:
        """Return the mean F1 score over the choices, given a result of :meth:`by_position` with at least one row."""

    @abstractmethod
    def positive(self, count: int) -> int | None:
        """Return the one of ``count`` choices to which rates refer by default; None for the mean over all."""

    @abstractmethod
    def brier(self, errors: Tensor) -> Tensor:
        """Return the Brier score, given the squared errors of :meth:`probabilities`."""

    @abstractmethod
    def flipped(self, targets: Tensor, count: int) -> Tensor:
        """Return the opposite targets."""

    @abstractmethod
    def with_choice(self, targets: Tensor, choice: int) -> Tensor:
        """Return a copy of the targets in which each example has one choice."""

    @abstractmethod
    def has_choice(self, targets: Tensor, choice: int) -> Tensor:
        """Return whether each example, or each of its positions, has one choice."""


class ClassChoices(Choices):
    """One class is chosen, for each example or for each of its positions."""

    @override
    def form_for(self, loss: Loss, outputs: Tensor, targets: Tensor, classes: int) -> OutputForm:
        form = _tried_form(loss, outputs, targets, classes)
        if _is_single(outputs, targets):
            return form
        sums = outputs.sum(1 if form.classes_first else -1)
        follows_softmax = outputs.min() >= 0 and torch.allclose(sums, torch.ones_like(sums), atol=1e-3)
        return form._replace(single_output="probability") if follows_softmax else form

    @override
    def are_right(self, predicted: Tensor, targets: Tensor) -> Tensor:
        is_right = (predicted == targets).double()
        if targets.ndim == 1:
            return is_right
        if (targets == IGNORED).any():
            return is_right.flatten(1).sum(1) / (targets != IGNORED).flatten(1).sum(1).clamp_min(1)
        return is_right.flatten(1).mean(1)

    @override
    def by_position(self, values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        has_label = targets != IGNORED
        return values[has_label], targets[has_label]

    @override
    def probabilities(self, logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        logits, targets = self.by_position(logits, targets)
        if logits.shape == targets.shape:  # one output for two classes
            logits = torch.stack([torch.zeros_like(logits), logits], 1)
        classes = torch.arange(logits.shape[1], device=targets.device)
        return logits.double().softmax(1), logits.argmax(1)[:, None] == classes, targets[:, None] == classes

    @override
    def f1(self, predicted: Tensor, targets: Tensor) -> float:
        predicted, targets = predicted.long().flatten(), targets.flatten()
        classes = int(max(predicted.max(), targets.max())) + 1
        # `hits` are TP, and `counts` are 2 TP + FP + FN: how often a class is predicted plus how often it occurs.
        hits = torch.bincount(targets[predicted == targets], minlength=classes)
        counts = torch.bincount(predicted, minlength=classes) + torch.bincount(targets, minlength=classes)
        return float((2 * hits[counts > 0].double() / counts[counts > 0]).mean())

    @override
    def positive(self, count: int) -> int | None:
        return 1 if count == 2 else None

    @override
    def brier(self, errors: Tensor) -> Tensor:
        return errors.mean() if errors.shape[1] == 2 else errors.sum(1).mean()

    @override
    def flipped(self, targets: Tensor, count: int) -> Tensor:
        return count - 1 - targets

    @override
    def with_choice(self, targets: Tensor, choice: int) -> Tensor:
        return torch.full_like(targets, choice)

    @override
    def has_choice(self, targets: Tensor, choice: int) -> Tensor:
        return targets == choice


class LabelChoices(Choices):
    """Each of several labels is chosen or not."""

    allows_several = True

    @override
    def form_for(self, loss: Loss, outputs: Tensor, targets: Tensor, classes: int) -> OutputForm:
        return _tried_form(loss, outputs, targets, 2)

    @override
    def are_right(self, predicted: Tensor, targets: Tensor) -> Tensor:
        is_right = predicted == targets
        return is_right.all(1) if targets.ndim == 2 else is_right.double().reshape(len(targets), -1).mean(1)

    @override
    def by_position(self, values: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        if targets.ndim == 1:
            return values, targets
        if targets.ndim == 3:  # masks without channels
            return values.reshape(-1, 1), targets.reshape(-1, 1)
        return values.movedim(1, -1).flatten(0, -2), targets.movedim(1, -1).flatten(0, -2)

    @override
    def probabilities(self, logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        logits, targets = (each.reshape(len(each), -1) for each in self.by_position(logits, targets))
        return logits.double().sigmoid(), logits > 0, targets

    @override
    def f1(self, predicted: Tensor, targets: Tensor) -> float:
        hits, counts = (predicted & targets).sum(0), predicted.sum(0) + targets.sum(0)
        return float((2 * hits / counts.clamp_min(1)).double().mean())

    @override
    def positive(self, count: int) -> int | None:
        return None

    @override
    def brier(self, errors: Tensor) -> Tensor:
        return errors.mean()

    @override
    def flipped(self, targets: Tensor, count: int) -> Tensor:
        return ~targets

    @override
    def with_choice(self, targets: Tensor, choice: int) -> Tensor:
        return targets.index_fill(1, torch.tensor([choice], device=targets.device), True)

    @override
    def has_choice(self, targets: Tensor, choice: int) -> Tensor:
        return targets[:, choice]


def choices_of(kind: Predictor | None, targets: Tensor) -> Choices:
    """Return ``kind`` if it chooses. A user's own problem or call of a metric states none, so the dtype decides."""
    if isinstance(kind, Choices):
        return kind
    return LabelChoices() if targets.dtype is torch.bool else ClassChoices()


def predictor_of(kind: Predictor | None, targets: Tensor) -> Predictor:
    """Return ``kind``, or if it is None, the one that the dtype suggests."""
    return kind or (NumberPredictor() if targets.is_floating_point() else choices_of(None, targets))


def single_logits(outputs: Tensor, form: OutputForm) -> Tensor:
    """Return the logits for one output per target: of "yes", or along a new last axis of more than two classes."""
    if form.single_output == "logit":
        return outputs
    values = outputs.double()
    if form.single_output == "probability":
        return values.clamp_min(1e-300).log() - (1 - values).clamp_min(1e-300).log()
    return values - 0.5 if form.classes == 2 else -(values[..., None] - torch.arange(form.classes).to(values)).abs()


def _no_predictions(outputs: Tensor, targets: Tensor) -> ValueError:
    return ValueError(
        f"outputs {list(outputs.shape)} are no predictions of targets {list(targets.shape)}; give a metric of your own"
    )


def _is_single(outputs: Tensor, targets: Tensor) -> bool:
    """Whether there is one output for each target. The shapes may differ in axes of length 1."""
    return [size for size in outputs.shape if size != 1] == [size for size in targets.shape if size != 1]


def _tried_form(loss: Loss, outputs: Tensor, targets: Tensor, classes: int) -> OutputForm:
    """Compare the values of a loss for several forms of right outputs."""
    # Made-up targets, because those of a few examples may all be equal.
    wanted = (torch.arange(targets.numel()) % classes).reshape(targets.shape)

    def loss_at(values: Tensor) -> float:
        """Return the loss of outputs for the made-up targets; NaN if the loss does not take such outputs."""
        try:
            return float(loss(values.reshape(outputs.shape).to(outputs.dtype), wanted.to(targets.dtype)).mean())
        except Exception:  # user code may raise anything
            return math.nan

    if not _is_single(outputs, targets):
        if outputs.ndim < 3 or outputs.shape[:1] + outputs.shape[2:] != targets.shape:
            return OutputForm()
        if outputs.shape[:-1] != targets.shape:
            return OutputForm(classes_first=True)
        # There are as many classes as positions. With other targets in each example, the two forms differ.
        wanted = (wanted + torch.arange(len(wanted)).reshape(-1, *[1] * (wanted.ndim - 1)) + 1) // 2 % classes
        right = 0.01 + 0.9 * functional.one_hot(wanted, max(classes, outputs.shape[-1]))
        return OutputForm(classes_first=loss_at(right.movedim(-1, 1)) < loss_at(right))
    exact = loss_at(wanted)
    if classes > 2:
        if not exact <= min(loss_at(wanted - 0.5), loss_at(wanted + 0.5)):
            warn_once(
                f"problem.loss: with one output for {classes} classes, fedsim's metrics take the class that is nearest "
                "to the output, but the loss is smallest elsewhere; give metrics of your own"
            )
        return OutputForm("number", classes)
    # Only a loss of logits is smaller if the outputs for "no" are -1 instead of 0.
    signed, opposite = loss_at(2 * wanted - 1), loss_at(1 - 2 * wanted)
    if not math.isfinite(signed + opposite):
        return OutputForm("probability")
    if signed > exact:
        return OutputForm("number")
    # A loss of probabilities may clamp them, or become negative outside of their range.
    may_be_probability = signed == exact or signed < 0 <= exact
    return OutputForm("probability" if may_be_probability and 0 <= outputs.min() <= outputs.max() <= 1 else "logit")
