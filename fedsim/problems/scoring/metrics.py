"""Metrics. Users give keys of ``METRICS`` or functions; ``measures.py`` describes their arguments.

Evaluations give the metrics of classes and labels their ``kind``. Without it, truth values are labels.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.problems.scoring.entities import ENTITY_F1, entity_measure
from fedsim.problems.scoring.losses import CrossEntropy, binary, squared
from fedsim.problems.scoring.measures import (
    Measure,
    example_means,
    label_counts,
    measure_by_name,
    measure_name,
)
from fedsim.problems.scoring.metric_values import is_reserved
from fedsim.problems.scoring.predictions import Predictions
from fedsim.problems.scoring.predictors import Choices, NumberPredictor, OutputForm, Predictor, choices_of
from fedsim.problems.scoring.survival import c_index


def _has_single_outputs(outputs: Tensor, targets: Tensor) -> bool:
    """Whether there is one output for each target: for a label, or for class 1 of two. Else there is one per class."""
    return outputs.shape == targets.shape


def accuracy(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> Tensor:
    """For each example 1 if its class or all its labels are right, else 0; for a sequence the share of right ones."""
    return Predictions(kind=kind).are_right(outputs, targets)


def macro_f1(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> float:
    """Mean over classes or labels of ``2 TP / (2 TP + FP + FN)``, with true and false positives and false negatives.

    Classes that neither occur nor are predicted are left out, while such labels count as 0. Same as scikit-learn's
    ``f1_score(average="macro")``.
    """
    return _f1_of(*_predicted(outputs, targets, kind), kind)


def _predicted(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> tuple[Tensor, Tensor]:
    return choices_of(kind, targets).by_position(Predictions(kind=kind)(outputs, targets), targets)


def _f1_of(predicted: Tensor, targets: Tensor, kind: Choices | None = None) -> float:
    return choices_of(kind, targets).f1(predicted, targets) if len(targets) else np.nan


def auc(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> float:
    """Area under the ROC curve: the mean over labels, or over classes, each compared with all other classes.

    Same as scikit-learn's ``roc_auc_score(multi_class="ovr")`` of the softmax. A class is left out if no example or
    every example belongs to it. The result is NaN if all classes are left out.
    """
    outputs, targets = choices_of(kind, targets).by_position(outputs, targets)
    if _has_single_outputs(outputs, targets):
        scores, positive = outputs.double().reshape(len(targets), -1), targets.reshape(len(targets), -1) > 0
    else:
        scores = outputs.double().softmax(-1).flatten(0, -2)
        positive = targets.reshape(-1, 1) == torch.arange(scores.shape[1], device=targets.device)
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


def _over_classes(
    rate: Callable[..., float],
    outputs: Tensor,
    targets: Tensor,
    positive: int | None,
    kind: Choices | None,
    of_all: bool = False,
) -> float:
    """The ``rate`` of one class against the others, or its mean over the classes or labels for which it is defined."""
    columns = [each.T.cpu().numpy() for each in choices_of(kind, targets).probabilities(outputs, targets)]
    if positive is None and not of_all:
        positive = choices_of(kind, targets).positive(len(columns[0]))
    classes = range(len(columns[0])) if positive is None else [positive]
    rates = [value for at in classes if not np.isnan(value := rate(*(each[at] for each in columns)))]
    return float(np.mean(rates)) if rates else np.nan


def _recall(_: Any, predicted: NDArray[np.bool_], true: NDArray[np.bool_]) -> float:
    return float(predicted[true].mean()) if true.any() else np.nan


def _precision(_: Any, predicted: NDArray[np.bool_], true: NDArray[np.bool_]) -> float:
    if not true.any():
        return np.nan
    return float(true[predicted].mean()) if predicted.any() else 0.0


def _average_precision(scores: NDArray[Any], _: Any, true: NDArray[np.bool_]) -> float:
    if not true.any() or np.isnan(scores).any():
        return np.nan
    _, threshold, ties = np.unique(-scores, return_inverse=True, return_counts=True)
    hits = np.bincount(threshold, true)
    return float((hits * hits.cumsum() / ties.cumsum()).sum() / hits.sum())


def balanced_accuracy(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> float:
    """The mean recall of the classes that occur. Same as scikit-learn's ``balanced_accuracy_score``."""
    return _over_classes(_recall, outputs, targets, None, kind, of_all=True)


def sensitivity(outputs: Tensor, targets: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    """The share of positive examples that are predicted as such; NaN if there are none.

    ``positive`` is the positive class. By default it is class 1 of two; with more classes, or labels, the result is the
    mean over those for which it is defined. Same as scikit-learn's ``recall_score(zero_division=nan)``.
    """
    return _over_classes(_recall, outputs, targets, positive, kind)


def precision(outputs: Tensor, targets: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    """The share of positive predictions that are right, for the same classes as :func:`sensitivity`.

    A class that is never predicted counts 0. Same as scikit-learn's ``precision_score(zero_division=0)``, with the
    classes that occur as ``labels``.
    """
    return _over_classes(_precision, outputs, targets, positive, kind)


def specificity(outputs: Tensor, targets: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    """The share of negative examples that are predicted as such; see :func:`sensitivity`."""
    return _over_classes(lambda _, predicted, true: _recall(_, ~predicted, ~true), outputs, targets, positive, kind)


def average_precision(
    outputs: Tensor, targets: Tensor, positive: int | None = None, kind: Choices | None = None
) -> float:
    """The mean precision at the probabilities of the positive examples; see :func:`sensitivity`.

    Same as scikit-learn's ``average_precision_score``, but a class without examples is left out, and does not count 0.
    """
    return _over_classes(_average_precision, outputs, targets, positive, kind)


def brier_score(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> float:
    """The mean squared error of the probability: of one class of two, summed over more, or the mean over labels.

    Same as scikit-learn's ``brier_score_loss``.
    """
    probabilities, _, true = choices_of(kind, targets).probabilities(outputs, targets)
    return float(choices_of(kind, targets).brier((probabilities - true.double()).square()))


def dice(outputs: Tensor, targets: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    """``2 TP / (2 TP + FP + FN)`` over all examples or pixels. Same as scikit-learn's ``f1_score``.

    It is that of the ``positive`` class, by default class 1 of two. With more classes, or labels, it is the mean that
    :func:`macro_f1` takes.
    """
    return _dice_of(*_overlaps(outputs, targets, kind), positive, choices_of(kind, targets))


def iou(outputs: Tensor, targets: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    """``TP / (TP + FP + FN)``, for the same classes as :func:`dice`. Same as scikit-learn's ``jaccard_score``."""
    return _iou_of(*_overlaps(outputs, targets, kind), positive, choices_of(kind, targets))


def _overlaps(outputs: Tensor, targets: Tensor, kind: Choices | None = None) -> tuple[Tensor, Tensor]:
    """Return the sizes of the intersection and of the union of predictions and targets, ``[1, choices]`` each."""
    _, predicted, true = choices_of(kind, targets).probabilities(outputs, targets)
    return (predicted & true).sum(0, keepdim=True), (predicted | true).sum(0, keepdim=True)


def _dice_of(common: Tensor, union: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    return _iou_of(2 * common, union + common, positive, kind)


def _iou_of(common: Tensor, union: Tensor, positive: int | None = None, kind: Choices | None = None) -> float:
    choices, union = choices_of(kind, union), union.sum(0)
    scores = common.sum(0).double() / union.clamp_min(1)
    if positive is None:
        positive = choices.positive(len(scores))
    if positive is not None:
        return float(scores[positive])
    return float((scores if choices.allows_several else scores[union > 0]).mean())


OF_POSITIVE_CLASS = (sensitivity, specificity, precision, average_precision, dice, iou)
"""The metrics that depend on which class is positive."""


def mean_absolute_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """The absolute error of each example ``[n]``, the mean over its numbers."""
    predicted = NumberPredictor().as_logits(outputs, targets, OutputForm())
    return example_means((predicted.double() - targets.double()).abs())


def mse(outputs: Tensor, targets: Tensor) -> Tensor:
    """The squared error of each example ``[n]``, the mean over its numbers."""
    return squared(NumberPredictor().as_logits(outputs, targets, OutputForm()).double(), targets.double())


def rmse(outputs: Tensor, targets: Tensor) -> float:
    """The root of the mean squared error of each number of an example, and the mean of these roots.

    Same as scikit-learn's ``root_mean_squared_error``.
    """
    errors = NumberPredictor().as_logits(outputs, targets, OutputForm()).double() - targets.double()
    return float(errors.square().mean(0).sqrt().mean())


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
    return _perplexity_of(*_losses_and_counts(outputs, targets))


def _losses_and_counts(outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    loss = binary if _has_single_outputs(outputs, targets) else CrossEntropy()
    return loss(outputs, targets).double(), label_counts(targets)


def _perplexity_of(losses: Tensor, counts: Tensor) -> float:
    are_equal = counts.min() == counts.max() > 0
    return float((losses.mean() if are_equal else (losses * counts).sum() / counts.sum()).exp())


METRICS = {
    "accuracy": Measure("accuracy", accuracy, ("classes", "sequence", "multilabel")),
    "macro_f1": Measure("macro_f1", macro_f1, ("classes", "sequence", "multilabel"), False, _predicted, _f1_of),
    "auc": Measure("auc", auc, ("classes", "sequence", "multilabel"), by_example=False),
    "balanced_accuracy": Measure("balanced_accuracy", balanced_accuracy, ("classes", "sequence"), by_example=False),
    **{
        each.__name__: Measure(each.__name__, each, ("classes", "sequence", "multilabel"), by_example=False)
        for each in (sensitivity, specificity, precision, average_precision, brier_score)
    },
    "recall": Measure("recall", sensitivity, ("classes", "sequence", "multilabel"), by_example=False),
    "dice": Measure("dice", dice, ("classes", "sequence", "multilabel"), False, _overlaps, _dice_of),
    "iou": Measure("iou", iou, ("classes", "sequence", "multilabel"), False, _overlaps, _iou_of),
    ENTITY_F1: entity_measure(),
    "perplexity": Measure("perplexity", perplexity, ("classes", "sequence"), False, _losses_and_counts, _perplexity_of),
    "mean_absolute_error": Measure("mean_absolute_error", mean_absolute_error, ("numbers",)),
    "mse": Measure("mse", mse, ("numbers",)),
    "rmse": Measure("rmse", rmse, ("numbers",), by_example=False),
    "r2": Measure("r2", r2, ("numbers",), by_example=False),
    "c_index": Measure("c_index", c_index, ("survival",), by_example=False),
}
"""The metrics that can be chosen by name."""


def with_kind(metric: Measure, kind: Predictor | None) -> Measure:
    """Return a metric of classes or labels with its argument ``kind``; any other metric is returned as it is."""
    takers = (accuracy, macro_f1, auc, balanced_accuracy, brier_score, *OF_POSITIVE_CLASS)
    if getattr(metric.function, "func", metric.function) not in takers or not metric.is_named:
        return metric
    parts: list[Any] = [metric.function, metric.summary, metric.finish]
    function, summary, finish = (each and partial(each, kind=kind) for each in parts)
    return Measure(metric.name, function, metric.target_kinds, metric.by_example, summary, finish)


def metrics_of(metrics: Any, known: Mapping[str, Measure] = METRICS) -> dict[str, Measure]:
    """Return the metrics for a problem's setting ``metrics``, by the names of their columns.

    Args:
        metrics: a key of ``known``, a function, a list of keys and functions, or a mapping from columns to keys and
            functions. In a list, columns have the names of the metrics or functions.
        known: the metrics that can be chosen by name.

    Raises:
        ConfigError: for unknown names, and for two columns of the same name.
    """
    if isinstance(metrics, str) or callable(metrics):
        metrics = [metrics]
    if not isinstance(metrics, (Mapping, Sequence)):
        raise ConfigError(f"metrics={metrics}: must be a list, allowed: {', '.join(known)}, and functions")
    pairs = metrics.items() if isinstance(metrics, Mapping) else [(measure_name(each), each) for each in metrics]
    measures: dict[str, Measure] = {}
    for column, metric in pairs:
        measure = _own_metric(column, metric) if callable(metric) else measure_by_name("metrics", metric, known)
        if not isinstance(column, str) or not re.fullmatch(r"[A-Za-z]\w*", column):
            raise ConfigError(f"metrics={column}: must be a name of letters, digits and _; give {{NAME: function}}")
        if is_reserved(column):
            raise ConfigError(f"metrics={column}: is the name of another column; give {{NAME: function}}")
        if column in measures:
            raise ConfigError(f"metrics={column}: is given twice")
        measures[column] = measure
    return measures


def is_of_sklearn(function: Any) -> bool:
    """Return whether a function is one of ``sklearn.metrics``."""
    # By identity, because a user's wrapper may have copied the name and the module, and swap the arguments itself.
    return getattr(sys.modules.get("sklearn.metrics"), measure_name(function), None) is function


def _own_metric(column: str, function: Callable[..., Any]) -> Measure:
    """Return a user's metric. It gets all outputs at once, because its result may not be a mean over examples."""
    measure = Measure(column, function, by_example=False)
    if is_of_sklearn(function.func if isinstance(function, partial) else function):
        measure.labels_first = "X" not in inspect.signature(function).parameters  # as in silhouette_score(X, labels)
    return measure
