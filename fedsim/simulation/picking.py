"""Pre-drawn candidates for calls of ``fed.pick`` that ask for few of many clients."""

from __future__ import annotations

from collections.abc import Container

import numpy as np
from numpy.typing import NDArray

from fedsim.core.randomness import Randomness

CANDIDATES = 4096
"""Number of random clients that are drawn at once for many calls of ``fed.pick``."""


class Candidates:
    """Random clients for each call of ``fed.pick``. They depend only on the seed and the number of the call."""

    def __init__(self, clients: int, randomness: Randomness) -> None:
        self.clients, self.randomness = clients, randomness
        self._blocks: dict[int, tuple[int, list[list[int]]]] = {}
        """The newest block of random clients of each width, see :meth:`_draw`: the number of the call that gets the
        first row, and the rows."""

    def first_idle(
        self, pick: int, k: int, online: NDArray[np.bool_], busy: Container[int], samples: NDArray[np.int64]
    ) -> NDArray[np.int64] | None:
        """Return the first ``k`` different idle clients among ``4 * k + 8`` random clients, or None if there are fewer.

        This is faster than making a list of all idle clients, and usually enough of the random clients are idle. All
        idle clients have the same probability.

        Args:
            pick: number of this call of ``fed.pick``.
            k: number of clients.
            online: whether each client is online, ``[clients]``.
            busy: the clients that have a task.
            samples: number of examples of each client, ``[clients]``.
        """
        idle: set[int] = set()
        for client in self._draw(pick, 4 * k + 8):
            if client not in busy and online[client] and samples[client]:
                idle.add(client)
                if len(idle) == k:
                    return np.array(sorted(idle))
        return None

    def _draw(self, pick: int, count: int) -> list[int]:
        """Return ``count`` random clients for the ``pick``-th call of ``fed.pick``.

        They are a row of a block, which is drawn at once for many calls, because many small draws are slow.
        """
        width = 1 << (count - 1).bit_length()  # a power of 2, so that calls with similar counts share a block
        first, rows = self._blocks.get(width, (0, []))
        if not first <= pick < first + len(rows):
            height = max(1, CANDIDATES // width)
            first = pick // height * height
            draw = self.randomness("pick by trial", first + np.arange(height))
            rows = draw.integers(self.clients, width).tolist()
            self._blocks[width] = first, rows
        return rows[pick - first][:count]
