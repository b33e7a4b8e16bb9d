"""The links of peers, which all of a peer's messages share."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fedsim.core.event_queue import LONGEST, Nanoseconds, nanoseconds
from fedsim.core.randomness import Ids
from fedsim.devices import Network


class PeerLinks:
    """The uplink and the downlink of each peer, as queues of bytes.

    A message from ``i`` to ``j`` takes ``latency + max(out_i / up_i, in_j / down_j)``. Here ``out_i`` is all that ``i``
    has to send and ``in_j`` all that ``j`` has to receive: the message itself, the other messages of its gossip step,
    and the rest of earlier messages. Later messages wait, so the duration is known when a message is sent.
    """

    def __init__(self, clients: int) -> None:
        self._up_free, self._down_free = np.zeros(clients, dtype=np.int64), np.zeros(clients, dtype=np.int64)
        """When each link has carried all bytes that were given to it (ns)."""

    def send(self, network: Network, src: Ids, dst: Ids, nbytes: int, now: int) -> tuple[Nanoseconds, Nanoseconds]:
        """Send ``k`` messages together; return how long each waits and how long it then takes (ns), ``[k]`` each."""
        up = _queue(self._up_free, network.up_bytes_per_second, src, nbytes, now)
        down = _queue(self._down_free, network.down_bytes_per_second, dst, nbytes, now)
        waits, alone, shared = np.maximum(up, down)
        total = network.link(src, dst, nbytes) + shared - alone  # a subclass may define the time of a lone message
        waits = np.minimum(waits, total)
        return waits, total - waits


def _queue(free: Nanoseconds, bandwidths: NDArray[np.float64], peers: Ids, nbytes: int, now: int) -> Nanoseconds:
    """Add a message to the link of each of ``peers [k]``, which may repeat.

    Returns:
        For each message (ns), ``[3, k]``: the time until the link has carried earlier bytes, the time of the message
        alone, and the time until the link has carried all bytes.
    """
    waits = np.maximum(free[peers] - now, 0)
    shared = np.minimum(waits + nanoseconds(np.bincount(peers)[peers] * nbytes / bandwidths[peers]), LONGEST)
    free[peers] = now + shared
    return np.stack([waits, nanoseconds(nbytes / bandwidths[peers]), shared])
