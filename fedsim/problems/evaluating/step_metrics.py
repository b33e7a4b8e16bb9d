"""Evaluates by a user's step: averages its numbers, and computes metrics of all its outputs and targets."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import starmap
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.batching.batches import map_tensors, plain
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.evaluating.evaluation_batches import ChosenSize
from fedsim.problems.evaluating.example_sets import Batching
from fedsim.problems.evaluating.measuring import ChooseForm, Evaluator, Forwards, TriedMetrics
from fedsim.problems.scoring.entities import ENTITY_F1
from fedsim.problems.scoring.given_form import GivenForm
from fedsim.problems.scoring.measures import Measure, joined
from fedsim.problems.scoring.metric_values import as_numbers, values_by_column
from fedsim.problems.scoring.metrics import METRICS
from fedsim.problems.scoring.predictions import Predictions
from fedsim.problems.scoring.predictors import choices_of
from fedsim.problems.torch_modules.calls import Forward
from fedsim.problems.torch_modules.step_call import StepResult

TOTAL = "loss_total"
"""The loss once more, before the step's other numbers if there are no ``metrics``. Reports and studies follow the first
column after ``loss``, which would otherwise be one of its terms."""

OVERLAPS = ("dice", "iou")


class StepEvaluator(Evaluator):
    """Its measures get a :class:`StepResult` in place of outputs."""

    @cached_property
    @override
    def padded_batching(self) -> Batching:
        usual = super().padded_batching
        return usual._replace(size=self.limit.examples) if isinstance(self.limit, ChosenSize) else usual

    @override
    def _forwards(self) -> Forwards:
        return lambda batches: map(self._to_measure, starmap(self._forward, batches))

    @override
    def _to_measure(self, forward: Forward) -> Forward:
        numbers = numbers_of(forward.returned)
        for name in sorted(numbers.keys() - self.given_measures.keys()):
            warn_once(f"problem.step: '{name}' is not recorded; return it for every batch")
        return forward._replace(
            outputs=forward.returned._replace(numbers={TOTAL: float(as_numbers(forward.loss))} | numbers)
        )

    @override
    def try_metrics(self, metrics: Mapping[str, Measure], choose: ChooseForm) -> TriedMetrics:
        return super().try_metrics(metrics, _unchanged)


@dataclass(frozen=True)
class NamedMetric:
    """One of fedsim's metrics, as a function of a step's outputs and targets. Their shapes show their kind."""

    name: str
    has_probabilities: bool = False

    @property
    def is_of_classes(self) -> bool:
        """Whether the name is that of a metric of classes or labels."""
        return self.name in METRICS and "classes" in METRICS[self.name].target_kinds

    def __call__(self, outputs: Any, targets: Any) -> Any:
        """Return the value for all examples, given what was :meth:`kept` of them."""
        metric: Any = METRICS[self.name]
        if isinstance(outputs, list):
            return metric.finish(*joined(outputs), kind=targets[0])
        value = metric(*self._converted(outputs, targets))
        return value.double().mean() if metric.by_example and self.is_of_classes else value

    def kept(self, outputs: Any, targets: Any) -> tuple[Any, Any]:
        """Return what is needed of a batch. Scans are large and differ in size, so overlaps keep counts and kinds."""
        outputs, targets = map_tensors((outputs, targets), plain)
        if isinstance(outputs, Tensor) and isinstance(targets, Tensor):
            are_masks = outputs.ndim > 3 or (outputs.ndim == 3 and outputs.numel() == targets.numel())
            if not (are_masks and self.name in OVERLAPS):
                return outputs, targets
            pairs = [self._converted(outputs, targets)]
        elif self.name in OVERLAPS and all(isinstance(each, Tensor) for each in (*outputs, *targets)):
            pairs = [self._converted(output[None], mask[None]) for output, mask in zip(outputs, targets, strict=True)]
        else:
            raise ConfigError(
                "needs tensors as 'outputs' and 'targets'; lists are for dice, iou and your own metrics, and dice and "
                "iou need a mask in each entry"
            )
        count: Any = METRICS[self.name].summary
        return list(starmap(count, pairs)), [choices_of(None, masks) for _, masks in pairs]

    def needs_channel(self, outputs: Any) -> bool:
        """Return whether outputs are one mask whose slices or positions would pass for labels without its channel."""
        if not (self.is_of_classes and isinstance(outputs, Tensor) and outputs.shape[1:2] == (1,)):
            return False
        return outputs.ndim == 5 or (outputs.ndim == 3 and self.name in OVERLAPS)

    def _converted(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        if not outputs.is_floating_point():
            raise ConfigError("needs logits, probabilities or predicted numbers as outputs, not classes")
        if not self.is_of_classes:
            return outputs.reshape(len(outputs), -1), targets.reshape(len(targets), -1)
        if not targets.long().to(targets).equal(targets):
            raise ConfigError("needs classes as targets, not fractions")
        if targets.ndim > 1:
            targets = targets.squeeze(1)
        convert = self._of_yes_or_no if outputs.numel() == targets.numel() else self._of_classes
        return convert(outputs, targets.long())

    def _of_yes_or_no(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        if targets.min() < 0 or targets.max() > 1:
            raise ConfigError("needs targets of 0 and 1 for outputs of the same shape")
        if self.needs_channel(outputs):
            targets = targets.reshape(outputs.shape)
        if targets.ndim > 1:
            targets = targets.bool()
        return Predictions("probability" if self.has_probabilities else "logit").logits(outputs, targets), targets

    def _of_classes(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        is_first = outputs.shape[2:] == targets.shape[1:] and (targets.ndim > 2 or outputs.shape[:-1] != targets.shape)
        logits = Predictions(classes_first=is_first).logits(outputs, targets)
        if self.has_probabilities:
            logits = logits.double().log()
        is_class = (targets >= 0) & (targets < logits.shape[-1])
        for label in set(torch.unique(targets[~is_class]).tolist()) - {IGNORED}:
            warn_once(f"problem.metrics: the target {label} has no output, so it is left out; return {IGNORED} for it")
        return logits[is_class], targets[is_class]


def _unchanged(_: str, metric: Measure, outputs: Tensor, targets: Tensor, __: bool) -> Measure:
    """Return a metric as it is, because the step has chosen its tensors. Warn if they may be misread."""
    if not (isinstance(metric.function, NamedMetric) and metric.function.is_of_classes and isinstance(targets, Tensor)):
        return metric
    if targets.squeeze(-1).ndim == 2 and targets.shape == outputs.shape and (targets.sum(1) == 1).all():
        warn_once("problem.metrics: one-hot targets count as several labels; for classes, return targets.argmax(1)")
    return metric


class _Number(Measure):
    """A number that the step returns. It counts for each example of its batch."""

    @override
    def precisely(self, outputs: Any, targets: Tensor) -> Any:
        return self.function(outputs, targets)


def _number(name: str, result: Any, targets: Tensor) -> Tensor:
    return torch.full((len(targets),), result.numbers.get(name, math.nan), dtype=torch.float64)


class _OfOutputs(Measure):
    """A metric of the step's outputs and targets, which may have more rows than the batch has items."""

    form = GivenForm()

    @override
    def pieces(self, outputs: Any, targets: Tensor, lengths: list[int]) -> list[Any]:
        pair = _rows(outputs.outputs, len(targets)), _rows(outputs.targets, len(targets))
        if isinstance(self.function, NamedMetric):
            pair = self.function.kept(*pair)
        return [pair]  # a batch belongs to one group

    @override
    def precisely(self, outputs: Any, targets: Any) -> Any:
        if isinstance(outputs, Tensor) and isinstance(targets, Tensor):
            return super().precisely(outputs, targets)
        return self.function(targets, outputs) if self.labels_first else self.function(outputs, targets)


def _rows(value: Any, items: int) -> Any:
    """Return the outputs or targets of a step for so many items, as a tensor or a list in main memory."""
    if isinstance(value, Tensor):
        return value.detach().cpu().reshape(value.shape or 1)
    if isinstance(value, list) or (isinstance(value, tuple) and len(value) == items):  # as from zip(*items)
        return map_tensors(list(value), lambda each: each.detach().to("cpu", copy=True))
    raise ConfigError("needs the tensors 'outputs' and 'targets', or lists, in the mapping that problem.step returns")


def numbers_of(result: StepResult) -> dict[str, float]:
    """Return the further entries of a step's mapping by column: a number, or the mean of one for each example."""
    numbers = {}
    for column, value in values_by_column("step", result.numbers, ("train_loss", "epsilon", "consensus")).items():
        try:
            values = as_numbers(value)
        except (TypeError, ValueError):
            raise ConfigError(f"its entry '{column}' is a {type(value).__name__}, must be a number") from None
        if values.squeeze().ndim > 1:
            warn_once(f"problem.step: '{column}' is a matrix, of which the mean is recorded; metrics get 'outputs'")
        numbers[column] = float(values.mean())
    return numbers


def step_measures(
    wanted: Mapping[str, Measure], numbers: Mapping[str, float], has_probabilities: bool
) -> dict[str, Measure]:
    """Return the ``wanted`` metrics, which may name numbers of the step, followed by its other numbers."""
    names = [TOTAL, *numbers] if numbers and not wanted else numbers
    of_step: dict[str, Measure] = {name: _Number(name, partial(_number, name)) for name in names}
    measures: dict[str, Measure] = {}
    for column, metric in wanted.items():
        function = metric.function
        if isinstance(function, NamedMetric):
            if function.name in of_step:
                measures[column] = of_step[function.name]
                continue
            check_choice("problem.metrics", function.name, [*of_step, *sorted(METRICS.keys() - {ENTITY_F1})])
            function = replace(function, has_probabilities=has_probabilities)
        if column in of_step:
            raise ConfigError(f"problem.metrics={column}: the step returns a number of this name; rename one")
        measures[column] = _OfOutputs(column, function, by_example=False).changed(labels_first=metric.labels_first)
    return measures | of_step
