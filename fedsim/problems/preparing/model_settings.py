"""The settings of a supervised problem by which its module is built and trained."""

from __future__ import annotations

from typing import Protocol

from fedsim.core.errors import ConfigError
from fedsim.data.dataset import Dataset
from fedsim.problems.scoring.label_fit import BALANCED
from fedsim.problems.scoring.label_settings import LabelSettings
from fedsim.problems.scoring.output_kinds import output_kind


class ModelSettings(LabelSettings, Protocol):
    """The attributes of :class:`~fedsim.problems.supervised.Supervised` with these names."""

    private: str
    buffers: str
    precision: str
    compile: bool


def output_count(settings: ModelSettings, data: Dataset) -> int:
    """Return the number of a model's outputs for one example or position.

    Raises:
        ConfigError: if the loss or ``class_weights`` are for another number of classes.
    """
    weights = settings.class_weights
    if weights and weights != BALANCED and len(weights) != data.outputs:
        raise ConfigError(f"problem.class_weights: {len(weights)} numbers for {data.outputs} classes")
    return output_kind(data.targets).outputs(data, settings.loss)
