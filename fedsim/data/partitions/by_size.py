"""Partitions that give clients random examples, in equal or given numbers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from typing_extensions import override

from fedsim.core.checks import check_int, check_number, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import Indices, LabelTable, Partition, check_enough
from fedsim.data.partitions.counts import apportion, even_blocks


class Iid(Partition):
    """All clients get the same number of random examples; numbers differ by one if there is a remainder.

    Args:
        minimum: smallest number of examples per client; with 0, some clients may have no example.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(self, minimum: int = 0, seed: int | None = None) -> None:
        self.minimum = check_int("minimum", minimum, minimum=0)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        check_enough(len(table), clients, self.minimum)
        holder = np.empty(len(table), dtype=np.int64)
        holder[randomness("partition", 0).permutation(len(table))] = even_blocks(len(table), clients)
        return holder


class Size(Partition):
    """Each client gets a given number of random examples. Other examples are not used.

    Args:
        sizes: number of examples of each client, a list with one number per client.
        fractions: each client's share of all examples, 0 to 1, instead of ``sizes``. The numbers of examples are
            rounded up or down so that their sum is right.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(
        self, sizes: Sequence[int] | None = None, fractions: Sequence[float] | None = None, seed: int | None = None
    ) -> None:
        if (sizes is None) == (fractions is None):
            raise ConfigError(
                "sizes: give one of two lists, partition.sizes or partition.fractions, with a number for every client"
            )
        self.sizes = None if sizes is None else _checked_list("sizes", sizes, "whole numbers", check_int)
        self.fractions = None if fractions is None else _checked_list("fractions", fractions, "numbers", _fraction)
        if self.fractions is not None and not 0 < sum(self.fractions) <= 1 + 1e-9:
            raise ConfigError(f"fractions: must sum to a number > 0 and <= 1, they sum to {sum(self.fractions):g}")
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        sizes = self._sizes(len(table), clients)
        holder = np.full(len(table), -1, dtype=np.int64)
        order = randomness("partition", 0).permutation(len(table))
        holder[order[: sizes.sum()]] = np.repeat(np.arange(clients), sizes)
        return holder

    def _sizes(self, examples: int, clients: int) -> Indices:
        """Compute the number of examples of each client, of ``examples`` in total."""
        key, given = ("fractions", self.fractions) if self.sizes is None else ("sizes", self.sizes)
        assert given is not None  # the constructor requires one of the two
        if len(given) != clients:
            raise ConfigError(f"partition.{key}: {len(given)} numbers for clients={clients}")
        if key == "sizes":
            if sum(given) > examples:
                raise ConfigError(f"partition.sizes: sum to {sum(given)}, there are {examples} training examples")
            return np.array(given, dtype=np.int64)
        unused = max(0.0, 1 - sum(given))
        # A difference from 1 below 1e-9 is a rounding error of the sum, so all examples are used.
        return apportion(examples, np.array([*given, unused if unused > 1e-9 else 0.0]))[:-1]


def _checked_list(key: str, values: Any, allowed: str, check: Callable[[str, Any], Any]) -> tuple[Any, ...]:
    if isinstance(values, str) or not isinstance(values, Sequence) or not values:
        raise ConfigError(f"{key}={values}: must be a list of {allowed}")
    return tuple(check(f"{key}[{place}]", value) for place, value in enumerate(values))


def _fraction(key: str, value: float) -> float:
    return check_number(key, value, minimum=0, maximum=1)
