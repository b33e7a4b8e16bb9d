"""Keeps tasks away from nodes that still work on a task which the server has given up.

A node handles its messages one by one, oldest first, and cannot be told to drop one. If it got a task in every round,
a node that was slow once would stay behind for the rest of the run. So a node has at most one task. The next one waits
at the server, where it expires if the server gives it up, too.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

MISSES_BEFORE_PING = 2
"""After a node has missed this many tasks, a ``ping`` finds out whether it is slow or its task was lost."""


@dataclass
class StaleTask:
    """A task that the server has given up, and that may still keep its node busy."""

    message_ids: list[str]
    """The task's message, and a ``ping`` behind it if there is one. A reply to either shows that the node is free."""
    was_delayed: bool
    """Whether this task had waited for an earlier one."""
    misses: int = 0
    """How many tasks have expired while they waited for this one."""


class Backlog:
    """The messages whose replies the server no longer needs, and the nodes that are busy with them.

    Args:
        ping: sends a ``ping`` to a node, and returns the id of the message; empty if Flower does not accept it.
    """

    def __init__(self, ping: Callable[[int], str]) -> None:
        self._ping = ping
        self.busy: dict[int, StaleTask] = {}
        """The task of each busy node, by node id."""
        self.unanswered: dict[str, int] = {}
        """The node id of each message, by message id. The superlink stores a reply until the server pulls it."""

    def give_up(self, node_id: int, message_id: str, was_delayed: bool) -> None:
        """Record that the server no longer waits for a task that it has sent."""
        self.busy[node_id] = StaleTask([message_id], was_delayed)
        self.unanswered[message_id] = node_id

    def miss(self, node_id: int) -> None:
        """Record that a task for a node has expired before it was sent."""
        stale = self.busy.get(node_id)
        if stale is None:
            return
        stale.misses += 1
        if stale.misses == MISSES_BEFORE_PING and (message_id := self._ping(node_id)):
            stale.message_ids.append(message_id)
            self.unanswered[message_id] = node_id

    def collect(self, message_id: str) -> int | None:
        """Record the reply to a message in :attr:`unanswered`.

        Returns:
            The id of a node that is free now and should skip its waiting task; otherwise None. A delayed task has
            failed at this node already, and the next delayed one would keep it behind the rounds.
        """
        node_id = self.unanswered.pop(message_id)
        if node_id not in self.busy or message_id not in self.busy[node_id].message_ids:
            return None
        return node_id if self.busy.pop(node_id).was_delayed else None
