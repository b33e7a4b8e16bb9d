"""Adapts the data to a problem's model, and fits on their labels what the loss and the metrics need."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from torch import nn

from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.evaluating.evaluator import Assistance
from fedsim.problems.evaluating.problem_evaluation import ProblemEvaluation
from fedsim.problems.preparing.model_settings import ModelSettings
from fedsim.problems.scoring.label_fit import LabelFit, balanced_loss
from fedsim.problems.scoring.output_kinds import output_kind
from fedsim.problems.scoring.survival import hazard_loss


class FittedData(NamedTuple):
    """The data as a model learns them, and what a run records of the fit."""

    data: Dataset
    """With the targets that the model learns, which may be standardised."""
    adapted: Dataset | None
    """The data from a model with its own tokenizer or scaling, with unchanged targets; None for other models."""
    label_fit: LabelFit
    encoding: Encoding | None
    pooled_statistics: tuple[str, ...]


def fit_data(
    settings: ModelSettings,
    data: Dataset,
    encoding: Encoding | None,
    pooled_statistics: tuple[str, ...],
    of_server: Encoding | None,
) -> FittedData:
    """Fit class weights, the scale of numbers or intervals of time.

    Args:
        settings: those of the problem.
        data: the data as they were read.
        encoding, pooled_statistics: the problem's attributes so far.
        of_server: on a node with its own data, what the server has fitted.
    """
    model, adapted = settings.model, None
    if hasattr(model, "adapt") and not isinstance(model, nn.Module):
        adapted = model.adapt(data)
        if adapted.moments != data.moments:  # those of a pretrained model, which are no statistics of the clients
            encoding, pooled_statistics = adapted.encoding, adapted.pooled_statistics
        data = adapted

    fit = output_kind(settings.targets).fit(settings, data, of_server)
    if encoding is not None:
        encoding = replace(encoding, class_weights=fit.weights, target_moments=fit.moments, intervals=fit.intervals)
    standardise_outputs = getattr(model, "standardise_outputs", None)
    if standardise_outputs:  # the model may have a trained head
        standardise_outputs(fit.moments)
    return FittedData(fit.scaled(data), adapted, fit, encoding, (*pooled_statistics, *fit.statistics))


def with_label_fit(evaluation: ProblemEvaluation, settings: ModelSettings, fit: LabelFit) -> ProblemEvaluation:
    """Return the evaluation for a new run: with what was fitted on its labels, and the loss that follows from that."""
    loss = evaluation.loss
    if fit.weights:
        loss = balanced_loss(settings.loss, settings.label_smoothing, fit.weights)
    if fit.intervals:
        loss = hazard_loss(fit.intervals)
    # The assistance of an earlier run may have that run's module.
    return replace(evaluation, label_fit=fit, loss=loss, assistance=Assistance())
