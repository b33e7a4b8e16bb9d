"""Notices two things that Flower does not report to a server app: ``flwr stop``, and the restart of a node."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import Any

import httpx
from flwr.app import Message
from flwr.serverapp import Grid

from fedsim.core.errors import Interrupted


class WatchedGrid:
    """The methods of a grid that a deployment calls.

    After ``flwr stop``, the superlink rejects every request. A run cannot be saved in the middle of an instant, so this
    grid then behaves as if the nodes were silent, until :meth:`check` is called. A resume sends their tasks again.
    """

    def __init__(self, grid: Grid) -> None:
        self._grid, self._is_stopped = grid, False
        self._nodes: list[Any] = []
        self._activations: dict[int, str] = {}

    def check(self) -> None:
        """Raise :class:`Interrupted` if the run has been stopped."""
        if self._is_stopped:
            raise Interrupted("stopped at the superlink", signal.SIGINT)

    def get_nodes(self) -> list[Any]:
        """Return the connected nodes. One that has restarted since the last call has lost its task, and is left out."""
        if not self._is_stopped:
            with self._noticing_stop():
                nodes = list(self._grid.get_nodes())
                self._nodes = self._not_restarted(nodes)
                self._activations = {each.node_id: each.last_activated_at for each in nodes}
        return self._nodes

    def get_node_ids(self) -> list[int]:
        """Return the ids of the nodes that the next :meth:`get_nodes` would return."""
        nodes = self._nodes
        if not self._is_stopped:
            with self._noticing_stop():
                nodes = self._not_restarted(self._grid.get_nodes())
        return [each.node_id for each in nodes]

    def _not_restarted(self, nodes: Iterable[Any]) -> list[Any]:
        return [each for each in nodes if self._activations.get(each.node_id) in (None, each.last_activated_at)]

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send messages and return their ids."""
        if not self._is_stopped:
            with self._noticing_stop():
                return list(self._grid.push_messages(messages))
        return ["unsent" for _ in messages]

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        if not self._is_stopped:
            with self._noticing_stop():
                return list(self._grid.pull_messages(message_ids))
        return []

    @contextlib.contextmanager
    def _noticing_stop(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            cause = error.__cause__  # Flower raises an error of its own from that of the request
            if not isinstance(cause, httpx.HTTPStatusError) or cause.response.status_code != HTTPStatus.UNAUTHORIZED:
                raise
            self._is_stopped = True
