"""The gossip steps of a deployment.

Flower's nodes reach only their server. So the server holds each peer's model, sends it with the peer's task, and mixes
the trained models as a simulation does.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.simulation.exchanges.links import Links

SERVER_SEES_MODELS = (
    "the server sees every peer's model and computes the gossip steps, because nodes reach only their server; "
    "times and traffic are not those of links between peers"
)


class ServerMixing(Links):
    """Gossip steps without messages. They cause no traffic, and end in the next instant."""

    @override
    def _gossip_messages(self, weights: Tensor) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        if not self.sim.online.all():
            self.sim.announce(
                "a site without a node is an offline peer, whose unchanged model still counts in the mean model; "
                f"deployment.min_sites={self.sim.clients} waits for all sites",
                "offline peers",
            )
        return np.zeros(0, dtype=np.int64), np.zeros(0, dtype=np.int64)
