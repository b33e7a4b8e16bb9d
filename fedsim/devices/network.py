"""Network models: how long transfers take between the server and its clients, or between two clients.

A transfer takes ``latency + bytes / bandwidth`` seconds. Each client has a bandwidth for downloads (``down``: from the
server to the client) and a bandwidth for uploads (``up``). Settings are in megabits (10^6 bits) per second, and arrays
of bandwidths in bytes per second.

These are the durations of a transfer that is alone. The simulator makes them longer where transfers share a link: that
of a peer, or that of the server if ``server_in`` or ``server_out`` limits it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_number, check_optional_number, check_seconds
from fedsim.core.event_queue import Nanoseconds, nanoseconds, to_ns
from fedsim.core.randomness import MAXIMUM_SIGMA, Draw, Ids, Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable

BYTES_PER_MEGABIT = 125_000

MINIMUM_BANDWIDTH = 1e-10
"""Smaller bandwidths, also 0, are raised to this number of bytes per second, so that nothing is divided by 0. One byte
then still takes longer than a run can last."""

Bytes = int | NDArray[np.int64]
"""Size in bytes of ``k`` transfers: one number if all have the same size, otherwise ``[k]``."""

Bandwidths = tuple[NDArray[np.float64], NDArray[np.float64]]
"""Bytes per second of downloads and of uploads, ``[clients]`` each."""


class Network(Overridable, Recorded, ABC):
    """Base class of all network models; a subclass defines :meth:`bandwidths`.

    A client's bandwidth limits each of its transfers separately. If a strategy sends a client several messages at once
    with ``fed.send``, they share the server's link, but each can use the client's full bandwidth.

    Args:
        latency: seconds before the first byte arrives.
        server_in: Mbit/s that all uploads to the server share; None for no limit.
        server_out: Mbit/s that all downloads from the server share; None for no limit.
    """

    server_in: float | None = None
    server_out: float | None = None

    down_bytes_per_second: NDArray[np.float64]
    """Each client's bandwidth for downloads, ``[clients]``; set by :meth:`prepare`."""

    up_bytes_per_second: NDArray[np.float64]
    """Each client's bandwidth for uploads, ``[clients]``; set by :meth:`prepare`."""

    def __init__(
        self, latency: float = 0.0, *, server_in: float | None = None, server_out: float | None = None
    ) -> None:
        self.latency = check_seconds("latency", latency, minimum=0)
        self.server_in = check_optional_number("server_in", server_in, above=0)
        self.server_out = check_optional_number("server_out", server_out, above=0)
        self._latency_ns = to_ns(self.latency)

    @abstractmethod
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        """Return the bandwidths of all clients, which may be infinite."""

    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Draw the bandwidths of all clients."""
        down, up = self.bandwidths(clients, randomness)
        self.down_bytes_per_second = np.maximum(down, MINIMUM_BANDWIDTH)
        self.up_bytes_per_second = np.maximum(up, MINIMUM_BANDWIDTH)

    def down(self, clients: Ids, nbytes: Bytes) -> Nanoseconds:
        """Return the duration of a download of ``nbytes`` from the server by each client, in ns, ``[k]``."""
        return self._latency_ns + nanoseconds(nbytes / self.down_bytes_per_second[clients])

    def up(self, clients: Ids, nbytes: Bytes) -> Nanoseconds:
        """Return the duration of an upload of ``nbytes`` to the server by each client, in ns, ``[k]``."""
        return self._latency_ns + nanoseconds(nbytes / self.up_bytes_per_second[clients])

    def link(self, src: Ids, dst: Ids, nbytes: Bytes) -> Nanoseconds:
        """Return the duration of messages of ``nbytes`` from clients ``src [k]`` to ``dst [k]``, in ns, ``[k]``.

        The bandwidth is the smaller of the upload bandwidth of ``src`` and the download bandwidth of ``dst``.
        """
        slower = np.minimum(self.up_bytes_per_second[src], self.down_bytes_per_second[dst])
        return self._latency_ns + nanoseconds(nbytes / slower)

    def arrived_bytes(
        self, nbytes: Bytes, elapsed: int | Nanoseconds, duration: int | Nanoseconds
    ) -> NDArray[np.int64]:
        """Return how many bytes of unfinished transfers have arrived, ``[k]``.

        No byte arrives during the latency. Then the number grows in proportion to time, rounded down.

        Args:
            nbytes: size of each transfer.
            elapsed: time since the start of each transfer (ns).
            duration: duration of each complete transfer (ns).
        """
        # The times after the latency: all of the time in which bytes arrive, and its part until now.
        total_time = np.maximum(np.asarray(duration) - self._latency_ns, 0)
        past_time = np.minimum(np.maximum(np.asarray(elapsed, dtype=np.int64) - self._latency_ns, 0), total_time)
        # Multiply before dividing, so that exactly half of the bytes arrive in half of the time.
        arrived = past_time * np.asarray(nbytes, dtype=np.float64) / np.maximum(total_time, 1)
        whole_bytes = np.floor(arrived).astype(np.int64)
        return np.where(np.asarray(elapsed) >= duration, nbytes, np.minimum(whole_bytes, nbytes))


class NoNetwork(Network):
    """Transfers take no time, unless the link of the server is limited."""

    def __init__(self, *, server_in: float | None = None, server_out: float | None = None) -> None:
        super().__init__(server_in=server_in, server_out=server_out)

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        return np.full(clients, np.inf), np.full(clients, np.inf)


class ConstantNetwork(Network):
    """All clients have the same bandwidths.

    Args:
        down: Mbit/s of downloads, from the server to a client.
        up: Mbit/s of uploads, from a client to the server.
    """

    def __init__(
        self, down: float = 20.0, up: float = 5.0, latency: float = 0.05,
        *, server_in: float | None = None, server_out: float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(latency, server_in=server_in, server_out=server_out)
        self.down_mbps = check_number("down", down, above=0)
        self.up_mbps = check_number("up", up, above=0)

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        down, up = self.down_mbps * BYTES_PER_MEGABIT, self.up_mbps * BYTES_PER_MEGABIT
        return np.full(clients, down), np.full(clients, up)


class LognormalNetwork(Network):
    """Bandwidths are lognormal over clients: ``median * exp(sigma * N(0, 1))``.

    The bandwidths for downloads and for uploads are drawn independently.

    Args:
        down: median Mbit/s of downloads, from the server to a client.
        up: median Mbit/s of uploads, from a client to the server.
        sigma: standard deviation of the logarithm; with 0, all clients are equally fast.
    """

    def __init__(
        self, down: float = 20.0, up: float = 5.0, sigma: float = 1.0, latency: float = 0.05,
        *, server_in: float | None = None, server_out: float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(latency, server_in=server_in, server_out=server_out)
        self.down_mbps = check_number("down", down, above=0)
        self.up_mbps = check_number("up", up, above=0)
        self.sigma = check_number("sigma", sigma, minimum=0, maximum=MAXIMUM_SIGMA)

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        ids = np.arange(clients)
        down, up = (np.exp(self.sigma * randomness(f"network.{way}", ids).normal()) for way in ("down", "up"))
        return self.down_mbps * BYTES_PER_MEGABIT * down, self.up_mbps * BYTES_PER_MEGABIT * up


# The phones of `MobileNetwork`: minimum, median and maximum of the mean bandwidths of 19 users.
MOBILE_DOWN = (2.4, 4.3, 17.3)  # Mbit/s of downloads
MOBILE_UP = (0.43, 3.3, 6.6)  # Mbit/s of uploads
MOBILE_SIGMA = 0.6  # standard deviation of the logarithm of the bandwidth, before it is cut to the range


class MobileNetwork(Network):
    """Bandwidths of phones on mobile networks, fitted to the 19 users measured for FLASH (arXiv:2006.06983).

    A client's bandwidth is below or above the measured median with equal probability. On each side, it is lognormal and
    restricted to the measured range. Minimum, median and maximum therefore agree with the data. The means are 5.25
    Mbit/s for downloads and 3.38 for uploads (data: 5.85 and 3.67). The standard deviations of the logarithm are 0.45
    and 0.49 (data: 0.48 and 0.70, because two users had almost no upload).

    Two properties of the data are not modelled: the variation of each user's bandwidth over time (coefficient of
    variation about 0.37), and the correlation between the logarithms of download and upload (0.45).

    The unit in the data file is kb/s, which means kilobits here. In the code of FLASH it means kilobytes, so its
    bandwidths are eight times as large; ``scale=8`` gives the same.

    Args:
        scale: factor on all bandwidths.
        latency: seconds before the first byte arrives; not part of the data.
    """

    def __init__(
        self, scale: float = 1.0, latency: float = 0.05,
        *, server_in: float | None = None, server_out: float | None = None,
    ) -> None:  # fmt: skip
        super().__init__(latency, server_in=server_in, server_out=server_out)
        self.scale = check_number("scale", scale, above=0)

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        ids, unit = np.arange(clients), self.scale * BYTES_PER_MEGABIT
        down = unit * _around_median(randomness("network.down", ids), *MOBILE_DOWN)
        return down, unit * _around_median(randomness("network.up", ids), *MOBILE_UP)


def _around_median(draw: Draw, minimum: float, median: float, maximum: float) -> NDArray[np.float64]:
    """Draw values between ``minimum`` and ``maximum`` that are lognormal on each side of the median.

    If ``F`` is the distribution function of the lognormal distribution with this median, the values are ``F^-1(p)``.
    With equal chances, ``p`` is uniform between ``F(minimum)`` and ``F(median)``, or between ``F(median)`` and
    ``F(maximum)``.
    """
    from scipy.special import ndtr, ndtri  # imported here because it takes a third of a second

    bounds = ndtr(np.log(np.array([minimum, median, maximum]) / median) / MOBILE_SIGMA)
    p = np.interp(draw.uniform(), [0.0, 0.5, 1.0], bounds)
    return median * np.exp(MOBILE_SIGMA * np.asarray(ndtri(p)))
