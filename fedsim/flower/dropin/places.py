"""Which node of a Flower grid is which client of a run."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence

logger = logging.getLogger("fedsim")


class Places:
    """Gives each node a client id, which it keeps for the whole run.

    A new node gets an id that no node has had, or an additional id, or else the id of a node that has disconnected.

    Args:
        nodes: the first nodes.
        clients: number of ids; at least one for each of these nodes.
    """

    def __init__(self, nodes: Sequence[int], clients: int) -> None:
        self.nodes: list[int | None] = [*nodes, *[None] * (clients - len(nodes))]
        """The last node of each client; None if it has had none."""
        self.can_grow = True
        """False if the run depends on its number of clients."""
        self.clients = {node: client for client, node in enumerate(nodes)}
        """The client of each node that has had one."""
        self._left_out: set[int] = set()

    def admit(self, connected: Collection[int]) -> None:
        """Make clients of the connected nodes that are none, as far as possible."""
        for node in sorted(connected):
            client = self.clients.get(node)
            if client is None:
                client = self._free(connected)
            if client is not None and self.nodes[client] not in connected:
                self.nodes[client], self.clients[node] = node, client
            elif (client is None or self.nodes[client] != node) and node not in self._left_out:
                self._left_out.add(node)
                logger.warning(
                    "node %d is not used, the run has all its %d clients; give as_strategy the number of nodes as "
                    "min_available_nodes to wait for them, or as clients to let them join later", node, len(self.nodes),
                )  # fmt: skip

    def _free(self, connected: Collection[int]) -> int | None:
        if None not in self.nodes and self.can_grow:
            self.nodes.append(None)
        if None in self.nodes:
            return self.nodes.index(None)
        return next((client for client, node in enumerate(self.nodes) if node not in connected), None)
