"""Messages on their way. :mod:`fedsim.simulation.exchanges.links` sends and delivers them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.devices.shared_link import Flow
from fedsim.simulation.network.transfers import Awaited


@dataclass(slots=True, eq=False)
class Transfer:
    """A single message, or all ``k`` messages of a gossip step, which are sent together."""

    tensors: dict[str, Tensor] | None
    """The content of a message; None if the strategy does not get it. A gossip step has its result here, which is
    computed when the step starts: ``mixed``, or ``0``, ``1``, ... for a tuple. If there is also ``rows``, the result
    has only these rows, and the others are 0."""
    gossip: bool
    """Whether this is a gossip step."""
    tag: Any
    """The value that the strategy has given to the message or gossip step."""
    src: NDArray[np.int64]
    """Senders, ``[k]``."""
    dst: NDArray[np.int64]
    """Receivers, ``[k]``."""
    nbytes: int | NDArray[np.int64]
    """Size of each message, one number or ``[k]``."""
    sent_at: int | NDArray[np.int64]
    """Time at which each message is sent (ns), one number or ``[k]``."""
    duration: NDArray[np.int64]
    """Time that each message takes (ns), ``[k]``."""
    late: Any = 0
    """Time that each message loses to other transfers (ns), one number or ``[k]``."""
    flows: dict[int, Flow | None] | None = None
    """The messages whose ends depend on the server's link, by position, with their flows if they have any yet."""
    reports: tuple[Transfer, NDArray[np.int64]] | None = None
    """For models that clients download to compute their losses: the reports, and the position of each client's."""
    awaited: list[Awaited] | None = None
    """What tasks wait for: each of these models, or the last of these reports."""
    number: int = -1
    """Orders the events of transfers that have no single receiver; -1 for the order in which they are added."""
    computing: Any = 0
    """Time for which each sender computes its loss before it sends it (ns), one number or ``[k]``."""
