"""The prepared models of a problem whose clients train different architectures.

The run's one vector has the numbers of all architectures, and its module is an ``nn.ModuleList`` of theirs, which is
saved but never called. Everything that computes takes :func:`with_architecture`, the problem of one architecture.
Each job is copied for each architecture, and its tasks go the way of narrow ones.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.core.errors import ConfigError
from fedsim.core.vectors import Layout
from fedsim.problems.base import Problem, details_of

if TYPE_CHECKING:
    from fedsim.problems.narrowing import Narrowing

PREFIX = "architecture"
"""With its number and an underscore, the beginning of the metrics of one architecture."""

_Problem = TypeVar("_Problem", bound=Problem)


@dataclass(frozen=True, eq=False)
class Architecture:
    """One of several models. For its tasks, it has the attributes of a narrow model without hidden layers to choose.

    Attributes:
        attributes: the attributes that depend on the model, in a problem that has this model alone.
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


def trains_part(rule: LocalSGD) -> bool:
    """Return whether a job trains only a part of the server's vector: a narrow model, or one of some architectures."""
    return rule._narrowing is not None or rule._architecture is not None


def part_of_job(problem: Problem, rule: LocalSGD) -> Narrowing | Architecture:
    """Return the part that a job trains, if :func:`trains_part`."""
    if rule._architecture is None:
        return details_of(problem).narrowed(*rule._narrowing)
    architecture: Architecture = architectures_of(problem)[rule._architecture]
    return architecture


def prepare_rule(rule: Any, problem: Problem) -> None:
    """Prepare a local rule with the problem of its architecture, which an error then names."""
    try:
        rule.prepare(with_architecture(problem, rule._architecture))
    except ConfigError as error:
        if rule._architecture is None:
            raise
        raise ConfigError(f"model.models.{rule._architecture}: {error}") from error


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
    means = {name: sum(share * own.get(name, np.nan) for share, own in shares) for name in metrics[0]}
    return means | {f"{PREFIX}{a}_{name}": value for a, own in enumerate(metrics) for name, value in own.items()}
