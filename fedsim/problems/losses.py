"""Losses and metrics: functions of a model's outputs and the targets of the same examples.

Training uses the gradient of the loss. Evaluations compute the loss and all metrics with :func:`measure_groups`. Both
are objects of :class:`Measure`. Users give a name (a key of ``LOSSES`` or ``METRICS``) or a function.

There are four kinds of targets: ``classes`` ``[n]``, a ``sequence`` of classes ``[n, positions]``, ``multilabel`` (bool
``[n, labels]``) and ``numbers`` (``[n]`` or ``[n, k]``), see :class:`~fedsim.data.dataset.Dataset`. The outputs of a
model have the shape of the targets, followed by the number of classes if the targets are classes. With the loss
``binary``, there is only one output for two classes, which is positive for class 1.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from fedsim.core.checks import ConfigError, SimulationError, check_choice, check_number, error_text
from fedsim.core.log import METRIC_COLUMNS
from fedsim.problems.directions import FALLING as FALLING
from fedsim.problems.directions import RISING as RISING
from fedsim.problems.directions import is_rising as is_rising
from fedsim.problems.directions import is_unclear as is_unclear
from fedsim.problems.predictions import Predictions

MeasureFunction: TypeAlias = Callable[[Tensor, Tensor], Any]
"""A function that computes a loss or metric. It takes outputs and targets of ``n`` examples, and returns one number, or
one number for each example, ``[n]``, of which the mean is used."""

HALF_PRECISION = (torch.bfloat16, torch.float16)


class Measure:
    """A loss or a metric.

    Attributes:
        name: name in error messages.
        function: the function that computes the loss or metric.
        target_kinds: the kinds of targets that the function can take; empty for all kinds.
        by_example: whether the function returns one number for each example. The examples may then be divided into any
            batches.
    """

    def __init__(
        self, name: str, function: MeasureFunction, target_kinds: Sequence[str] = (), by_example: bool = True
    ) -> None:
        self.name, self.function, self.target_kinds, self.by_example = name, function, tuple(target_kinds), by_example

    def __call__(self, outputs: Tensor, targets: Tensor) -> Any:
        """Call the function for outputs and targets of ``n`` examples."""
        # Many models return [n, 1] where the function needs [n].
        has_one_output = targets.ndim == 1 and outputs.ndim == 2 and outputs.shape[1] == 1
        return self.function(outputs.squeeze(1) if has_one_output else outputs, targets)

    def precisely(self, outputs: Tensor, targets: Tensor) -> Any:
        """Call the function in single precision at least, for evaluations. Half precision rounds and overflows."""
        if outputs.dtype not in HALF_PRECISION:
            return self(outputs, targets)
        has_numbers = targets.is_floating_point()
        try:
            return self(outputs.float(), targets.float() if has_numbers else targets)
        except RuntimeError:  # a user's function may have tensors in the model's dtype, such as weights of classes
            return self(outputs, targets.to(outputs.dtype) if has_numbers else targets)

    def of_logits(self, predictions: Predictions) -> Measure:
        """Return this metric of logits as a metric of the outputs that ``predictions`` describes."""
        return Measure(self.name, partial(_of_logits, self.function, predictions), self.target_kinds, self.by_example)

    def check(self, key: str, target_kind: str) -> None:
        """Check that the loss or metric can be computed for a kind of targets.

        Args:
            key: name of the setting that contains the loss or metric.
            target_kind: the kind of targets.

        Raises:
            ConfigError: if it cannot be computed; the message begins with ``key``.
        """
        if self.target_kinds and target_kind not in self.target_kinds:
            allowed = " or ".join(self.target_kinds)
            raise ConfigError(f"{key}={self.name}: is for targets={allowed}, not for {target_kind}")


def _of_logits(metric: MeasureFunction, predictions: Predictions, outputs: Tensor, targets: Tensor) -> Any:
    return metric(predictions.logits(outputs, targets), targets)


# ---- Losses -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class CrossEntropy:
    """Cross-entropy after a softmax, as in torch; for sequences the mean over their positions.

    Args:
        weights: weight of each class, for a weighted mean over the examples; None for equal weights.
        smoothing: share of the target's probability that is divided equally among all classes.
        by_example: whether the loss of each example is multiplied by its weight divided by the mean of ``weights``.
            Otherwise the sum over a batch is divided by the sum of its weights, which cancel if they are equal.
    """

    weights: tuple[float, ...] | None = None
    smoothing: float = 0.0
    by_example: bool = False

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return one number for each example, ``[n]``; for a weighted mean, one number for all examples."""
        if outputs.ndim > 2:
            outputs = outputs.movedim(-1, 1)  # torch expects the classes before the positions
        weights = None if self.weights is None else outputs.new_tensor(self.weights)
        if weights is not None:
            if not self.by_example:
                return functional.cross_entropy(outputs, targets, weights, label_smoothing=self.smoothing)
            weights = weights / weights.mean()
        losses = functional.cross_entropy(outputs, targets, weights, reduction="none", label_smoothing=self.smoothing)
        return _example_means(losses)


def binary(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy after a sigmoid ``[n]``, with one output for each label; the mean over an example's labels."""
    targets = targets.to(outputs.dtype)
    return _example_means(functional.binary_cross_entropy_with_logits(outputs, targets, reduction="none"))


def squared(outputs: Tensor, targets: Tensor) -> Tensor:
    """Squared error ``[n]``, the mean over the numbers of an example."""
    return _example_means(functional.mse_loss(outputs, targets, reduction="none"))


def huber(outputs: Tensor, targets: Tensor) -> Tensor:
    """Huber's error ``[n]``: half the squared error up to 1, linear beyond; the mean over the numbers of an example."""
    return _example_means(functional.huber_loss(outputs, targets, reduction="none"))


def _example_means(values: Tensor) -> Tensor:
    """The mean over the values of each example, ``[n]``."""
    return values if values.ndim == 1 else values.flatten(1).mean(1)


CROSS_ENTROPY = Measure("cross_entropy", CrossEntropy(), ("classes", "sequence"))

LOSSES = {
    "cross_entropy": CROSS_ENTROPY,
    "weighted_cross_entropy": Measure("weighted_cross_entropy", CrossEntropy(), ("classes", "sequence")),
    "binary": Measure("binary", binary, ("classes", "multilabel")),
    "squared": Measure("squared", squared, ("numbers",)),
    "huber": Measure("huber", huber, ("numbers",)),
}
"""The losses that can be chosen by name."""

DEFAULTS = {
    "classes": ("cross_entropy", "accuracy"),
    "sequence": ("cross_entropy", "accuracy"),
    "multilabel": ("binary", "macro_f1"),
    "numbers": ("squared", "mean_absolute_error"),
}
"""The default loss and metric for each kind of targets."""


def loss_of(loss: str | MeasureFunction, class_weights: Sequence[float] | None, label_smoothing: float) -> Measure:
    """Return the loss for the settings of a problem.

    Args:
        loss: a key of ``LOSSES``, or a function that torch can differentiate.
        class_weights: weights of the classes in cross-entropy; None for equal weights.
        label_smoothing: label smoothing of cross-entropy; 0 for none.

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
        raise ConfigError(f"loss={_name_of(loss)}: has parameters, which clients do not train; move them to the model")
    measure = Measure(_name_of(loss), loss) if callable(loss) else _by_name("loss", loss, LOSSES)
    if measure is LOSSES["weighted_cross_entropy"]:
        if class_weights is None:
            raise ConfigError(f"loss={loss}: needs class_weights, a list with a number for each class")
        return Measure(measure.name, CrossEntropy(class_weights, smoothing, by_example=True), measure.target_kinds)
    if class_weights is None and not smoothing:
        return measure
    if measure is not CROSS_ENTROPY:
        key, value = ("class_weights", class_weights) if class_weights else ("label_smoothing", smoothing)
        raise ConfigError(f"{key}={value}: needs loss=cross_entropy, not {measure.name}")
    function = CrossEntropy(class_weights, smoothing)
    return Measure(measure.name, function, measure.target_kinds, by_example=class_weights is None)


def check_user_loss(loss: Measure, outputs: Tensor, targets: Tensor) -> None:
    """Try a loss function of the user on outputs of the model, and set ``loss.by_example`` to match its result.

    Raises:
        ConfigError: if the loss raises an exception, returns anything but numbers, or has no gradient.
    """
    outputs = outputs.detach().clone().requires_grad_()
    try:
        with torch.enable_grad():
            value = loss(outputs, targets)
            if not isinstance(value, Tensor) or value.shape not in ((), (len(targets),)):
                result = list(value.shape) if isinstance(value, Tensor) else type(value).__name__
                raise ConfigError(
                    f"problem.loss={loss.name}: must return a tensor with one number, or with one for each example, "
                    f"{[len(targets)]}, got {result}"
                )
            torch.autograd.grad(value.mean(), outputs)
    except ConfigError:
        raise
    except Exception as error:  # user code may raise anything
        shapes = f"outputs {list(outputs.shape)} and targets {list(targets.shape)}"
        raise ConfigError(f"problem.loss={loss.name}: fails for {shapes}: {error_text(error)}") from error
    loss.by_example = value.ndim == 1


# ---- Metrics ------------------------------------------------------------------------------------------


def _has_single_outputs(outputs: Tensor, targets: Tensor) -> bool:
    """Whether there is one output for each target: for a label, or for class 1 of two. Else there is one per class."""
    return outputs.shape == targets.shape


def predictions(outputs: Tensor, targets: Tensor) -> Tensor:
    """The most likely classes or labels, in the shape of ``targets``."""
    return Predictions()(outputs, targets)


def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """For each example 1 if its class or all its labels are right, else 0; for a sequence the share of right ones."""
    return Predictions().are_right(outputs, targets)


def macro_f1(outputs: Tensor, targets: Tensor) -> float:
    """Mean over classes or labels of ``2 TP / (2 TP + FP + FN)``, with true and false positives and false negatives.

    Classes that neither occur nor are predicted are left out, while such labels count as 0. Same as scikit-learn's
    ``f1_score(average="macro")``.
    """
    predicted = predictions(outputs, targets)
    # `hits` are TP, and `counts` are 2 TP + FP + FN: how often a class is predicted plus how often it occurs.
    if targets.dtype is torch.bool:
        hits, counts = (predicted & targets).sum(0), predicted.sum(0) + targets.sum(0)
        return float((2 * hits / counts.clamp_min(1)).double().mean())
    predicted, targets = predicted.long().flatten(), targets.flatten()
    classes = int(max(predicted.max(), targets.max())) + 1
    hits = torch.bincount(targets[predicted == targets], minlength=classes)
    counts = torch.bincount(predicted, minlength=classes) + torch.bincount(targets, minlength=classes)
    return float((2 * hits[counts > 0].double() / counts[counts > 0]).mean())


def auc(outputs: Tensor, targets: Tensor) -> float:
    """Area under the ROC curve: the mean over labels, or over classes, each compared with all other classes.

    Same as scikit-learn's ``roc_auc_score(multi_class="ovr")`` of the softmax. A class is left out if no example or
    every example belongs to it. The result is NaN if all classes are left out.
    """
    if _has_single_outputs(outputs, targets):
        scores, positive = outputs.double().reshape(len(targets), -1), targets.reshape(len(targets), -1) > 0
    else:
        scores = outputs.double().softmax(-1).flatten(0, -2)
        positive = targets.reshape(-1, 1) == torch.arange(scores.shape[1])
    areas = [_roc_area(*columns) for columns in zip(scores.T.numpy(), positive.T.numpy(), strict=True)]
    defined = [area for area in areas if not np.isnan(area)]
    return float(np.mean(defined)) if defined else np.nan


def _roc_area(scores: NDArray[Any], positive: NDArray[np.bool_]) -> float:
    """The probability that a positive example has a higher score than a negative one; equal scores count half.

    This is the Mann-Whitney U statistic, computed from the ranks of the scores.

    Args:
        scores: score of each example, ``[n]``.
        positive: whether each example is positive, ``[n]``.
    """
    positives = int(positive.sum())
    pairs = positives * int((~positive).sum())
    if not pairs:
        return np.nan
    _, value_index, ties = np.unique(scores, return_inverse=True, return_counts=True)
    ranks = (np.cumsum(ties) - (ties - 1) / 2)[value_index]  # equal scores have the mean of their ranks
    smallest_sum = positives * (positives + 1) / 2  # the sum of ranks if positive examples have the lowest scores
    return float((ranks[positive].sum() - smallest_sum) / pairs)


def mean_absolute_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """The absolute error of each example ``[n]``, the mean over its numbers."""
    return _example_means((predictions(outputs, targets.double()).double() - targets.double()).abs())


def r2(outputs: Tensor, targets: Tensor) -> float:
    """``1 - sum (y - f)^2 / sum (y - mean y)^2``, the mean over the numbers of an example; NaN for one example.

    Same as scikit-learn's ``r2_score``: if all targets are equal, the result is 1 for exact predictions, else 0.
    """
    numbers = targets.double().reshape(len(targets), -1)
    error = (numbers - outputs.double().reshape(numbers.shape)).square().sum(0)
    variation = (numbers - numbers.mean(0)).square().sum(0)
    values = torch.where(variation > 0, 1 - error / variation, torch.where(error == 0, 1.0, 0.0).double())
    return float(values.mean()) if len(targets) > 1 else np.nan


def perplexity(outputs: Tensor, targets: Tensor) -> float:
    """``exp`` of the mean cross-entropy, which is binary if there is one output for two classes."""
    loss = binary if _has_single_outputs(outputs, targets) else CrossEntropy()
    return float(loss(outputs, targets).double().mean().exp())


METRICS = {
    "accuracy": Measure("accuracy", accuracy, ("classes", "sequence", "multilabel")),
    "macro_f1": Measure("macro_f1", macro_f1, ("classes", "sequence", "multilabel"), by_example=False),
    "auc": Measure("auc", auc, ("classes", "sequence", "multilabel"), by_example=False),
    "perplexity": Measure("perplexity", perplexity, ("classes", "sequence"), by_example=False),
    "mean_absolute_error": Measure("mean_absolute_error", mean_absolute_error, ("numbers",)),
    "r2": Measure("r2", r2, ("numbers",), by_example=False),
}
"""The metrics that can be chosen by name."""


def metrics_of(metrics: Any) -> dict[str, Measure]:
    """Return the metrics for a problem's setting ``metrics``, by the names of their columns.

    Args:
        metrics: a key of ``METRICS``, a function, a list of keys and functions, or a mapping from columns to keys and
            functions. In a list, columns have the names of the metrics or functions.

    Raises:
        ConfigError: for unknown names, and for two columns of the same name.
    """
    if isinstance(metrics, str) or callable(metrics):
        metrics = [metrics]
    if not isinstance(metrics, (Mapping, Sequence)):
        raise ConfigError(f"metrics={metrics}: must be a list, allowed: {', '.join(METRICS)}, and functions")
    pairs = metrics.items() if isinstance(metrics, Mapping) else [(_name_of(each), each) for each in metrics]
    measures: dict[str, Measure] = {}
    for column, metric in pairs:
        # A user's function gets all outputs at once, because its result may not be a mean over examples.
        is_function = callable(metric)
        measure = Measure(column, metric, by_example=False) if is_function else _by_name("metrics", metric, METRICS)
        if not isinstance(column, str) or not re.fullmatch(r"[A-Za-z]\w*", column):
            raise ConfigError(f"metrics={column}: must be a name of letters, digits and _; give {{NAME: function}}")
        if column in ("loss", *METRIC_COLUMNS) or column.startswith(("val_", "client_", "own_")):
            raise ConfigError(f"metrics={column}: is the name of another column; give {{NAME: function}}")
        if column in measures:
            raise ConfigError(f"metrics={column}: is given twice")
        measures[column] = measure
    return measures


def _by_name(key: str, name: Any, known: Mapping[str, Measure]) -> Measure:
    """The loss or metric ``known[name]``; an unknown name raises a :class:`ConfigError` that begins with ``key``."""
    if isinstance(name, str) and "." in name:
        raise ConfigError(f"{key}={name}: unknown name; write your own function as {{_target_: {name}}}")
    return known[check_choice(key, name, known)]


def _name_of(function: Any) -> Any:
    """The name of a function, of the function in a ``functools.partial``, or of an object's class."""
    function = getattr(function, "func", function)
    return function if isinstance(function, str) else getattr(function, "__name__", type(function).__name__)


def measure_groups(
    module: nn.Module,
    measures: Mapping[str, Measure],
    batches: Iterable[tuple[Tensor, Tensor]],
    sizes: list[int],
) -> dict[str, NDArray[np.float64]]:
    """Compute losses and metrics for groups of examples, such as the examples of each client, ``[groups]`` each.

    Args:
        module: the model, from examples to outputs, in evaluation mode.
        measures: the losses and metrics, by the names of their columns.
        batches: examples and targets of all groups, one group after another. A batch may have any size, and may contain
            examples of several groups.
        sizes: number of examples in each group, at least 1.

    Raises:
        SimulationError: if a loss or metric fails, such as a user's function.
    """
    # The value of each example, for measures with by_example; and all outputs and targets, for the other measures.
    values: dict[str, list[Tensor]] = {name: [] for name, each in measures.items() if each.by_example}
    outputs_and_targets: list[tuple[Tensor, Tensor]] = []
    for examples, targets in batches:
        outputs = module(examples)
        for name, values_of_batches in values.items():
            with _naming_errors(name, measures[name], len(targets)):
                values_of_batches.append(measures[name].precisely(outputs, targets).double())
        if len(values) < len(measures):
            outputs_and_targets.append((outputs, targets))
    groups: list[tuple[Tensor, Tensor]] = []  # outputs and targets of each group
    if outputs_and_targets:
        all_outputs, all_targets = (torch.cat(each) for each in zip(*outputs_and_targets, strict=True))
        groups = list(zip(torch.split(all_outputs, sizes), torch.split(all_targets, sizes), strict=True))
    results: dict[str, NDArray[np.float64]] = {}
    for name, each in measures.items():
        if each.by_example:
            group_of_example = np.repeat(np.arange(len(sizes)), sizes)
            sums = np.bincount(group_of_example, torch.cat(values[name]).numpy())
            results[name] = sums / sizes
        else:
            results[name] = np.array([_measure_group(name, each, *group) for group in groups])
    return results


def _measure_group(column: str, measure: Measure, outputs: Tensor, targets: Tensor) -> float:
    """Compute a loss or metric for all examples of a group."""
    with _naming_errors(column, measure, len(targets)):
        value = measure.precisely(outputs, targets)
        if value is None:  # numpy would convert it to NaN
            raise TypeError("it returns None, must return a number")
        if isinstance(value, Tensor):
            value = value.double()  # NumPy has no bfloat16
        return float(np.mean(np.asarray(value, dtype=np.float64)))


@contextmanager
def _naming_errors(column: str, measure: Measure, examples: int) -> Iterator[None]:
    """Convert any error to a :class:`SimulationError` that names the loss or metric and the number of examples."""
    try:
        yield
    except Exception as error:  # user code may raise anything
        key = "problem.loss" if column == "loss" else "problem.metrics"
        text = f"{type(error).__name__}: {error_text(error)}"
        raise SimulationError(f"{key}={measure.name}: fails for {examples} examples: {text}") from error
