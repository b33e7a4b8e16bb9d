"""Joins the prepared models of a problem with several architectures into one vector."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError
from fedsim.core.vectors import Layout
from fedsim.problems.architecture_table import Architecture, ArchitectureTable, ModelAlone
from fedsim.problems.examples.client_examples import ClientExamples
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.gradients.prepared_model import PreparedModel
from fedsim.problems.scoring.label_settings import LabelSettings
from fedsim.problems.sharing import Sharing
from fedsim.problems.torch_modules.calls import TrialError
from fedsim.problems.torch_modules.modules import copy_module

OF_THE_MODEL = (
    "model", "layout", "sharing", "counters", "computed_by", "to_predictions", "draws_random_numbers", "loss",
)  # fmt: skip
"""The public attributes of a prepared supervised problem that depend on its model."""


class JoinedModels(NamedTuple):
    """The architectures, and the state of a problem whose module is the list of all their modules."""

    table: ArchitectureTable
    whole: ModelAlone
    """Its ``attributes`` are only those that differ from the first architecture's."""


@contextmanager
def naming_architecture(number: int) -> Iterator[None]:
    """A context whose ConfigErrors say which model of the list they concern."""
    try:
        yield
    except ConfigError as error:
        text = f"model.models.{number}: {str(error).removeprefix('model: ')}"
        if isinstance(error, TrialError):  # the preparation handles this kind
            raise TrialError(text) from error
        raise ConfigError(text) from error


def check_same_inputs(first: ClientExamples, other: ClientExamples) -> None:
    """Reject a model that needs the examples in another dtype than the first model, as they are stored only once."""
    if getattr(first.train_x, "dtype", None) != getattr(other.train_x, "dtype", None):
        raise ConfigError(f"takes inputs of {other.train_x.dtype}, and the first model of {first.train_x.dtype}")


def check_same_metrics(first: LabelSettings, other: LabelSettings) -> None:
    """Reject a model that has other metrics than the first model."""
    if first.measures().keys() != other.measures().keys():
        raise ConfigError("has other metrics than the first model; let all models return their outputs")


def join_models(models: Sequence[ModelAlone]) -> JoinedModels:
    """Put the tensors of all models into one vector, in which the running statistics of all come last."""
    first = models[0]
    gradients = _joined_gradients([each.model.gradients for each in models])
    flat = gradients.flat
    initial = flat.values.clone()

    sharings: list[Sharing | None] = [each.attributes["sharing"] for each in models]
    private_names = _numbered([each.private_names if each else () for each in sharings])
    sharing, layout = None, flat.layout
    if private_names or flat.layout.statistics:
        sharing = Sharing(flat.layout, initial, private_names)
        layout = sharing.layout

    architectures = tuple(
        Architecture(each, shared=_places(layout, number), whole=_places(flat.layout, number))
        for number, each in enumerate(models)
    )
    attributes = {
        "layout": layout,
        "sharing": sharing,
        "counters": tuple(_numbered([each.attributes["counters"] for each in models])),
        "draws_random_numbers": any(each.attributes["draws_random_numbers"] for each in models),
    }
    largest_cost = max((each.evaluation.cost for each in models), key=lambda cost: cost.multiplications)
    model = PreparedModel(gradients, initial, first.model.interface)
    whole = ModelAlone(attributes, model, replace(first.evaluation, cost=largest_cost))
    return JoinedModels(ArchitectureTable(architectures), whole)


def _joined_gradients(of_models: Sequence[Gradients]) -> Gradients:
    """Return the list of all modules, which is saved but never called."""
    module = nn.ModuleList(copy_module(each.flat.module, share_frozen=True) for each in of_models)
    buffers = _numbered([each.flat.changed_buffers for each in of_models])
    return Gradients(
        FlatModule(module, loss=of_models[0].flat.loss, changed_buffers=buffers),
        of_models[0].loss,
        shape=(),
        obstacle="of its architectures",
        returns_outputs=False,
        initialised_from_data=any(each.initialised_from_data for each in of_models),
    )


def _numbered(names: Sequence[Sequence[str]]) -> list[str]:
    """Return the names of tensors of each architecture as they are called in the list of modules."""
    return [f"{number}.{name}" for number, own in enumerate(names) for name in own]


def _places(layout: Layout, number: int) -> Tensor:
    """Return the places of the tensors of one architecture in a vector. Running statistics are at its end."""
    parts = layout.split(torch.arange(layout.size)).items()
    own = (each.flatten() for name, each in parts if name.startswith(f"{number}."))
    return torch.cat([torch.empty(0, dtype=torch.int64), *own])
