"""Finds the client and the version of a node that has replied to an offer with an error.

An error has neither. But a node describes itself without building the run if its client id lies outside of the offered
range.
"""

from __future__ import annotations

from collections.abc import Callable

from flwr.app import Message

from fedsim.core import __version__
from fedsim.flower.checks.node_version import version_conflict
from fedsim.flower.messages import ClientOffer, MessageError, NodeDescription, content_of
from fedsim.flower.server.rejections import Rejections

_NO_CLIENT = 2**31


class Inquiries:
    """Adds a node's client to ``rejections``, and replaces its reason if it has another version than the server.

    ``send`` sends an offer to a node, and returns the id of the message.
    """

    def __init__(self, send: Callable[[int, ClientOffer], str], rejections: Rejections) -> None:
        self._send, self._rejections = send, rejections
        self.unanswered: dict[str, tuple[int, str, int]] = {}
        """The node, its error and the offered number of clients, by the id of each message without a reply."""
        self._reasons: dict[int, tuple[str, str]] = {}
        """The last error of each node, and the reason that is shown for it."""

    def reason(self, node: int, error: str) -> str:
        """Return the reason to show for a node's error. After a new error, request the node's description."""
        if node not in self._reasons or self._reasons[node][0] != error:
            self._reasons[node] = error, error
            self._request(node, error, clients=0)
        return self._reasons[node][1]

    def collect(self, reply: Message) -> None:
        """Read the reply to a message in :attr:`unanswered`."""
        node, error, clients = self.unanswered.pop(reply.metadata.reply_to_message_id)
        if self._reasons[node] != (error, self._rejections.reasons.get(node)):  # the node has replied to a later offer
            return
        try:
            description = NodeDescription.unpack(content_of(reply), "description")
        except MessageError:
            if not clients:  # a node without the setting num-partitions rejects an empty range
                self._request(node, error, clients=1)
            return
        if description.client != _NO_CLIENT:
            self._rejections.clients.setdefault(node, description.client)
        if description.fedsim != __version__:
            reason = version_conflict(node=description.fedsim, server=__version__)
            self._reasons[node], self._rejections.reasons[node] = (error, reason), reason

    def _request(self, node: int, error: str, clients: int) -> None:
        if message_id := self._send(node, ClientOffer(_NO_CLIENT, clients)):
            self.unanswered[message_id] = node, error, clients
