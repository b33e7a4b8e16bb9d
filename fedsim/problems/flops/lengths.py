"""The lengths of examples, such as texts, and how the FLOPs of a model grow with them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.randomness import Randomness
from fedsim.core.user_code.introspection import attributes_of, is_users
from fedsim.data.batching.batches import Inputs, plain
from fedsim.problems.base import Problem
from fedsim.problems.evaluating.example_sets import ExampleSet, example_set
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import examples_of

MEASURED = 1024
"""The largest number of examples whose lengths are read, of all data and of each client."""

FEW = 64
"""If the shortest, the median and the longest of so many random examples cost the same, all examples do."""


class Lengths(NamedTuple):
    """The cost of an example by its length, as a share of the mean cost of all examples."""

    padding: float | None = None
    """The value that does not count for a length; None if examples are tensors of different sizes."""
    polynomial: Sequence[float] = (1.0,)
    """Coefficients, the highest power first. Attention makes the cost quadratic."""

    def of_client(self, problem: Problem, client: int) -> float:
        """Return the mean share of a client's examples."""
        if not (isinstance(problem, Supervised) and problem.samples[client]):
            return 1.0
        examples, rows = source(problem, client)
        return self.share(_lengths(examples, _sample(rows), self.padding))

    def share(self, lengths: NDArray[np.int64]) -> float:
        """Return the mean share of examples with these lengths."""
        return float(np.maximum(np.polyval(self.polynomial, lengths), 0).mean())


def source(problem: Supervised, client: int | None = None) -> tuple[ExampleSet, Tensor]:
    """Return a set of examples, and the rows of a client in it; for None, rows that stand for all clients."""
    if problem.redefines(Supervised, "examples"):
        examples = example_set(*problem.examples(int(problem.samples.argmax()) if client is None else client))
    else:
        examples = examples_of(problem).training
        if client is not None:
            return examples, problem.training_rows(np.array([client]))
    return examples, torch.arange(len(examples))


class LengthSample:
    """Random examples of a problem with their lengths. They do not depend on the run's seed.

    Attributes:
        median: the row of an example with the median length, in the set that :func:`source` returns.
    """

    def __init__(self, problem: Supervised) -> None:
        self._examples, rows = source(problem)
        self._rows = _sample(rows)
        self._padding = _padding(self._examples, self._rows[:FEW])
        self._few = _lengths(self._examples, self._rows[:FEW], self._padding)
        self._median = _quantiles(self._few, [0.5])[0]
        self.median = self._rows[self._median]

    def fit(self, cost: Callable[[int], float]) -> tuple[Lengths, float]:
        """Return how the cost grows with the length, and the share of ``median``; ``cost`` takes a row."""
        if len({cost(self._rows[each]) for each in _quantiles(self._few, [0, 0.5, 1])}) == 1:
            return Lengths(), 1.0
        lengths = np.concatenate([self._few, _lengths(self._examples, self._rows[FEW:], self._padding)])
        chosen = _quantiles(lengths, [0, 0.25, 0.5, 0.75, 1])
        costs = [cost(self._rows[each]) for each in chosen]
        polynomial = np.polyfit(lengths[chosen], costs, min(2, len(chosen) - 1))
        mean = Lengths(self._padding, polynomial.tolist()).share(lengths)
        return Lengths(self._padding, (polynomial / mean).tolist()), cost(self.median) / mean


def _sample(rows: Tensor) -> list[int]:
    chosen: list[int] = rows.numpy()[Randomness(0)("flops").choice(len(rows), min(len(rows), MEASURED))].tolist()
    return chosen


def _quantiles(lengths: NDArray[np.int64], shares: Sequence[float]) -> list[int]:
    """Return the position of the first example with each of these quantiles as its length, without repetitions."""
    return [int(np.argmax(lengths == each)) for each in np.unique(np.quantile(lengths, shares, method="higher"))]


def _tensors(examples: ExampleSet, row: int) -> list[Tensor]:
    """Return the inputs and the target of an example. Alone, a lazy example gets no padding."""
    return list(held_tensors(examples.read(torch.tensor([row]))))


def held_tensors(value: Any, outer: tuple[int, ...] = ()) -> Iterator[Tensor]:
    """Yield the tensors of a batch, also those in graphs and the user's objects; ``outer`` has the ids around it."""
    parts: Any = ()
    if isinstance(value, Tensor):
        yield plain(value)
    elif isinstance(value, (Mapping, list, tuple)):
        parts = value.values() if isinstance(value, Mapping) else value
    elif hasattr(type(value), "to_dict"):  # as in PyTorch Geometric
        parts = [value.to_dict()]
    elif isinstance(value, (Inputs, SimpleNamespace)) or is_users(type(value)):
        parts = attributes_of(value).values()
    for each in parts:
        if id(each) not in outer:
            yield from held_tensors(each, (*outer, id(value)))


def _padding(examples: ExampleSet, rows: Sequence[int]) -> float | None:
    """Return the most frequent value of the first input, if the examples have one size; otherwise None."""
    sizes, items = set(), []
    for row in rows:
        tensors = _tensors(examples, row)
        sizes.add(sum(each.numel() for each in tensors))
        if len(sizes) > 1 or tensors[0].layout is not torch.strided or not tensors[0].numel():
            return None
        values = tensors[0].flatten()
        items.append(values[:: 1 + len(values) // MEASURED].real.double())
    return float(torch.cat(items).nan_to_num().mode().values)


def _lengths(examples: ExampleSet, rows: Sequence[int], padding: float | None) -> NDArray[np.int64]:
    """Return the number of items of each example, or of those in its first input that differ from ``padding``."""
    read = (_tensors(examples, row) for row in rows)
    if padding is None:
        return np.array([sum(each.numel() for each in tensors) for tensors in read], dtype=np.int64)
    return np.array([int((tensors[0].nan_to_num() != padding).sum()) for tensors in read], dtype=np.int64)
