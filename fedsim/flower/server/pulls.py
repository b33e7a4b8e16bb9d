"""Collects replies from a Flower grid without waiting for uploads.

Flower's ``Grid.pull_messages`` returns only when every requested reply that has begun to arrive is complete. So each
reply is requested by itself, in a thread, and a request that takes long continues while the server does.
``fedsim superlink`` hides incomplete replies (:mod:`fedsim.flower.programs.reply_filter`), so there one request gets
all.

With Flower's own superlink, a long upload is noticed up to 12 s late, and with hundreds of nodes a reply waits for
several polls.
"""

from __future__ import annotations

import contextvars
import math
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass

from flwr.app import Error, Message, RecordDict
from flwr.serverapp import Grid

from fedsim.flower import internals
from fedsim.flower.programs.transfer_times import FOLDER_VARIABLE

REQUEST_SECONDS, POLL_SECONDS = 0.05, 0.2
"""How long a poll waits for one request, and after which time it leaves the other messages to the next poll."""

EXPIRED = 4
"""The error code for a message without a complete reply in time. Flower has no error with this number."""


@dataclass
class _Awaited:
    """A message without a reply."""

    since: float
    last_poll: int
    """The number of the last poll that has requested the reply."""
    request: Future[list[Message]] | None = None


class Pulls:
    """The requests of a server for replies.

    Args:
        grid: Flower's interface to the superlink.
        read_clock: returns the time of the run in seconds. While it stands still, a poll waits for each request.
        ttl: seconds after which a message without a complete reply gets the error ``EXPIRED``. Flower reports nothing.
    """

    def __init__(self, grid: Grid, read_clock: Callable[[], float], ttl: float = math.inf) -> None:
        self.grid, self._read_clock, self.ttl = grid, read_clock, ttl
        self._awaited: dict[str, _Awaited] = {}
        self._polls = 0

    def poll(self, message_ids: Sequence[str]) -> list[Message]:
        """Return the complete replies to these messages. Replies to the other messages of earlier polls are dropped."""
        began = self._read_clock()
        self._awaited = {id: self._awaited.get(id) or _Awaited(began, self._polls) for id in message_ids}
        self._polls += 1
        if FOLDER_VARIABLE in os.environ:  # `fedsim superlink` has started this process
            requested, replies = list(message_ids), list(self.grid.pull_messages(message_ids))
        else:
            requested, replies = self._pull_singly(began)
        answered = {reply.metadata.reply_to_message_id for reply in replies}
        for id in requested:
            if id not in answered and began - self._awaited[id].since >= self.ttl:
                replies.append(_expired(id))
        return replies

    def _pull_singly(self, began: float) -> tuple[list[str], list[Message]]:
        """Make a request for each message while there is time. Return the ids that have one, and the replies."""
        for id, awaited in sorted(self._awaited.items(), key=lambda item: item[1].last_poll):
            if awaited.request is None:
                awaited.request, awaited.last_poll = self._request(id), self._polls
                if self._read_clock() - began >= POLL_SECONDS:
                    break
        requested, replies = [], []
        for id, awaited in self._awaited.items():
            if awaited.request is not None:
                requested.append(id)
                if awaited.request.done():
                    replies += awaited.request.result()
                    awaited.request = None
        return requested, replies

    def _request(self, message_id: str) -> Future[list[Message]]:
        """Request the reply to a message, and wait for at most ``REQUEST_SECONDS``."""
        request: Future[list[Message]] = Future()

        def pull() -> None:
            try:
                request.set_result(list(self.grid.pull_messages([message_id])))
            except BaseException as error:  # raised by a poll
                request.set_exception(error)

        end = self._read_clock() + REQUEST_SECONDS
        # A daemon, because a request cannot be cancelled, and must not delay the end of the process.
        threading.Thread(target=contextvars.copy_context().run, args=[pull], daemon=True).start()
        while not request.done() and self._read_clock() < end:
            wait([request], REQUEST_SECONDS)
        return request


def _expired(message_id: str) -> Message:
    """Return the error for a message whose time to live is over."""
    message = Message(RecordDict(), 0, "query")
    internals.set_id(message, message_id)
    error = Error(EXPIRED, "no complete reply has arrived within deployment.ttl_seconds")
    return Message(error, reply_to=message)
