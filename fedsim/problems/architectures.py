"""The prepared models of a problem whose clients train different architectures.

The run's one vector has the numbers of all architectures, and its module is an ``nn.ModuleList`` of theirs, which is
saved but never called. Everything that computes takes :func:`with_architecture`, the problem of one architecture.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedsim.core.errors import ConfigError
from fedsim.core.vectors import Layout
from fedsim.problems.base import Problem
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.sharing import Sharing
from fedsim.problems.torch_modules.modules import copy_module

__all__: list[str] = []

OF_THE_MODEL = (
    "model", "layout", "sharing", "counters", "computed_by", "to_predictions", "draws_random_numbers", "loss", "_loss",
    "_module_gradients", "_initial", "_limit", "_cost", "_interface",
)  # fmt: skip
"""The attributes of a prepared supervised problem that depend on its model."""

PREFIX = "architecture"
"""With its number and an underscore, the beginning of the metrics of one architecture."""

_Problem = TypeVar("_Problem", bound=Problem)


@dataclass(frozen=True, eq=False)
class Architecture:
    """One of several models. For its tasks, it has the attributes of a narrow model without hidden layers to choose.

    Attributes:
        attributes: the values of ``OF_THE_MODEL`` in a problem that has this model alone.
        shared: the places of its shared numbers in the server's vector.
        whole: the places of all its numbers in the vector that also has the private ones.
        work: the FLOPs of a step as a share of the largest architecture's.
    """

    attributes: Mapping[str, Any]
    shared: Tensor
    whole: Tensor
    work: float = 1.0
    widths = counts = ()

    @property
    def layout(self) -> Layout:
        """The tensors that its clients receive and send."""
        layout: Layout = self.attributes["layout"]
        return layout

    def positions(self, units: Sequence[Tensor]) -> Tensor:
        """Return :attr:`shared`."""
        return self.shared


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
            _check_alike(first := first if number else own, own)
        except ConfigError as error:
            raise ConfigError(f"model.models.{number}: {str(error).removeprefix('model: ')}") from error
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


def architectures_of(problem: Problem) -> tuple[Architecture, ...]:
    """Return the architectures of a prepared problem; none if it has a single model."""
    return getattr(problem, "_architectures", None) or ()


def architecture_of(problem: Problem) -> NDArray[np.int64]:
    """Return the number of each client's architecture, ``[clients]``; zeros with a single model."""
    assigned = getattr(problem, "_architecture_of", None)
    return np.zeros(problem.clients, dtype=np.int64) if assigned is None else assigned


def assign(problem: Any, of_clients: NDArray[np.int64], work: Sequence[float]) -> None:
    """Give a prepared problem the architecture of each client, and the ``work`` of each architecture."""
    problem._architectures = tuple(
        replace(each, work=share) for each, share in zip(architectures_of(problem), work, strict=True)
    )
    problem._architecture_of = of_clients
    of_clients.flags.writeable = False


def with_architecture(problem: _Problem, number: int | None) -> _Problem:
    """Return a copy of a problem that has one of its architectures as its model; without several, the problem itself.

    The copy shares the data, and the module with all other such copies.
    """
    if number is None or not (architectures := architectures_of(problem)):
        return problem
    other: Any = copy.copy(problem)
    vars(other).update(architectures[number].attributes, _architectures=None, _architecture_of=None)
    other._assistance = replace(other._assistance, workers=None, on_gpu=[])  # these have the module of the problem
    own: _Problem = other
    return own


def prepare_rule(rule: Any, problem: Problem) -> None:
    """Prepare a local rule with the problem of its architecture, which an error then names."""
    try:
        rule.prepare(with_architecture(problem, rule._architecture))
    except ConfigError as error:
        if rule._architecture is None:
            raise
        raise ConfigError(f"model.models[{rule._architecture}]: {error}") from error


def each_model(problem: _Problem) -> Iterator[tuple[_Problem, Tensor | slice]]:
    """Yield the problem of each architecture with its places in the server's vector; or the problem with all places."""
    if not (architectures := architectures_of(problem)):
        yield problem, slice(None)
    for number, each in enumerate(architectures):
        yield with_architecture(problem, number), each.shared


def problem_of_client(problem: _Problem, client: int) -> _Problem:
    """Return :func:`with_architecture` for the architecture of a client."""
    return with_architecture(problem, int(architecture_of(problem)[client])) if architectures_of(problem) else problem


def mean_over_clients(problem: Problem, metrics: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean over clients of the metrics of each architecture, followed by these with their prefixes."""
    counts = np.bincount(architecture_of(problem), problem.samples > 0, minlength=len(metrics))
    shares = [(float(count / counts.sum()), own) for count, own in zip(counts, metrics, strict=True) if count]
    means = {name: sum(share * own[name] for share, own in shares) for name in metrics[0]}
    return means | {f"{PREFIX}{a}_{name}": value for a, own in enumerate(metrics) for name, value in own.items()}


def _check_alike(first: Any, other: Any) -> None:
    """Reject a prepared problem whose model needs other examples or has other metrics than the first one's."""
    if getattr(first.train_x, "dtype", None) != getattr(other.train_x, "dtype", None):
        raise ConfigError(f"takes inputs of {other.train_x.dtype}, and the first model of {first.train_x.dtype}")
    if first.measures().keys() != other.measures().keys():
        raise ConfigError("has other metrics than the first model; let all models return their outputs")
