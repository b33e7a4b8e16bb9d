"""Divides the examples of each client into those for training and those that it holds out."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Spread
from fedsim.data.partitions.sampled import DividedSampledSpread, SampledSpread
from fedsim.data.splitting.holding_out import Ties

HELD_OUT_PARTS = ("test", "validation")
"""The parts into which a client's held-out examples are divided."""


class ClientSplit:
    """Divides each client's examples into a training, a validation and a test part.

    A client with ``n >= 3`` examples holds out ``max(1, floor(share * n))`` of them for each part with a positive
    share, and keeps at least one for training. With shares near 0.5 the validation part may therefore be smaller. A
    client with fewer examples trains on all of them.

    Attributes:
        training: number of training examples of each client, ``[clients]``.
        held_out: number of examples of each client in the parts ``"test"`` and ``"validation"``, ``[clients]`` each.

    Args:
        sizes: number of examples of each client, ``[clients]``.
        shares: the share of ``"test"`` and of ``"validation"``, 0 to 0.5; 0 for no such part.
        randomness: source of the run's random numbers.

    Raises:
        ConfigError: if no client has enough examples.
    """

    def __init__(self, sizes: NDArray[np.int64], shares: Mapping[str, float], randomness: Randomness) -> None:
        self._sizes, self._randomness = sizes, randomness
        self.training = sizes
        self.held_out: dict[str, NDArray[np.int64]] = {}
        for part in HELD_OUT_PARTS:
            # With floats, 0.29 * 100 is 28.999999999999996, so add a little before rounding down.
            wanted = np.maximum(np.floor(shares[part] * sizes + 1e-9), shares[part] > 0).astype(np.int64)
            self.held_out[part] = np.where(sizes >= 3, np.minimum(wanted, self.training - 1), 0)
            self.training = self.training - self.held_out[part]
            if shares[part] and not self.held_out[part].any():
                raise ConfigError(
                    f"problem.client_{part}={shares[part]}: no client has the 3 training examples that are needed to "
                    "hold one out"
                )

    def positions(self, client: int, part: str) -> NDArray[np.int64]:
        """Return the positions of one part among all examples of a client, ascending; the same ones in every call.

        Args:
            client: the client's id.
            part: ``"test"``, ``"validation"`` or ``"training"``.
        """
        order = self._order(client)
        # The test part is at the beginning and the validation part at the end, so that neither depends on the other.
        test_end = int(self.held_out["test"][client])
        validation_start = len(order) - int(self.held_out["validation"][client])
        ranges = {
            "test": (0, test_end),
            "training": (test_end, validation_start),
            "validation": (validation_start, len(order)),
        }
        start, end = ranges[part]
        return np.sort(order[start:end])

    def _order(self, client: int) -> NDArray[np.int64]:
        return self._randomness("client split", client).permutation(int(self._sizes[client]))


class SampledClientSplit(ClientSplit):
    """Divides the examples of each class before clients draw from them, so that each example is in one part only.

    Attributes:
        spread: takes the place of the argument ``spread``.
    """

    def __init__(self, spread: SampledSpread, shares: Mapping[str, float], randomness: Randomness) -> None:
        super().__init__(spread.sizes, shares, randomness)
        classes = ClientSplit(spread.class_sizes, shares, randomness)
        pools = classes.held_out["test"], classes.training, classes.held_out["validation"]
        counts = self.held_out["test"].item(0), self.training.item(0), self.held_out["validation"].item(0)
        self.spread = DividedSampledSpread(spread, pools, counts)

    @override
    def _order(self, client: int) -> NDArray[np.int64]:
        return np.arange(self._sizes[client])


class TiedClientSplit(ClientSplit):
    """Divides the examples of all clients together, because a group or a time may have examples at several of them.

    Each example is in the same part at every client. A client may have no example in a part.

    Args:
        spread: the examples of each client.
        ties: groups and times of all examples that were distributed.
        classes: their classes; None if they have none.
        shares, randomness: as for :class:`ClientSplit`.

    Raises:
        ConfigError: if no example can be held out.
    """

    PARTS = ("training", *HELD_OUT_PARTS)

    def __init__(
        self,
        spread: Spread,
        ties: Ties,
        classes: NDArray[np.int64] | None,
        shares: Mapping[str, float],
        randomness: Randomness,
    ) -> None:
        self._spread, clients = spread, len(spread.sizes)
        holder = np.full(len(ties), -1)
        for client in range(clients):
            holder[spread.of(client)] = client
        self._parts = np.full(len(ties), len(self.PARTS), dtype=np.int8)
        rows, remaining = np.flatnonzero(holder >= 0), 1.0
        for part in (each for each in HELD_OUT_PARTS if shares[each]):
            share, draw = min(0.9, shares[part] / remaining), randomness("tied client split", self.PARTS.index(part))
            kept, held = ties.of(rows).split(
                share, draw, holder[rows], None if classes is None else classes[rows], True
            )
            if not len(held):
                raise ConfigError(f"problem.client_{part}={shares[part]}: cannot hold examples out: {ties.too_few}")
            self._parts[rows[held]] = self.PARTS.index(part)
            rows, remaining = rows[kept], remaining - shares[part]
        self._parts[rows] = 0
        counts = np.array([np.bincount(self._parts[spread.of(each)], minlength=4) for each in range(clients)]).T
        self.training = counts[0].copy()
        self.held_out = {part: counts[self.PARTS.index(part)].copy() for part in HELD_OUT_PARTS}

    @override
    def positions(self, client: int, part: str) -> NDArray[np.int64]:
        return np.flatnonzero(self._parts[self._spread.of(client)] == self.PARTS.index(part))
