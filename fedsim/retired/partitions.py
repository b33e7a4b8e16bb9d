"""Partitions of the first release. They follow those of flwr-datasets, which ``partition=flwr`` calls today."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import LabelTable, Partition, Size, apportion
from fedsim.data.partitions.base import Floats, Indices, check_enough
from fedsim.data.partitions.by_label import _check_classes, _deal, _divide_classes, _without_empty_classes
from fedsim.data.partitions.by_size import _checked_list
from fedsim.data.partitions.counts import even_blocks
from fedsim.data.partitions.equal_dirichlet import _fill_clients


class Proportional(Partition):
    """Random examples, in numbers that are proportional to :meth:`weights`.

    Args:
        minimum: smallest number of examples of a client.
    """

    def __init__(self, minimum: int = 1) -> None:
        self.minimum = check_int("minimum", minimum)

    @abstractmethod
    def weights(self, numbers: Floats) -> Floats:
        """Return the weight of each client, given the ``numbers`` from 1 to the number of clients."""

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        check_enough(len(table), clients, self.minimum)
        sizes = apportion(len(table), self.weights(np.arange(1.0, clients + 1)), self.minimum)
        return Size(sizes.tolist()).holders(table, clients, randomness)


class Linear(Proportional):
    """Sizes proportional to ``i + 1`` for client ``i``."""

    @override
    def weights(self, numbers: Floats) -> Floats:
        return numbers


class Square(Proportional):
    """Sizes proportional to ``(i + 1)^2`` for client ``i``."""

    @override
    def weights(self, numbers: Floats) -> Floats:
        return numbers**2


class Exponential(Proportional):
    """Sizes proportional to ``e^(i + 1)`` for client ``i``."""

    @override
    def weights(self, numbers: Floats) -> Floats:
        return np.exp(numbers - len(numbers))


class Continuous(Partition):
    """Examples sorted by one feature, more or less strictly, and cut into equal parts.

    They are sorted by ``strictness`` times the standardised feature plus ``1 - strictness`` times standard normal
    noise. Examples that are equal in that come in random order.

    Source: flwr-datasets' ``ContinuousPartitioner``.

    Args:
        feature: which one: its position in the flat example.
        strictness: 0 to 1: 0 deals at random, 1 sorts by the feature alone.
        minimum: least examples per client.
    """

    def __init__(self, feature: int = 0, strictness: float = 0.5, minimum: int = 1) -> None:
        self.feature = check_int("feature", feature, minimum=0)
        self.strictness = check_number("strictness", strictness, minimum=0, maximum=1)
        self.minimum = check_int("minimum", minimum, minimum=0)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        check_enough(len(table), clients, self.minimum)
        score = (1 - self.strictness) * randomness("partition", 0).normal(len(table))
        if self.strictness and len(table):
            score += self.strictness * self._standardised(table)
        holder = np.empty(len(table), dtype=np.int64)
        holder[np.lexsort((randomness("partition", 1).words(len(table)), score))] = even_blocks(len(table), clients)
        return holder

    def _standardised(self, table: LabelTable) -> Floats:
        """``[n]``: the feature, of mean 0 and standard deviation 1."""
        if table.feature is None:
            raise ConfigError("partition=continuous: the examples of these data cannot be read")
        try:
            values = table.feature(self.feature)
        except IndexError:
            raise ConfigError(f"partition.feature={self.feature}: an example has no such position") from None
        spread = values.std()
        if not spread > 1e-9 * np.abs(values).max():  # what rounding leaves of equal values
            raise ConfigError(f"partition.feature={self.feature}: is the same in every example; take another one")
        standardised: Floats = (values - values.mean()) / spread
        return standardised


class Distribution(Partition):
    """Consecutive classes for every client, each class cut by weights given or drawn from a log-normal law.

    Client ``i`` holds the classes ``i, i + 1, ..``, counted round: first ``preassigned`` examples of each, then its
    share of the class's others. Its weights lie in its classes' rows, in the order of clients.

    Source: flwr-datasets' ``DistributionPartitioner``, after the power law of Li et al. 2020 (arXiv:1812.06127), whose
    MNIST has 1,000 clients, 2 classes each and ``sigma`` 2. There all shares are rounded down and one client of a
    class gets what is left of it; here by largest remainder. Nor need clients be a multiple of classes here.

    Args:
        classes_per_client: classes of each client.
        preassigned: examples of each of its classes that every client gets beforehand.
        sigma: standard deviation of the weights' logarithms.
        table: instead, the weights: a row per class that is held, one number for each client that does.
    """

    def __init__(
        self,
        classes_per_client: int = 2,
        preassigned: int = 5,
        sigma: float = 2.0,
        table: Sequence[Sequence[float]] | None = None,
    ) -> None:
        self.classes_per_client = check_int("classes_per_client", classes_per_client, minimum=1)
        self.preassigned = check_int("preassigned", preassigned, minimum=0)
        self.sigma = check_number("sigma", sigma, minimum=0, maximum=1e6)
        self.table = None if table is None else _checked_list("table", table, "lists, one per class", _row)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, sizes = _without_empty_classes(table)
        _check_classes("classes_per_client", self.classes_per_client, len(sizes))
        consecutive = np.arange(clients)[:, None] + np.arange(self.classes_per_client)
        held = np.zeros((clients, len(sizes)), dtype=np.bool_)
        held[np.arange(clients)[:, None], consecutive % len(sizes)] = True
        before = self.preassigned * held.sum(axis=0)
        if (before > sizes).any():
            raise ConfigError(
                f"partition.preassigned={self.preassigned}: takes {before[before > sizes][0]} examples of a class that "
                f"has {sizes[before > sizes][0]}, with clients={clients}"
            )
        generator = randomness("partition", 1).generator()
        weights = np.zeros(held.shape)
        weights.T[held.T] = self._weights(held, randomness)
        counts = _divide_classes(sizes - before, weights, generator) + self.preassigned * held.T
        return _deal(labels, counts, generator.permutation(len(labels)))

    def _weights(self, held: NDArray[np.bool_], randomness: Randomness) -> Floats:
        """The weights, class by class, in the order of the clients that hold it."""
        holders = held.sum(axis=0)
        if self.table is not None:
            found, needed = [len(row) for row in self.table], holders[holders > 0].tolist()
            if found != needed:
                raise ConfigError(
                    f"partition.table: its rows have {found} numbers, clients={len(held)} with "
                    f"classes_per_client={self.classes_per_client} need {needed}"
                )
            return np.array([weight for row in self.table for weight in row])
        logs = self.sigma * randomness("partition", 0).normal(int(holders.sum()))
        # Weights that differ by more than e^700 cannot both be told from nothing: the smaller gets the least there is.
        weights: Floats = np.exp(np.maximum(logs - logs.max(), -700))
        return weights


class InnerDirichlet(Partition):
    """Sizes first, then every client's class shares: each is drawn from a Dirichlet law of its own.

    Clients draw their examples in turns, in random order until they are full, and each draws a class by
    its shares. A class that is used up has no share any more; what a client would have drawn of it, it draws of the
    classes that are left.

    Source: Acar et al. 2021 (FedDyn, arXiv:2111.04263), flwr-datasets' ``InnerDirichletPartitioner``.

    Args:
        alpha: concentration of the class shares, 1e-9 to 1e9; small gives few classes per client.
        sizes: examples of each client, one number per client; the other examples are not used. None shares all
            examples out equally.
    """

    def __init__(self, alpha: float = 0.5, sizes: Sequence[int] | None = None) -> None:
        self.alpha = check_number("alpha", alpha, minimum=1e-9, maximum=1e9)
        self.sizes = None if sizes is None else _checked_list("sizes", sizes, "whole numbers", check_int)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, class_sizes = _without_empty_classes(table)
        if self.sizes is None:
            sizes = np.bincount(even_blocks(len(labels), clients), minlength=clients)
        else:
            sizes = Size(self.sizes)._sizes(len(labels), clients)
        return _fill_clients(labels, class_sizes, sizes, self.alpha, randomness)


def _row(key: str, values: Sequence[float]) -> tuple[float, ...]:
    row: tuple[float, ...] = _checked_list(
        key, values, "numbers", lambda key, value: check_number(key, value, minimum=0, maximum=1e100)
    )
    if not sum(row) > 0:
        raise ConfigError(f"{key}={values}: must not be all zero")
    return row
