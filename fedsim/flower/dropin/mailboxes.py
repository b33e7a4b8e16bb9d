"""Sends messages to the nodes of a Flower grid, one at a time to each node, and collects the replies.

A node handles its messages one after the other, and cannot be interrupted. So a message waits here until the node has
replied to the last one, even if the server no longer needs that reply. The ``timeout`` of a message then measures the
node's work alone, and a slow node never has a pile of old messages.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from flwr.app import Message, RecordDict

from fedsim.core.errors import one_line
from fedsim.core.event_queue import NS
from fedsim.flower.dropin.hosts import Host
from fedsim.flower.dropin.older_clients import from_older, misses_older_records, to_older
from fedsim.flower.messages import MessageError
from fedsim.flower.simulated.grid import NODE_UNAVAILABLE

LIVES = 2
"""A message lives this many timeouts. A node that has missed the timeout can so still show when it has finished."""

PATIENCE, LEAST_PATIENCE = 20, 5 * NS
"""A node is *overdue* after this many times the longest duration of any reply so far, but not before the second value
(ns). The server continues to expect its update, but measurements and evaluations do without it."""

WHY_LOST = {NODE_UNAVAILABLE: "interrupted"}
"""The word for :meth:`fedsim.Strategy.on_lost` by Flower's error code. Other codes are ``failed``."""


@dataclass(eq=False)
class Request:
    """A message to a node, and how it has ended."""

    node: int
    kind: str
    """``train``, ``evaluate`` or ``get_parameters``."""
    content: RecordDict | None
    """The message; None once it is sent in a form that the client is known to read."""
    subject: Any = None
    """What the sender needs to handle the reply."""
    group: str = ""
    message_id: str = ""
    sent_at: int = 0
    duration: int = 0
    wanted: bool = True
    """False if the request has ended, or the sender has given up on it."""
    reply: RecordDict | None = None
    why_lost: str = ""
    """Why there is no reply, as :meth:`fedsim.Strategy.on_lost` gets it."""
    error_text: str = ""
    older_names: Sequence[str] | None = None
    """The names of the model's arrays, if the message was sent in Flower's older form."""


class Mailboxes:
    """All messages of a run. Each request that was posted and not cancelled is returned by :meth:`poll` exactly once.

    Args:
        host: the grid and its clock.
        timeout: how long a node may take for a message (ns).
    """

    def __init__(self, host: Host, timeout: int) -> None:
        self.host, self.timeout = host, timeout
        self.older: bool | None = None
        """Whether the clients have Flower's older interface; None until a reply shows it."""
        self.holds_training = False
        """While True, ``train`` messages are not sent."""
        self._waiting: dict[int, list[Request]] = {}
        """The requests that are not sent yet, by node."""
        self._sent: dict[str, Request] = {}
        """The requests without a reply, by message id."""
        self._at_node: dict[int, Request] = {}
        """The request on which each node works."""
        self._ended: list[Request] = []
        self._longest = 0

    @property
    def is_empty(self) -> bool:
        """Whether no reply is expected."""
        return not (self._waiting or self._at_node or self._ended)

    @property
    def patience(self) -> int:
        """The time after which a node is overdue (ns)."""
        return min(self.timeout, max(PATIENCE * self._longest, LEAST_PATIENCE)) if self._longest else self.timeout

    def is_blocked(self, node: int) -> bool:
        """Return whether a node works on a message that the server has given up."""
        return node in self._at_node and not self._at_node[node].wanted

    def post(self, request: Request) -> None:
        """Add a request for the next :meth:`send`. An evaluation goes first, and replaces one that still waits."""
        waiting = self._waiting.setdefault(request.node, [])
        if request.kind == "evaluate":
            if waiting and waiting[0].kind == "evaluate":
                self._end(waiting.pop(0), "skipped")
            waiting.insert(0, request)
        else:
            waiting.append(request)

    def cancel(self, request: Request) -> None:
        """Give up on a request."""
        request.wanted = False
        if request in self._ended:
            self._ended.remove(request)
        self._unqueue(request)

    def send(self) -> None:
        """Send the next message to each node that has none."""
        requests = [waiting[0] for node, waiting in self._waiting.items() if node not in self._at_node]
        if self.holds_training:
            requests = [each for each in requests if each.kind != "train"]
        if not requests:
            return
        ttl, now = LIVES * self.timeout / NS, self.host.now()
        messages = [
            Message(self._content(each), each.node, each.kind, ttl=ttl, group_id=each.group) for each in requests
        ]
        ids = iter(self.host.grid.push_messages(messages))
        for request in requests:
            self._unqueue(request)
            request.message_id, request.sent_at = next(ids, None) or "", now
            if self.older is not None:
                request.content = None
            if request.message_id:
                self._sent[request.message_id] = self._at_node[request.node] = request
            else:
                self._end(request, "failed", "Flower has not accepted the message")

    def _content(self, request: Request) -> RecordDict:
        content = request.content or RecordDict()
        if self.older:
            content, request.older_names = to_older(request.kind, content)
        return content

    def poll(self, connected: Collection[int]) -> list[Request]:
        """Return the requests that have ended since the last call, given the nodes that are connected."""
        if self._sent:
            for reply in self.host.pull(list(self._sent)):
                request = self._sent.get(reply.metadata.reply_to_message_id)  # None for a repeated reply
                if request is not None and (reply.has_error() or reply.metadata.src_node_id == request.node):
                    self._receive(request, reply)
        if not self.host.reports_lost_messages:
            for node in [node for node in {**self._at_node, **self._waiting} if node not in connected]:
                for request in (self._at_node.pop(node, None), *self._waiting.pop(node, ())):
                    self._end(request, "interrupted", "its node has disconnected")
        self._expire()
        ended, self._ended = self._ended, []
        return ended

    def next_deadline(self) -> int | None:
        """Return the next time of the host at which :meth:`poll` gives up on something; None if there is none."""
        now, spans = self.host.now(), (self.patience, self.timeout, LIVES * self.timeout)
        times = (each.sent_at + span for each in self._sent.values() for span in spans)
        return now if self._ended else min((each for each in times if each > now), default=None)

    def _receive(self, request: Request, reply: Message) -> None:
        self._release(request)
        content, request.content = request.content, None
        if not request.wanted:
            self.host.settle(request.message_id, "late")
        elif content is not None and reply.has_error() and misses_older_records(str(reply.error.reason)):
            # A node does not tell its kind of client, and a message in both forms would break clients that expect
            # one model.
            self.host.settle(request.message_id, "rejected")
            self.older, request.content = True, content
            self._waiting.setdefault(request.node, []).insert(0, request)
        elif reply.has_error():
            lines = str(reply.error.reason or "").strip().splitlines() or [f"error {reply.error.code}"]
            # If the text is a traceback, its last line has the message of the exception.
            self._end(request, WHY_LOST.get(reply.error.code, "failed"), one_line(lines[-1].strip()[:300]))
            self.host.settle(request.message_id, "rejected")
        else:
            self.older, content = bool(self.older), reply.content
            if request.older_names is not None:
                try:
                    content = from_older(request.kind, content, request.older_names)
                except MessageError as error:
                    self._end(request, "failed", one_line(str(error)))
                    self.host.settle(request.message_id, "rejected")
                    return
            request.reply, request.duration = content, max(self.host.now() - request.sent_at, 1)
            self._longest = max(self._longest, request.duration)
            self._end(request)

    def _expire(self) -> None:
        """End the requests that have taken too long, and those that wait behind them."""
        now, patience = self.host.now(), self.patience
        for request in [each for each in self._sent.values() if now - each.sent_at >= patience]:
            age, node, text = now - request.sent_at, request.node, f"no reply within timeout={self.timeout / NS:g} s"
            if age >= self.timeout:
                self._end(request, "dropped", text)
            if self._at_node.get(node) is request:
                if age >= self.timeout and request.kind == "evaluate":
                    del self._at_node[node]  # a node that never evaluates may still train
                    continue
                for waiting in list(self._waiting.get(node, ())):
                    if waiting.kind == "evaluate" or age >= self.timeout:
                        self._unqueue(waiting)
                        self._end(waiting, "skipped" if waiting.kind == "evaluate" else "dropped", text)
            if age >= LIVES * self.timeout:
                self._release(request)

    def _end(self, request: Request | None, why_lost: str = "", error_text: str = "") -> None:
        if request is not None and request.wanted:
            request.wanted, request.why_lost, request.error_text = False, why_lost, error_text
            self._ended.append(request)

    def _release(self, request: Request) -> None:
        del self._sent[request.message_id]
        if self._at_node.get(request.node) is request:
            del self._at_node[request.node]

    def _unqueue(self, request: Request) -> None:
        waiting = self._waiting.get(request.node, [])
        if request in waiting:
            waiting.remove(request)
        if not waiting:
            self._waiting.pop(request.node, None)
