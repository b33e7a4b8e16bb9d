"""Evaluates a model on groups of test rows, such as those of each site."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.problems.evaluating.example_sets import Batching
from fedsim.problems.evaluating.measuring import Evaluator, within_memory
from fedsim.problems.scoring.measures import Measure, Measured, measure_batches
from fedsim.problems.scoring.metrics import mean_absolute_error
from fedsim.problems.scoring.predictors import ClassChoices

Rows = NDArray[np.int64]


def measure_rows(evaluator: Evaluator, x: Tensor, groups: Sequence[Rows]) -> dict[str, NDArray[np.float64]]:
    """Return the loss and the metrics of the model ``x [d]`` on each group of test rows, ``[groups]`` each."""
    return evaluator.results([_measured(evaluator, x, groups)], list(map(len, groups)))


def jackknife_parts(rows: Rows, units: Rows, most: int) -> list[Rows]:
    """Divide rows into at most ``most`` parts, so that the rows of one unit, such as a patient, stay together."""
    part = np.unique(units, return_inverse=True)[1] % most
    return [rows[part == each] for each in range(part.max() + 1)]


def jackknife(evaluator: Evaluator, x: Tensor, groups: Sequence[Rows]) -> dict[str, list[float]]:
    """Return the loss and the metrics on some groups of test rows, without each group in turn."""
    sizes = list(map(len, groups))
    if len(groups) == 1:
        return {name: [np.nan] for name in evaluator.columns}
    whole = _measured(evaluator, x, groups)
    part_of_row = torch.from_numpy(np.repeat(np.arange(len(sizes)), sizes))
    results: dict[str, list[float]] = {}
    for part, size in enumerate(sizes):
        kept = part_of_row != part
        values = {name: [torch.cat(each)[kept]] for name, each in whole.values.items()}
        pieces = {name: [[*chain(*each[:part], *each[part + 1 :])]] for name, each in whole.pieces.items()}
        rest = Measured(values, pieces, [torch.cat(whole.counts)[kept]])
        for name, (value,) in evaluator.results([rest], [sum(sizes) - size]).items():
            results.setdefault(name, [np.nan] * len(sizes))[part] = float(value)
    return results


def constant_answer(evaluator: Evaluator, trained: Tensor, tested: Tensor, classes: int | None) -> dict[str, float]:
    """Return fedsim's own metrics for the targets ``tested``, if each gets the best constant for those ``trained``.

    This is the share of each class, or without ``classes`` the mean, or for the absolute error the median.
    """
    results = {}
    for name, metric in evaluator.given_measures.items():
        if name != "loss" and metric.is_named and not evaluator.label_fit.of_loss:
            if classes is not None:
                answer = (torch.bincount(trained, minlength=classes).double() + 1e-6).log()
            elif metric.function is mean_absolute_error:
                answer = trained.double().median(0).values
            else:
                answer = trained.double().mean(0)
            value = evaluator.label_fit.metric(metric)(answer.expand(len(tested), *answer.shape), tested)
            results[name] = float(torch.as_tensor(value, dtype=torch.float64).mean())
    return results


def class_predictions(evaluator: Evaluator, x: Tensor, positive: int | None) -> tuple[NDArray[Any], Rows, Rows]:
    """Return for each test row the probability of ``positive`` or else the largest, the prediction, and the class."""

    def summary(outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        logits = evaluator.predictions.logits(outputs, targets)
        probabilities, predicted, _ = ClassChoices().probabilities(logits, targets)
        chosen = probabilities.amax(1) if positive is None else probabilities[:, positive]
        return chosen, torch.stack([predicted.byte().argmax(1), targets], 1)

    measures = {"classes": Measure("classes", summary, by_example=False, summary=summary)}
    with evaluator.evaluating(x) as forwards:
        (pieces,) = within_memory(
            lambda each: measure_batches(measures, forwards(evaluator.test.batches(each)), [len(evaluator.test)]),
            evaluator.batching,
        ).pieces["classes"]
    probability, classes = (torch.cat(each).numpy() for each in zip(*pieces, strict=True))
    return probability, classes[:, 0], classes[:, 1]


def _measured(evaluator: Evaluator, x: Tensor, groups: Sequence[Rows]) -> Measured:
    def measured(batching: Batching) -> Measured:
        parts = map(torch.from_numpy, groups if evaluator.separates(evaluator.test) else [np.concatenate(groups)])
        batches = chain.from_iterable(evaluator.test.subset(rows).batches(batching) for rows in parts)
        return measure_batches(evaluator.measures, forwards(batches), list(map(len, groups)))

    with evaluator.evaluating(x) as forwards:
        return within_memory(measured, evaluator.batching)
