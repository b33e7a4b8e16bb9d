"""The prepared models of a problem whose clients train different architectures.

The run's one vector has the numbers of all architectures, and its module is an ``nn.ModuleList`` of theirs, which is
saved but never called. Everything that computes takes :func:`with_architecture`, the problem of one architecture.
Each job is copied for each architecture, and its tasks go the way of narrow ones.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.core.errors import ConfigError
from fedsim.problems.architecture_table import Architecture, ArchitectureTable
from fedsim.problems.base import Problem, details_of

if TYPE_CHECKING:
    from fedsim.problems.gradients.narrowing import Narrowing

PREFIX = "architecture"
"""With its number and an underscore, the beginning of the metrics of one architecture."""

_Problem = TypeVar("_Problem", bound=Problem)


def architectures_of(problem: Problem) -> tuple[Architecture, ...]:
    """Return the architectures of a prepared problem; none if it has a single model."""
    return details_of(problem).architectures().architectures


def architecture_of(problem: Problem) -> NDArray[np.int64]:
    """Return the number of each client's architecture, ``[clients]``; zeros with a single model."""
    assigned = details_of(problem).architectures().of_clients
    if assigned is None:
        return np.zeros(problem.clients, dtype=np.int64)
    return assigned


def assign(problem: Problem, of_clients: NDArray[np.int64], work: Sequence[float]) -> None:
    """Give a prepared problem the architecture of each client, and the ``work`` of each architecture."""
    with_work = tuple(replace(each, work=share) for each, share in zip(architectures_of(problem), work, strict=True))
    details_of(problem).set_architectures(ArchitectureTable(with_work, of_clients))
    of_clients.flags.writeable = False


def with_architecture(problem: _Problem, number: int | None) -> _Problem:
    """Return a copy of a problem that has one of its architectures as its model; without several, the problem itself.

    The copy shares the data, and the module with all other such copies.
    """
    if number is None:
        return problem
    architectures = architectures_of(problem)
    if not architectures:
        return problem
    other = copy.copy(problem)
    details_of(other).keep_only(architectures[number])
    return other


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
    architectures = architectures_of(problem)
    if not architectures:
        yield problem, slice(None)
    for number, each in enumerate(architectures):
        yield with_architecture(problem, number), each.shared


def problem_of_client(problem: _Problem, client: int) -> _Problem:
    """Return :func:`with_architecture` for the architecture of a client."""
    if not architectures_of(problem):
        return problem
    return with_architecture(problem, int(architecture_of(problem)[client]))


def mean_over_clients(problem: Problem, metrics: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean over clients of the metrics of each architecture, followed by these with their prefixes."""
    counts = np.bincount(architecture_of(problem), problem.samples > 0, minlength=len(metrics))
    shares = [(float(count / counts.sum()), own) for count, own in zip(counts, metrics, strict=True) if count]
    means = {name: sum(share * own.get(name, np.nan) for share, own in shares) for name in metrics[0]}
    return means | {f"{PREFIX}{a}_{name}": value for a, own in enumerate(metrics) for name, value in own.items()}
