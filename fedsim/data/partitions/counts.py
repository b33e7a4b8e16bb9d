"""Divides whole numbers of examples among clients."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

import numpy as np

from fedsim.data.partitions.base import Floats, Indices


def even_blocks(items: int, blocks: int) -> Indices:
    """Divide ``items`` into consecutive blocks of equal size (or one more), and return the block of each item."""
    return np.arange(items, dtype=np.int64) * blocks // max(items, 1)


def top_up(holder: Indices, clients: int, minimum: int, order: Indices) -> Indices:
    """Move examples from the largest clients to clients with fewer than ``minimum``. Changes and returns ``holder``.

    Args:
        holder: the client that gets each example, ``[n]``.
        clients: number of clients.
        minimum: smallest number of examples per client.
        order: positions of all examples, ``[n]``. The examples of a client are moved in this order.
    """
    sizes = np.bincount(holder, minlength=clients)
    missing = np.maximum(minimum - sizes, 0)
    if not missing.any():
        return holder
    by_client = order[np.argsort(holder[order], kind="stable")]
    # For each client, the index in `by_client` of the next example to move.
    next_index = np.cumsum(sizes) - sizes
    receivers = np.repeat(np.arange(clients), missing)
    for receiver, giver in zip(receivers, _take_from_largest(sizes, len(receivers)), strict=True):
        holder[by_client[next_index[giver]]] = receiver
        next_index[giver] += 1
    return holder


def apportion(total: int, weights: Floats, minimum: int = 0) -> Indices:
    """Divide ``total`` into whole numbers ``[k]`` in proportion to ``weights [k]``, by largest remainder.

    All shares are rounded down, except for those with the largest fractions, which are rounded up so that the sum is
    ``total``. If fractions are equal, the first shares are rounded up. Shares below ``minimum`` are then raised to
    ``minimum``. Each unit for this is taken from the share that is largest at that moment.

    Args:
        total: sum of the shares, at least ``minimum`` times ``k``.
        weights: proportions, not negative, with a positive sum.
        minimum: smallest share that is allowed.
    """
    exact = weights / weights.sum() * total
    shares: Indices = np.floor(exact).astype(np.int64)
    remaining = total - int(shares.sum())
    shares[np.argsort(shares - exact, kind="stable")[:remaining]] += 1
    missing = int(np.maximum(minimum - shares, 0).sum())
    if missing:
        shares = np.maximum(shares, minimum)
        for index in _take_from_largest(shares, missing):
            shares[index] -= 1
    return shares


def _take_from_largest(sizes: Indices, units: int) -> Iterator[int]:
    """Take single units from ``sizes``, each from the size that is largest then, and yield the index of this size."""
    largest_first = [(-int(size), index) for index, size in enumerate(sizes)]
    heapq.heapify(largest_first)
    for _ in range(units):
        negative_size, index = largest_first[0]
        heapq.heapreplace(largest_first, (negative_size + 1, index))
        yield index
