"""The settings of a supervised problem that concern its labels, its loss and its metrics."""

from __future__ import annotations

from typing import Any, Protocol

from fedsim.core.user_code.introspection import is_fedsim
from fedsim.data.array_rows import may_fit_rows
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.fitting import FIT
from fedsim.problems.given.origins import has_model_of_rows, is_users_model
from fedsim.problems.scoring.measures import Measure, MeasureFunction


class LabelSettings(Protocol):
    """The attributes of :class:`~fedsim.problems.supervised.Supervised` with these names."""

    data: Any
    model: Any
    targets: str
    loss: str | MeasureFunction
    metrics: Any
    class_weights: Any
    label_smoothing: float
    positive: Any
    scale_targets: bool | None
    intervals: int | list[float] | None
    micro_batch: int | None

    @property
    def given_encoding(self) -> Encoding | None:
        """The encoding of another run that the data get; None if one is fitted."""

    def measures(self) -> dict[str, Measure]:
        """Return the loss and the metrics, by their names."""


def scales_targets(settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> bool:
    """Return the setting ``scale_targets``, or its default."""
    if settings.scale_targets is not None:
        return settings.scale_targets
    of_earlier_model = FIT.get().scales_targets
    if of_earlier_model is not None:
        return of_earlier_model
    if of_server is not None or settings.given_encoding is not None:  # a given encoding has decided
        return False

    # A user's subclass, model or loss may rely on the unit of the numbers.
    if not is_fedsim(type(settings).__module__) or is_users_model(settings.model):
        return False
    if settings.loss not in ("squared", "huber"):
        return False

    inputs = data.encoding.inputs
    if inputs["kind"] == "table" and "rows" not in inputs:
        return True
    return has_model_of_rows(settings.model, settings.data) and may_fit_rows(data)
