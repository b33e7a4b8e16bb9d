"""The device models of a deployment, which are measured instead of drawn."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.event_queue import NS, Nanoseconds, to_ns
from fedsim.core.randomness import Draw, Ids, Randomness
from fedsim.devices import Compute, Network
from fedsim.devices.availability import Availability
from fedsim.devices.availability.base import Change
from fedsim.devices.network import Bandwidths, Bytes

NEWEST_WEIGHT = 0.5
"""The weight of the newest task in the measured speed of a client."""

LONGEST_TASK = 2.0**62
"""The largest expected duration of a task (ns). A larger one would overflow when it is added to the current time."""


class ConnectedClients(Availability):
    """A client is online while its node is connected, except during pauses.

    In a *pause*, a node accepts no tasks. The length is a setting of the node, which reports it when it connects and
    after each task.
    """

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.connected = np.zeros(clients, dtype=np.bool_)
        self.online = np.zeros(clients, dtype=np.bool_)
        self._pause_ends = np.zeros(clients, dtype=np.int64)
        self._now = 0

    def pause(self, client: int, now: int, seconds: float) -> None:
        """Take a client offline for a number of seconds from ``now`` (ns) on."""
        self._pause_ends[client] = now + to_ns(seconds)
        if seconds > 0:
            # Done at once, because the strategy may choose clients before the event that calls `advance`.
            self.online[client] = False

    @override
    def next_change(self) -> int | None:
        ends = self._pause_ends[self.connected & (self._pause_ends > self._now)]
        return int(ends.min()) if len(ends) else None

    @override
    def advance(self, now: int) -> Change:
        self._now, before = now, self.online
        self.online = self.connected & (self._pause_ends <= now)
        return np.flatnonzero(self.online & ~before), np.flatnonzero(before & ~self.online)


class MeasuredSpeeds(Compute):
    """The measured speeds of clients. A client without a measurement is expected to have the mean speed."""

    def __init__(self) -> None:
        super().__init__()

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.seconds_per_step = np.full(clients, np.nan)
        """Duration of a local step that computes one gradient, as in plain SGD (s), ``[clients]``."""
        self.overhead = np.full(clients, np.nan)
        """Duration of a task without its training (s), ``[clients]``."""

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return np.full(clients, np.nan)

    def measure(self, client: int, gradients: float, training: float, total: float) -> None:
        """Update the speed of a client after a task.

        Args:
            client: id of the client.
            gradients: how many gradients the client has computed.
            training: duration of the training (s).
            total: time between sending the task and receiving the update (s).
        """
        if gradients:
            _update_average(self.seconds_per_step, client, training / gradients)
        _update_average(self.overhead, client, total - training)

    @override
    def expected(self, clients: Ids, steps: int | NDArray[np.int64]) -> Nanoseconds:
        seconds_per_step = _fill_unknown(self.seconds_per_step)[clients]
        overhead = _fill_unknown(self.overhead)[clients]
        return np.rint(np.minimum((seconds_per_step * steps + overhead) * NS, LONGEST_TASK)).astype(np.int64)


def _update_average(values: NDArray[np.float64], client: int, newest: float) -> None:
    """Update a client's moving average by its newest value."""
    before = values[client]
    values[client] = newest if np.isnan(before) else NEWEST_WEIGHT * newest + (1 - NEWEST_WEIGHT) * before


def _fill_unknown(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the values with NaN replaced by the mean of all other values, or by 0 if all are NaN."""
    known = values[~np.isnan(values)]
    return np.where(np.isnan(values), known.mean() if len(known) else 0.0, values)


class UnknownNetwork(Network):
    """A network with unknown bandwidths. Transfers are part of the overhead in :class:`MeasuredSpeeds`."""

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        return np.full(clients, np.nan), np.full(clients, np.nan)

    @override
    def down(self, clients: Ids, nbytes: Bytes) -> Nanoseconds:
        return np.zeros(len(clients), dtype=np.int64)

    up = down

    @override
    def arrived_bytes(
        self, nbytes: Bytes, elapsed: int | Nanoseconds, duration: int | Nanoseconds
    ) -> NDArray[np.int64]:
        # Bytes count as soon as they are sent. A gossip step has one size for its messages, of which it has none.
        return np.asarray(nbytes + np.zeros_like(duration), dtype=np.int64)
