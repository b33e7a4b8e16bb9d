"""Saves requests to the superlink, whose processor limits the speed of a federation on several machines."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from fedsim.flower.bundles import bundled, is_bundled, unbundled
from fedsim.flower.messages import DESCRIBE, MessageError

NODES_SECONDS = 1.0
"""How long a list of the connected nodes is used. The superlink itself needs a minute to notice a killed node."""


class LeanGrid:
    """The methods of a grid that a deployment calls, with :mod:`~fedsim.flower.bundles` and fewer lists of nodes."""

    def __init__(self, grid: Grid, read_clock: Callable[[], float] = time.monotonic) -> None:
        self._grid, self._read_clock = grid, read_clock
        self._nodes: list[Any] = []
        self._nodes_expire = -math.inf

    def get_nodes(self) -> list[Any]:
        """Return the nodes that were connected at most ``NODES_SECONDS`` ago."""
        if self._read_clock() >= self._nodes_expire:
            self._nodes = list(self._grid.get_nodes())
            self._nodes_expire = self._read_clock() + NODES_SECONDS
        return self._nodes

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their ids."""
        messages = list(messages)
        for message in messages:
            # A node with any version of fedsim must be able to read its first message, and to name its version.
            if message.metadata.message_type != DESCRIBE:
                message.content = bundled(message.content)
        return self._grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        replies = list(self._grid.pull_messages(message_ids))
        for reply in filter(is_bundled, replies):
            # The reader of a reply rejects it if it lacks its records, and knows which node to blame.
            with contextlib.suppress(MessageError):
                reply.content = unbundled(reply.content)
        return replies
