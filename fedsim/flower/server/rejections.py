"""Reports the nodes that a deployment has rejected, by the names that its users have for them."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection

from fedsim.core.errors import one_line
from fedsim.core.messages.name_lists import shortened

logger = logging.getLogger("fedsim")


class Rejections:
    """The reason, the client and the key's name of each rejected node, by node id. The last two may be unknown."""

    def __init__(self) -> None:
        self.reasons: dict[int, str] = {}
        self.clients: dict[int, int] = {}
        self.key_names: dict[int, str] = {}
        self._reported: dict[int, str] = {}

    def remove(self, node: int) -> None:
        """Delete the entries of a node."""
        for entries in self.reasons, self.clients, self.key_names, self._reported:
            entries.pop(node, None)

    def report(self, postponed: Collection[int] = ()) -> None:
        """Warn of each new reason, except for the ``postponed`` nodes, whose client and version are yet to arrive."""
        for node, reason in self.reasons.items():
            if node in postponed or self._reported.get(node) == reason:
                continue
            self._reported[node] = reason
            if site := self._site(node):
                logger.warning("%s: node %d is rejected: %s", site, node, reason)
            else:
                logger.warning("node %d is rejected: %s", node, reason)

    def summary(self) -> str:
        """Return each reason with its sites, as the end of a message."""
        sites_by_reason = defaultdict(list)
        for node, reason in self.reasons.items():
            sites_by_reason[reason].append(self._site(node) or f"node {node}")
        text = ""
        for reason, sites in sites_by_reason.items():
            text += f"; rejected: {reason} ({shortened(sites)})"
        return text

    def _site(self, node: int) -> str:
        """Return a text such as ``client 2`` or ``Leeds as client 2``; empty if only the node's id is known."""
        names = []
        if name := self.key_names.get(node):
            names.append(one_line(name))
        if node in self.clients:
            names.append(f"client {self.clients[node]}")
        return " as ".join(names)
