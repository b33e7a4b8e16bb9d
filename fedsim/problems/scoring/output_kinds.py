"""What a model's outputs mean for each kind of targets: their shape, losses and metrics, and the predicted table.

The setting ``targets`` is a key of ``OUTPUT_KINDS``. How the labels are read is in
:mod:`fedsim.data.preprocessing.target_kinds`.

A new kind is one class in each table, under the same name; ``tests/problems/scoring/test_target_kinds.py`` adds soft
labels. Here it derives from :class:`OutputKind`, and from ``Choices`` if attacks on labels apply; there from
``Values``, or from ``TargetKind`` for numbers of classes. Its losses and metrics are ``Measure`` objects that name the
kind. A new metric's direction goes into ``core/records/directions.py``, and what ``fit`` derives into ``LabelFit`` and
``Encoding``.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.scoring.label_fit import BALANCED, CANNOT_BALANCE, LabelFit, balanced_loss
from fedsim.problems.scoring.label_settings import LabelSettings, scales_targets
from fedsim.problems.scoring.losses import LOSSES, loss_of
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.scoring.metrics import METRICS, metrics_of
from fedsim.problems.scoring.model_interface import ModelInterface
from fedsim.problems.scoring.predictions import Predictions
from fedsim.problems.scoring.predictors import ClassChoices, LabelChoices, Loss, NumberPredictor, OutputForm, Predictor
from fedsim.problems.scoring.survival import COX, INSTEAD_OF_COX, SURVIVAL_LOSSES, risks

if TYPE_CHECKING:
    import pandas as pd


class OutputKind(Predictor):
    """The outputs for one kind of targets. A subclass states the properties as attributes of its class."""

    @property
    @abstractmethod
    def problem(self) -> str:
        """The choice of ``problem`` that allows the kind: ``classification``, ``regression`` or ``both``."""

    @property
    @abstractmethod
    def losses(self) -> Mapping[str, Measure]:
        """The losses by name, the default first. Only those of ``LOSSES`` itself are computed without autograd."""

    @property
    @abstractmethod
    def metrics(self) -> Mapping[str, Measure]:
        """The metrics by name, the default first. They take results of :meth:`as_logits`."""

    @property
    @abstractmethod
    def settings(self) -> tuple[str, ...]:
        """Those of ``positive``, ``scale_targets`` and ``class_weights`` that :meth:`fit` uses; others are rejected."""

    @property
    @abstractmethod
    def takes_model_loss(self) -> bool:
        """Whether a loss that the module returns replaces the default. transformers guesses one from the dtype."""

    @property
    @abstractmethod
    def problem_type(self) -> str | None:
        """The name of this loss in a configuration of transformers; None if it has none."""

    @abstractmethod
    def fit(self, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        """Return what a supervised problem derives from its labels. A node takes what the server has fitted."""

    @abstractmethod
    def outputs(self, data: Dataset, loss: Any) -> int:
        """Return the number of outputs for one example or position, given the setting ``loss``."""

    @abstractmethod
    def output_shape(self, targets: Tensor, outputs: int) -> tuple[int, ...]:
        """Return the shape of the outputs for one example of a batch with these targets."""

    @abstractmethod
    def any_targets(self, inputs: Tensor, outputs: int) -> Tensor:
        """Return valid targets for a batch of inputs, to predict with a module that cannot be called without them."""

    @abstractmethod
    def table(self, outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
        """Return the rows of :meth:`fedsim.Run.predict`, given a batch's outputs and its ``attention_mask`` or None.

        Raises:
            ConfigError: if the outputs do not fit the run's labels.
        """


def _named(known: Mapping[str, Measure], targets: str, default: str) -> dict[str, Measure]:
    return {default: known[default]} | {name: each for name, each in known.items() if targets in each.target_kinds}


class ClassOutputs(ClassChoices, OutputKind):
    """A logit for each class, or with the loss ``binary`` one for two classes."""

    problem = "classification"
    losses = _named(LOSSES, "classes", "cross_entropy")
    metrics = _named(METRICS, "classes", "accuracy")
    settings = ("positive", "class_weights")
    takes_model_loss = True
    problem_type = "single_label_classification"

    @override
    def fit(self, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        return LabelFit.of_classes(settings, data, of_server)

    @override
    def outputs(self, data: Dataset, loss: Any) -> int:
        if loss != "binary":
            return data.outputs
        if data.outputs != 2:
            raise ConfigError(
                f"problem.loss=binary: is for two classes, {data.name} has {data.outputs}; use cross_entropy"
            )
        return 1

    @override
    def output_shape(self, targets: Tensor, outputs: int) -> tuple[int, ...]:
        return (outputs,)

    @override
    def any_targets(self, inputs: Tensor, outputs: int) -> Tensor:
        return torch.zeros(len(inputs), dtype=torch.int64)

    @override
    def table(self, outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
        from fedsim.problems.scoring.predicted_tables import class_table  # late, because pandas takes half a second

        return class_table(outputs, encoding, interface)


class PositionOutputs(ClassChoices, OutputKind):
    """A logit for each position and class."""

    problem = "classification"
    losses = _named(LOSSES, "sequence", "cross_entropy")
    metrics = _named(METRICS, "sequence", "accuracy")
    settings = ("class_weights",)
    takes_model_loss = True
    problem_type = None

    @override
    def fit(self, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        return LabelFit.of_tags(settings, data, of_server)

    @override
    def outputs(self, data: Dataset, loss: Any) -> int:
        return data.outputs

    @override
    def output_shape(self, targets: Tensor, outputs: int) -> tuple[int, ...]:
        return (*targets.shape[1:], outputs)

    @override
    def any_targets(self, inputs: Tensor, outputs: int) -> Tensor:
        return torch.zeros(inputs.shape[:2], dtype=torch.int64)

    @override
    def table(self, outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
        from fedsim.problems.scoring.predicted_tables import position_table

        return position_table(outputs, encoding, interface, mask)


class _OnePerTarget(OutputKind):
    """Base of the kinds whose outputs have the shape of the targets."""

    @override
    def outputs(self, data: Dataset, loss: Any) -> int:
        return data.outputs

    @override
    def output_shape(self, targets: Tensor, outputs: int) -> tuple[int, ...]:
        return tuple(targets.shape[1:]) or (outputs,)

    @override
    def any_targets(self, inputs: Tensor, outputs: int) -> Tensor:
        return torch.zeros(len(inputs), outputs).squeeze(1)


class LabelOutputs(LabelChoices, _OnePerTarget):
    """A logit for each label."""

    problem = "classification"
    losses = _named(LOSSES, "multilabel", "binary")
    metrics = _named(METRICS, "multilabel", "macro_f1")
    settings = ()
    takes_model_loss = True
    problem_type = "multi_label_classification"

    @override
    def fit(self, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        return LabelFit()

    @override
    def table(self, outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
        from fedsim.problems.scoring.predicted_tables import label_table

        return label_table(outputs, encoding, interface)


class NumberOutputs(NumberPredictor, _OnePerTarget):
    """The predicted numbers, which may be standardised."""

    problem = "regression"
    losses = _named(LOSSES, "numbers", "squared")
    metrics = _named(METRICS, "numbers", "mean_absolute_error")
    settings = ("scale_targets",)
    takes_model_loss = True
    problem_type = "regression"

    @override
    def fit(self, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        fit = LabelFit.of_numbers(scales_targets(settings, data, of_server), data, of_server or settings.given_encoding)
        if fit.moments and settings.scale_targets is False:
            warn_once("problem.scale_targets=false: has no effect, because the initial model has learnt scaled targets")
        return fit

    @override
    def table(self, outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
        from fedsim.problems.scoring.predicted_tables import number_table

        return number_table(outputs, encoding)


class SurvivalOutputs(OutputKind):
    """The logarithm of the relative hazard, or with the loss ``discrete_hazard`` a logit for each interval of time."""

    problem = "both"  # so that data.duration needs no further setting
    losses = SURVIVAL_LOSSES
    metrics = _named(METRICS, "survival", "c_index")
    settings = ()
    takes_model_loss = False
    problem_type = None

    @override
    def fit(self, settings: LabelSettings, data: Dataset, of_server: Encoding | None) -> LabelFit:
        return LabelFit.of_survival(settings, data, of_server)

    @override
    def outputs(self, data: Dataset, loss: Any) -> int:
        return len(data.encoding.intervals or ()) if loss == "discrete_hazard" else 1

    @override
    def output_shape(self, targets: Tensor, outputs: int) -> tuple[int, ...]:
        return (outputs,)

    @override
    def any_targets(self, inputs: Tensor, outputs: int) -> Tensor:
        return torch.zeros(len(inputs), 2)

    @override
    def form_for(self, loss: Loss, outputs: Tensor, targets: Tensor, classes: int) -> OutputForm:
        return OutputForm()

    @override
    def as_logits(self, outputs: Tensor, targets: Tensor, form: OutputForm) -> Tensor:
        return outputs.reshape(len(targets), -1)

    @override
    def predict(self, logits: Tensor, targets: Tensor) -> Tensor:
        return risks(logits)

    @override
    def table(self, outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
        from fedsim.problems.scoring.predicted_tables import survival_table

        return survival_table(outputs, encoding)


OUTPUT_KINDS: dict[str, OutputKind] = {
    "classes": ClassOutputs(),
    "sequence": PositionOutputs(),
    "multilabel": LabelOutputs(),
    "numbers": NumberOutputs(),
    "survival": SurvivalOutputs(),
}
"""The outputs for each kind of targets. The first kind of a problem is its default."""


def output_kind(targets: str) -> OutputKind:
    """Return the kind for a value of ``targets``, and reject an unknown one."""
    return OUTPUT_KINDS[check_choice("targets", targets, OUTPUT_KINDS)]


class PredictionsOfKind:
    """The default of a supervised problem's ``to_predictions``. It is not stored, so the problem keeps its hash."""

    def __get__(self, settings: LabelSettings | None, _: Any = None) -> Predictions:
        if settings is None:  # it is read from the class
            return Predictions(kind=None)
        return Predictions(kind=output_kind(settings.targets))


def checked_measures(settings: LabelSettings) -> tuple[Measure, dict[str, Measure]]:
    """Check the settings of a supervised problem that concern its labels, and return its loss and its metrics."""
    kind = output_kind(settings.targets)
    if settings.positive is not None and "positive" not in kind.settings:
        raise ConfigError(f"positive={settings.positive}: is for targets=classes, not {settings.targets}; leave it out")
    if settings.scale_targets and "scale_targets" not in kind.settings:
        raise ConfigError(
            f"scale_targets=true: is for problem=regression, not targets={settings.targets}; leave it out"
        )
    # The names of other kinds are found, too, so that the error says for which targets they are.
    if not isinstance(settings.class_weights, str):
        known = {**LOSSES, **SURVIVAL_LOSSES, **kind.losses}
        loss = loss_of(settings.loss, settings.class_weights, settings.label_smoothing, known)
    elif settings.class_weights != BALANCED:
        raise ConfigError(
            f"class_weights={settings.class_weights}: must be a list with a number for each class, or balanced"
        )
    elif "class_weights" in kind.settings and settings.loss in list(kind.losses) and not is_loss_of_kind(settings):
        loss = balanced_loss(settings.loss, settings.label_smoothing, ())
    else:
        raise ConfigError(CANNOT_BALANCE)
    metrics = metrics_of(settings.metrics, {**METRICS, **kind.metrics})
    for key, each in (("loss", loss), *(("metrics", each) for each in metrics.values())):
        each.check(key, settings.targets)
    if settings.intervals is not None and settings.loss != "discrete_hazard":
        raise ConfigError(f"intervals={settings.intervals}: is for loss=discrete_hazard, not {loss.name}; leave it out")
    if settings.micro_batch and loss is COX:
        raise ConfigError(
            f"micro_batch={settings.micro_batch}: Cox's loss compares all examples of a batch, so it cannot be "
            f"computed in parts; {INSTEAD_OF_COX}"
        )
    return loss, metrics


def is_loss_of_kind(settings: LabelSettings) -> bool:
    """Return whether a problem's loss is one that its kind has added, perhaps under a name of ``LOSSES``."""
    losses = output_kind(settings.targets).losses
    return isinstance(settings.loss, str) and losses.get(settings.loss) not in (None, *LOSSES.values())
