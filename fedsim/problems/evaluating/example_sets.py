"""One interface for examples with their targets, whether they are in tensors or are read in batches."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, ClassVar, NamedTuple, Protocol

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.data.batching.batches import map_tensors, moved
from fedsim.data.batching.examples import Examples
from fedsim.problems.evaluating.evaluation_batches import BatchLimit, batch_rows, read_batches

Pair = tuple[Any, Tensor]
"""Inputs and targets."""


class Relabel(Protocol):
    """An attack on the targets of lazy examples."""

    def __call__(self, rows: Tensor, targets: Tensor) -> Tensor:
        """Return other targets, given the rows of a batch and their targets."""


class Batching(NamedTuple):
    """How an evaluation divides examples into batches."""

    size: int
    """Number of examples in a batch of tensors."""
    limit: BatchLimit
    """The largest batch of lazy examples."""
    may_sort: bool
    """Whether lazy examples may be sorted by their length."""
    labels: int | None = None
    """The largest number of labelled positions in a batch of lazy examples; None for any number."""

    def at_most(self, size: int) -> Batching:
        """Return the division into batches of at most ``size`` examples."""
        limit = self.limit._replace(examples=min(size, self.limit.examples))
        return self._replace(size=min(size, self.size), limit=limit)


class ExampleSet(ABC):
    """A view of inputs ``x`` and targets ``y``. It is made for each use, because a user's subclass may replace them."""

    __slots__ = ("x", "y")
    is_lazy: ClassVar[bool]
    x: Any
    y: Tensor

    def __len__(self) -> int:
        return len(self.y)

    @abstractmethod
    def read(self, rows: Tensor, seed: int = 0) -> Pair:
        """Return copies of some rows; ``seed`` is for random transformations."""

    @abstractmethod
    def subset(self, rows: Tensor) -> ExampleSet:
        """Return the set of some rows."""

    @abstractmethod
    def whole(self) -> Pair:
        """Return all examples as one batch, which must not be changed."""

    @abstractmethod
    def zeros(self) -> Any:
        """Return the inputs of one example, ``[1, ...]``, with zeros for all numbers."""

    @abstractmethod
    def placed(self, rows: Tensor) -> Tensor:
        """Return rows on the device on which :meth:`read` takes them."""

    @abstractmethod
    def batches(self, batching: Batching, share: int = 0, shares: int = 1) -> Iterable[Pair]:
        """Return the batches of an evaluation, or one of some equal shares of them. They must not be changed."""

    @abstractmethod
    def batches_of(self, rows: Tensor, batching: Batching) -> Iterable[Pair]:
        """Return the batches in which some rows are evaluated, in their order."""


class _InTensors(ExampleSet):
    __slots__ = ()
    is_lazy = False

    def __init__(self, x: Tensor, y: Tensor) -> None:
        self.x, self.y = x, y

    @override
    def read(self, rows: Tensor, seed: int = 0) -> Pair:
        return _select(self.x, rows), _select(self.y, rows)

    @override
    def subset(self, rows: Tensor) -> ExampleSet:
        return _InTensors(*self.read(rows))

    @override
    def whole(self) -> Pair:
        return self.x, self.y

    @override
    def zeros(self) -> Any:
        return torch.zeros_like(self.x[:1])

    @override
    def placed(self, rows: Tensor) -> Tensor:
        there: Tensor = moved(rows, self.x.device)
        return there

    @override
    def batches(self, batching: Batching, share: int = 0, shares: int = 1) -> Iterable[Pair]:
        pairs = zip(torch.split(self.x, batching.size), torch.split(self.y, batching.size), strict=True)
        return _share(list(pairs), share, shares)

    @override
    def batches_of(self, rows: Tensor, batching: Batching) -> Iterable[Pair]:
        return map(self.read, torch.split(rows, batching.size))


class InMainMemory(_InTensors):
    """A training set that is too large for a GPU. The rows that are read go to ``device``."""

    __slots__ = ("_device",)

    def __init__(self, x: Tensor, y: Tensor, device: torch.device) -> None:
        super().__init__(x, y)
        self._device = device

    @override
    def read(self, rows: Tensor, seed: int = 0) -> Pair:
        there: Pair = moved(super().read(rows), self._device)
        return there


class _Lazy(ExampleSet):
    __slots__ = ("_relabel",)
    is_lazy = True

    def __init__(self, x: Examples, y: Tensor, relabel: Relabel | None = None) -> None:
        self.x, self.y, self._relabel = x, y, relabel

    @override
    def read(self, rows: Tensor, seed: int = 0) -> Pair:
        if not len(rows):
            return torch.empty(0), self.y[:0]
        inputs, targets = self.x.read(rows, seed)
        return inputs, targets if self._relabel is None else self._relabel(rows, targets)

    @override
    def subset(self, rows: Tensor) -> ExampleSet:
        return _Lazy(self.x.subset(rows), self.y[rows])

    @override
    def whole(self) -> Pair:
        return self.read(torch.arange(len(self.x)))

    @override
    def zeros(self) -> Any:
        return map_tensors(self.read(torch.zeros(1, dtype=torch.int64))[0], torch.zeros_like)

    @override
    def placed(self, rows: Tensor) -> Tensor:
        return rows.cpu()

    @override
    def batches(self, batching: Batching, share: int = 0, shares: int = 1) -> Iterator[Pair]:
        parts = _share(batch_rows(self.x, batching.limit, batching.may_sort), share, shares)
        return (batch for rows in parts for batch in self.batches_of(rows, batching))

    @override
    def batches_of(self, rows: Tensor, batching: Batching) -> Iterable[Pair]:
        return read_batches(self.read, rows, batching.limit, batching.labels)


class SomeRows:
    """Rows of a set that are evaluated without a copy of them all."""

    def __init__(self, examples: ExampleSet, rows: Tensor) -> None:
        self._examples, self._rows = examples, examples.placed(rows)

    def __len__(self) -> int:
        return len(self._rows)

    def batches(self, batching: Batching, share: int = 0, shares: int = 1) -> Iterator[Pair]:
        """As :meth:`ExampleSet.batches`."""
        for rows in _share(torch.split(self._rows, batching.size), share, shares):
            yield from self._examples.batches_of(rows, batching)


def example_set(x: Tensor | Examples, y: Tensor, relabel: Relabel | None = None) -> ExampleSet:
    """Return the view of inputs and targets. ``relabel`` is an attack on lazy examples, which are not stored."""
    return _Lazy(x, y, relabel) if isinstance(x, Examples) else _InTensors(x, y)


def _select(tensor: Tensor, rows: Tensor) -> Tensor:
    return tensor.index_select(0, rows)  # takes half the time of tensor[rows]


def _share(batches: Sequence[Any], share: int, shares: int) -> Sequence[Any]:
    return batches[len(batches) * share // shares : len(batches) * (share + 1) // shares]
