"""Finds the client and the version of a node that has rejected a run, because its error has neither.

A node of any release describes itself without building the run if its client id lies outside of the offered range.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from flwr.app import Message
from packaging.version import InvalidVersion, Version

from fedsim.core import __version__
from fedsim.flower.messages import ClientOffer, MessageError, NodeDescription, content_of
from fedsim.flower.newer_settings import ADDED

__all__: list[str] = []

logger = logging.getLogger("fedsim")

_NO_CLIENT = 2**31


class NodeVersions:
    """Adds the version of an older node to its reason in ``rejected``. ``send`` returns the id of its message."""

    def __init__(self, send: Callable[[int, ClientOffer], str], rejected: dict[int, str]) -> None:
        self._send, self._rejected = send, rejected
        self.unanswered: dict[str, tuple[int, str, int]] = {}
        """The node, its error and the offered number of clients, by the id of each message without a reply."""
        self._reasons: dict[int, tuple[str, str]] = {}
        """The last error of each node, and the reason that is shown for it."""

    def reason(self, node: int, error: str) -> str:
        """Return the reason to show for a node's error. After a new error, request the node's version."""
        if node not in self._reasons or self._reasons[node][0] != error:
            self._reasons[node] = error, _needed_release(error) or error
            self._request(node, error, clients=0)
        return self._reasons[node][1]

    def collect(self, reply: Message) -> None:
        """Read the reply to a message in :attr:`unanswered`."""
        node, error, clients = self.unanswered.pop(reply.metadata.reply_to_message_id)
        if self._reasons[node] != (error, self._rejected.get(node)):  # the node has replied to a later offer
            return
        try:
            description = NodeDescription.unpack(content_of(reply), "description")
            version = Version(description.fedsim[:20])
        except (MessageError, InvalidVersion):
            if not clients:  # a node without the setting num-partitions rejects an empty range
                self._request(node, error, clients=1)
            return
        if version < Version(__version__):
            site = "it" if description.client == _NO_CLIENT else f"client {description.client}"
            otherwise = f"reports: {error} (if the run uses something newer, upgrade this node to {__version__})"
            reason = f"{site} runs fedsim {version}, and {_needed_release(error) or otherwise}"
            self._reasons[node], self._rejected[node] = (error, reason), reason
            logger.warning("node %d is rejected: %s", node, reason)

    def _request(self, node: int, error: str, clients: int) -> None:
        if message_id := self._send(node, ClientOffer(_NO_CLIENT, clients)):
            self.unanswered[message_id] = node, error, clients


def _needed_release(error: str) -> str:
    """Return which release a node needs, if its error is about a setting that it does not have; otherwise empty."""
    setting, is_unknown, _ = error.partition(": unknown key")
    if is_unknown and (added := ADDED.get(setting.partition("=")[0])):
        return f"{setting} needs fedsim {added.release} or later; upgrade this node, or leave out the setting"
    return ""
