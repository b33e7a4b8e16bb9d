"""What a problem derives from its training labels: the positive class, weights, the scale of numbers, intervals."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.tensors.device_copies import constants
from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.data.preprocessing.scaling import Moments
from fedsim.data.summary import listed
from fedsim.problems.scoring.entities import ENTITY_F1, entity_f1, entity_measure, marks_entities
from fedsim.problems.scoring.label_settings import LabelSettings
from fedsim.problems.scoring.losses import loss_of
from fedsim.problems.scoring.measures import Measure, MeasureFunction, label_counts
from fedsim.problems.scoring.metrics import OF_POSITIVE_CLASS, with_kind
from fedsim.problems.scoring.predictions import Predictions
from fedsim.problems.scoring.survival import INTERVALS, equal_intervals

BALANCED = "balanced"

CANNOT_BALANCE = (
    "class_weights=balanced: needs targets=classes or data.tags, and loss=cross_entropy or binary; leave it out"
)

_YES = {"yes", "y", "true", "positive", "pos", "present"}
_NO = {"no", "n", "false", "negative", "neg", "absent", "none", "normal", "healthy", "well", "benign", "control"}


@dataclass(frozen=True)
class LabelFit:
    """The results for one data set.

    Attributes:
        positive: the class to which sensitivity and similar metrics refer; None for the mean over classes.
        weights: the weight of each class with ``class_weights=balanced``.
        moments: mean and deviation of each number to predict, if the model learns them standardised.
        intervals: the end of each interval of the discrete hazard.
        statistics: what of this was computed from the clients' labels, for ``pooled_statistics``.
        tags: the names of the tags, if they mark entities.
        adds_entity_f1: whether this metric is computed beside the default one.
        of_loss: for each class, the output that the user's loss trains for it, or -100 if the loss ignores it. Empty if
            that is the class itself.
    """

    positive: int | None = None
    weights: tuple[float, ...] | None = None
    moments: Moments | None = None
    intervals: tuple[float, ...] | None = None
    statistics: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    adds_entity_f1: bool = False
    of_loss: tuple[int, ...] = ()

    @classmethod
    def of_classes(cls, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        """Fit the classes for a supervised problem. A node with its own data takes what the server has fitted."""
        counts = np.bincount(data.train_y.numpy(), minlength=data.outputs)
        is_used = any(each.function in OF_POSITIVE_CLASS for each in settings.measures().values())
        names = [str(each) for each in data.label_names or (of_server and of_server.label_names) or range(data.outputs)]
        positive = None
        if of_server is None:
            positive = _positive(settings.positive, names, counts.tolist(), is_used)
        elif is_used:  # the rarer class at this node need not be that of the server
            positive = _positive(settings.positive, names, None, is_used)
        if settings.class_weights != BALANCED:
            return cls(positive)
        weights = _balanced(_fitted_labels(data).numpy(), data, of_server)
        return cls(positive, weights, statistics=_pooled(data, "class weights"))

    @classmethod
    def of_tags(cls, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        """Find out whether the labels of positions mark entities, and balance them if the problem says so."""
        names = tuple(map(str, data.label_names or ()))
        tags = names if marks_entities(names) else ()
        if not tags and not of_server and any(each.function is entity_f1 for each in settings.measures().values()):
            found = listed(names) if names else "none with names"
            raise ConfigError(f"problem.metrics={ENTITY_F1}: needs tags such as B-PER, I-PER and O, not {found}")
        fit = cls(tags=tags, adds_entity_f1=bool(tags) and _has_tags(data))
        if settings.class_weights != BALANCED:
            return fit
        return replace(fit, weights=_balanced(_tags(data), data, of_server), statistics=_pooled(data, "class weights"))

    @classmethod
    def of_numbers(cls, are_scaled: bool, data: Dataset, given: Encoding | None) -> LabelFit:
        """Fit the scale of numbers, or take that of the ``given`` encoding."""
        moments = _moments(are_scaled, data, given)
        is_new = moments is not None and (given is None or moments is not given.target_moments)
        return cls(moments=moments, statistics=_pooled(data, "target scaling") if is_new else ())

    @classmethod
    def of_survival(cls, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        """Fit the intervals of the discrete hazard. A node, and a model that was trained before, keep theirs."""
        if of_server is not None:
            return cls(intervals=of_server.intervals)
        if not data.train_y[:, 1].any():
            raise ConfigError(f"{data.name}: no training example has the event, so there is nothing to learn")
        wanted, given = settings.intervals, settings.given_encoding and settings.given_encoding.intervals
        if settings.loss != "discrete_hazard":
            return cls()
        if isinstance(wanted, list):
            return cls(intervals=tuple(wanted))
        if given and wanted in (None, len(given)):
            return cls(intervals=given)
        if not (labels := _fitted_labels(data))[:, 1].any():
            raise ConfigError(
                f"{data.name}: a private run takes its intervals from the test rows, but none has the event; give "
                "problem.intervals as a list of times"
            )
        return cls(intervals=equal_intervals(labels, wanted or INTERVALS), statistics=_pooled(data, "intervals"))

    def scaled(self, data: Dataset) -> Dataset:
        """Return the data with the targets that the model learns."""
        if self.intervals is not None:  # they determine the number of outputs
            return replace(data, fitted=replace(data.fitted or Encoding(), intervals=self.intervals))
        if self.moments is None:
            return data
        train, test = (_standardised(each, self.moments) for each in (data.train_y, data.test_y))
        return replace(data, train_y=train, test_y=test)

    def with_loss(self, loss: Measure, classes: int, outputs: int) -> LabelFit:
        """Return a copy with ``of_loss``, given the numbers of classes, and of the outputs for one label."""
        labels = loss.form.values if loss.form and loss.form.values else range(classes)
        ignored = getattr(loss.function, "ignore_index", None)
        if not isinstance(ignored, Integral):
            ignored = None
        trained = range(classes) if outputs in (1, classes) else labels
        of_loss = tuple(IGNORED if label == ignored else each for label, each in zip(labels, trained, strict=False))
        return self if of_loss == tuple(range(len(of_loss))) else replace(self, of_loss=of_loss)

    def relabelled(self, targets: Tensor) -> Tensor:
        """Return the entry of ``of_loss`` for each target that has a label."""
        table = constants(self.of_loss, targets.device)
        return table[targets.clamp_min(0)].where(targets != IGNORED, IGNORED)

    def metric(self, measure: Measure) -> Measure:
        """Return a metric for the positive class, or in the unit of the data."""
        if measure.function is entity_f1:
            return entity_measure(self.tags)
        if self.moments is not None:
            function: MeasureFunction = partial(_in_own_unit, measure.function, self.moments)
        elif self.positive is not None and any(measure.function is each for each in OF_POSITIVE_CLASS):
            # Compared by identity, because `==` of a metric of torchmetrics returns another metric.
            of_class: Any = measure.function
            function = partial(of_class, positive=self.positive)
        else:
            return measure
        return measure.changed(function=function, summary=None, finish=None)


def evaluated_metric(metric: Measure, fit: LabelFit, predictions: Predictions, has_user_loss: bool) -> Measure:
    """Return a metric of a problem as evaluations compute it. With a user's loss, the outputs may be no logits."""
    fitted = with_kind(fit.metric(metric), getattr(predictions, "kind", None))  # a user may set a plain function
    if not (has_user_loss and metric.is_named):
        return fitted
    if fit.of_loss:
        fitted = fitted.with_gaps(fit.relabelled)
    return fitted.of_logits(predictions)


def _fitted_labels(data: Dataset) -> Tensor:
    return data.test_y[data.public_tests] if data.encoding.fitted_on_test else data.train_y


def _pooled(data: Dataset, name: str) -> tuple[str, ...]:
    return () if data.encoding.fitted_on_test else (name,)


def _balanced(labels: Any, data: Dataset, of_server: Encoding | None) -> tuple[float, ...]:
    # As scikit-learn's compute_class_weight, with 1 for a class that does not occur.
    counts = np.bincount(labels, minlength=data.outputs)
    weights = np.where(counts > 0, counts.sum() / (np.count_nonzero(counts) * np.maximum(counts, 1)), 1.0)
    return (of_server and of_server.class_weights) or tuple(weights.tolist())


def balanced_loss(loss: Any, smoothing: float, weights: tuple[float, ...]) -> Measure:
    """Return the loss for ``class_weights=balanced``, given the name of the loss."""
    plain = loss_of("binary" if loss == "binary" else "cross_entropy", None, smoothing)
    return Measure(plain.name, partial(_weighted, plain.function, weights), ("classes", "sequence"))


def _weighted(loss: MeasureFunction, weights: tuple[float, ...], outputs: Tensor, targets: Tensor) -> Tensor:
    # The weights have the mean 1 over the training set. Divided by their sum in a batch, they would cancel at a client
    # with one class.
    if targets.ndim > 1:  # a position without a tag has the loss 0
        losses: Tensor = loss(outputs.flatten(0, -2), targets.flatten()).view_as(targets)
        return (losses * _like(losses, weights)[targets.clamp_min(0)]).sum(1) / label_counts(targets).clamp_min(1)
    losses = loss(outputs, targets)
    return losses * _like(losses, weights).gather(0, targets)


def _like(losses: Tensor, weights: tuple[float, ...]) -> Tensor:
    return constants(weights, losses.device, losses.dtype)


def _has_tags(data: Dataset) -> bool:
    return data.encoding.inputs.get("task") == "tags"


def _tags(data: Dataset) -> list[int]:
    """Return the tag of each word in the examples of a table on which the run fits."""
    is_public = data.encoding.fitted_on_test
    if not _has_tags(data) or not isinstance(examples := data.test_x if is_public else data.train_x, Examples):
        raise ConfigError(f"problem.{CANNOT_BALANCE}")
    rows = examples.rows[data.public_tests] if is_public else examples.rows
    return [tag for each in examples.items(rows) for tag in each["tags"] if tag != IGNORED]


def _positive(given: Any, names: list[str], counts: list[int] | None, is_used: bool) -> int | None:
    words = [each.strip().lower() for each in names]
    if given is not None:
        # YAML reads yes and no as booleans.
        aliases = ("true", "yes", "on", "1") if given is True else ("false", "no", "off", "0") if given is False else ()
        found = [at for at, name in enumerate(names) if name == str(given)]
        found += [words.index(each) for each in (str(given).lower(), *aliases) if each in words]
        found += [at for at, name in enumerate(names) if _number(name) == _number(given)]
        if not found:
            raise ConfigError(f"problem.positive={given}: is no class of the data, which has {listed(names)}")
        return found[0]
    if len(names) != 2:
        return None
    if not np.isnan(numbers := [_number(each) for each in names]).any():
        return int(np.argmax(numbers))
    scores = [
        (each in _YES) - (each in _NO or each.startswith(("no ", "no_", "not ", "not_", "non"))) for each in words
    ]
    if scores[0] != scores[1]:
        return int(np.argmax(scores))
    if counts is None:
        warn_once(f"problem.metrics: at this node, the class {names[1]} counts as positive; set problem.positive")
        return None
    rarer = int(counts[1] <= counts[0])
    if is_used:
        warn_once(f"problem.metrics: the rarer class, {names[rarer]}, counts as positive; or set problem.positive")
    return rarer


def _number(label: Any) -> float:
    try:
        return float(label)
    except (TypeError, ValueError):
        return np.nan


def _moments(wanted: bool, data: Dataset, given: Encoding | None) -> Moments | None:
    """Return the moments of the targets. A model that was trained before keeps its unit."""
    count = data.train_y[0].numel()
    is_continued = given is not None and given.targets == data.targets
    moments = given.target_moments if given is not None and is_continued else None
    if not wanted and moments is None:
        return None
    if data.is_lazy:
        raise ConfigError(f"problem.scale_targets=true: needs targets in one tensor, {data.name} is read in batches")
    if moments is not None and len(moments) == count:
        return moments
    if is_continued and moments is None:
        raise ConfigError("problem.scale_targets=true: the initial model has learnt unscaled targets; leave it out")
    numbers = _fitted_labels(data).double().reshape(-1, count)
    deviations = numbers.std(0, correction=0)
    return tuple(zip(numbers.mean(0).tolist(), deviations.where(deviations > 0, 1.0).tolist(), strict=True))


def _standardised(targets: Tensor, moments: Moments) -> Tensor:
    mean, deviation = torch.tensor(moments, dtype=torch.float64).T
    return targets.reshape(len(targets), -1).sub(mean).div(deviation).reshape(targets.shape).to(targets.dtype)


def unscaled(values: Tensor, moments: Moments) -> Tensor:
    """Return standardised targets or predictions ``[n, ...]`` in the unit of the data, as float64."""
    mean, deviation = torch.tensor(moments, dtype=torch.float64, device=values.device).T
    return values.reshape(len(values), -1).mul(deviation).add(mean).reshape(values.shape)


def _in_own_unit(metric: MeasureFunction, moments: Moments, outputs: Tensor, targets: Tensor) -> Any:
    return metric(unscaled(outputs, moments), unscaled(targets, moments))
