"""Fits the bandwidths of clients and of the server, in one direction, to the times of transfers.

The times say which transfers ran together. Given the bandwidths, max-min fairness then gives the rate of each transfer
at each time, and so the bytes that it could carry. The fit brings these close to the bytes that it did carry.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

Floats = NDArray[np.float64]

MOST_CLIENTS, MOST_TRANSFERS = 100, 1000
"""The server's bandwidth is fitted for at most so many clients, on the first so many transfers."""

EVIDENCE = 10.0
"""A bandwidth counts as measured if it lowers the sum of squared errors by this many times their variance (F-test)."""

SMALLEST_ERROR = 1e-3
"""The least relative error that a transfer is taken to have, so that rounding errors are no evidence."""


class Bandwidths(NamedTuple):
    """Bandwidths in bytes per second."""

    clients: dict[int, float]
    server: float | None = None
    """None if the transfers do not show a limit."""
    at_least: tuple[int, ...] = ()
    """The clients that only the server's link has limited. They get its bandwidth."""


def fit_bandwidths(client: NDArray[np.int64], start: Floats, seconds: Floats, nbytes: Floats) -> Bandwidths:
    """Return the bandwidths that explain transfers, given for each its client, start (s), duration and size."""
    ids, index = np.unique(client, return_inverse=True)
    means = np.bincount(index, nbytes) / np.bincount(index, seconds)
    unshared = Bandwidths(dict(zip(ids.tolist(), means.tolist(), strict=True)))
    first = np.argsort(start, kind="stable")[:MOST_TRANSFERS]
    freedom = len(first) - len(ids) - 1
    if not 1 < len(ids) <= MOST_CLIENTS or freedom < 1 or len(set(index[first])) < len(ids):
        return unshared
    link = _Link(index[first], start[first], seconds[first], nbytes[first])
    log_rates = np.log(nbytes / seconds)[first]
    own = [log_rates[index[first] == each] for each in range(len(ids))]
    fastest = np.array([each.max() for each in own])
    peak = np.log((link.active * np.exp(fastest)).sum(axis=1).max())
    # The errors have kinks and flat parts, so the search starts at several places.
    guesses = (np.append(fastest, each) for each in np.linspace(fastest.max(), peak, 5)[:-1])
    best = min((least_squares(link.errors, each, max_nfev=50).x for each in guesses), key=link.squares)
    squares = link.squares(best)
    worse = squares + EVIDENCE * max(squares / freedom, SMALLEST_ERROR**2)
    if sum(each.var() * len(each) for each in own) <= worse:
        return unshared
    at_least = []
    for position, each in enumerate(ids.tolist()):
        unlimited = best.copy()
        unlimited[position] = best[-1]
        if link.squares(unlimited) <= worse:
            best = unlimited
            at_least.append(each)
    best = least_squares(link.errors, np.where([*np.isin(ids, at_least), False], best[-1] + 1, best), max_nfev=50).x
    *rates, server = np.exp(np.minimum(best, best[-1])).tolist()
    return Bandwidths(dict(zip(ids.tolist(), rates, strict=True)), server, tuple(at_least))


class _Link:
    """Transfers with known times, of clients numbered from 0."""

    def __init__(self, client: NDArray[np.int64], start: Floats, seconds: Floats, nbytes: Floats) -> None:
        times, positions = np.unique(np.concatenate([start, start + seconds]), return_inverse=True)
        self.client, self.nbytes, self.spans = client, nbytes, np.diff(times)
        self.first, self.last = positions.reshape(2, -1)
        changes = np.zeros((len(times), client.max() + 1))
        np.add.at(changes, (self.first, client), 1)
        np.add.at(changes, (self.last, client), -1)
        self.active = changes.cumsum(axis=0)[:-1]
        """The number of each client's transfers between two of the times, ``[spans, clients]``."""

    def errors(self, logs: Floats) -> Floats:
        """Return log(possible bytes / bytes) of each transfer, for the log bandwidths of the clients and the server."""
        logs = np.clip(logs, -50, 50)  # the search may go anywhere along a bandwidth that limits nothing
        caps, capacity = np.exp(np.minimum(logs[:-1], logs[-1])), np.exp(logs[-1])
        order = np.argsort(caps)
        active = self.active[:, order]
        used = active * caps[order]
        # The fair share is the largest of those that remain when the k slowest clients get their own bandwidths.
        left, sharing = capacity - used.cumsum(axis=1) + used, active[:, ::-1].cumsum(axis=1)[:, ::-1]
        share = np.where(active > 0, left / np.maximum(sharing, 1), 0).max(axis=1, keepdims=True)
        carried = np.pad((np.minimum(caps, share) * self.spans[:, None]).cumsum(axis=0), ((1, 0), (0, 0)))
        possible = carried[self.last, self.client] - carried[self.first, self.client]
        errors: Floats = np.log(np.maximum(possible / self.nbytes, 1e-9))
        return errors

    def squares(self, logs: Floats) -> float:
        """Return the sum of the squared :meth:`errors`."""
        return float(np.square(self.errors(logs)).sum())
