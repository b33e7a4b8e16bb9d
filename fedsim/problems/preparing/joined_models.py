"""Prepares each model of a problem with several architectures, and joins them into one vector."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError
from fedsim.core.vectors import Layout
from fedsim.problems.architectures import Architecture
from fedsim.problems.checks.copy_checks import check_copy
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.sharing import Sharing
from fedsim.problems.torch_modules.calls import TrialError
from fedsim.problems.torch_modules.modules import copy_module

OF_THE_MODEL = (
    "model", "layout", "sharing", "counters", "computed_by", "to_predictions", "draws_random_numbers", "loss", "_loss",
    "_module_gradients", "_initial", "_limit", "_cost", "_interface",
)  # fmt: skip
"""The attributes of a prepared supervised problem that depend on its model."""


def prepare_architectures(problem: Any, prepare: Callable[[Any], None]) -> None:
    """Prepare a problem with a list of models.

    ``prepare`` gets a copy of the problem for each model, so that each is checked and trained as if it were alone.
    """
    first, models, remarks = problem, [], list[str]()
    for number, model in enumerate(problem.model.models):
        own = copy.copy(problem)
        own.model = model
        try:
            prepare(own)
            check_copy(own)
            _check_alike(first := first if number else own, own)
        except ConfigError as error:
            kind = TrialError if isinstance(error, TrialError) else ConfigError
            raise kind(f"model.models.{number}: {str(error).removeprefix('model: ')}") from error
        models.append({name: getattr(own, name) for name in OF_THE_MODEL})
        remarks += [f"architecture {number}: {each}" for each in own.remarks]
    vars(problem).update(vars(first) | _joined(models), model=problem.model, remarks=tuple(remarks))


def _joined(models: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the attributes of a problem with several architectures, given ``OF_THE_MODEL`` of each."""
    gradients: list[Gradients] = [each["_module_gradients"] for each in models]
    module = nn.ModuleList(copy_module(each.flat.module, share_frozen=True) for each in gradients)
    buffers = _numbered([each.flat.changed_buffers for each in gradients])
    flat = FlatModule(module, loss=gradients[0].flat.loss, changed_buffers=buffers)
    private = _numbered([each["sharing"].private_names if each["sharing"] else () for each in models])
    initial = flat.values.clone()
    sharing = Sharing(flat.layout, initial, private) if private or flat.layout.statistics else None
    layout = flat.layout if sharing is None else sharing.layout
    from_data = any(each.initialised_from_data for each in gradients)
    return {
        "_architectures": tuple(
            Architecture(each, _places(layout, number), _places(flat.layout, number))
            for number, each in enumerate(models)
        ),
        "_module_gradients": Gradients(flat, gradients[0].loss, (), "of its architectures", False, from_data),
        "_initial": initial,
        "_cost": max((each["_cost"] for each in models), key=lambda cost: cost.multiplications),
        "layout": layout,
        "sharing": sharing,
        "counters": tuple(_numbered([each["counters"] for each in models])),
        "draws_random_numbers": any(each["draws_random_numbers"] for each in models),
    }


def _numbered(names: Sequence[Sequence[str]]) -> list[str]:
    """Return the names of tensors of each architecture as they are called in the list of modules."""
    return [f"{number}.{name}" for number, own in enumerate(names) for name in own]


def _places(layout: Layout, number: int) -> Tensor:
    """Return the places of the tensors of one architecture in a vector. Running statistics are at its end."""
    parts = layout.split(torch.arange(layout.size)).items()
    own = (each.flatten() for name, each in parts if name.startswith(f"{number}."))
    return torch.cat([torch.empty(0, dtype=torch.int64), *own])


def _check_alike(first: Any, other: Any) -> None:
    """Reject a prepared problem whose model needs other examples or has other metrics than the first one's."""
    if getattr(first.train_x, "dtype", None) != getattr(other.train_x, "dtype", None):
        raise ConfigError(f"takes inputs of {other.train_x.dtype}, and the first model of {first.train_x.dtype}")
    if first.measures().keys() != other.measures().keys():
        raise ConfigError("has other metrics than the first model; let all models return their outputs")
