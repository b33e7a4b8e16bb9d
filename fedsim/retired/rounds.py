"""The state and methods that ``Round`` had in the first release. They are part of ``Synchronous`` today."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import Tensor

from fedsim.federation import Federation, Reply, Task, Timer
from fedsim.legacy.table import ROUND_STATE, warn
from fedsim.strategy import Round, Synchronous


class _Rounds(Synchronous):
    """The state of the rounds of a strategy that opens and closes them itself."""

    def aggregate(self, fed: Federation, replies: Any) -> Tensor:
        raise TypeError("the strategy that closes a round aggregates its updates")


class OldRound(Round):
    """A ``Round`` with its old members, which reads and changes the rounds of a synchronous strategy."""

    __slots__ = ("_server",)
    _server: Synchronous

    @classmethod
    def of(cls, round: Round, server: Synchronous | None = None) -> OldRound:
        """Return a view of ``round``. Without a ``server``, the state of the rounds is stored in ``round``."""
        view = object.__new__(cls)
        view.__dict__ = vars(round)
        if server is None:
            if "_state" not in vars(round):  # the attributes only, because checkpoints cannot contain a _Rounds
                vars(round)["_state"] = vars(_Rounds(round=replace(round)))
            server = object.__new__(_Rounds)
            server.__dict__ = vars(round)["_state"]
        view._server = server
        return view

    number = property(lambda self: self._server.draws)
    chance = property(lambda self: self._server.selection_probability)
    waiting = property(lambda self: self._server._awaited)
    replies = property(lambda self: self._server._replies)

    @property
    def over(self) -> bool:
        """Whether the round can be closed."""
        return not self.waiting or len(self.replies) >= self._server._needed_updates

    def open(self, fed: Federation, steps: Any = None, start: Tensor | None = None, held: bool = False) -> None:
        """Begin a round. ``steps(fed, clients)`` returns the local steps; with ``held``, ``start`` is not sent."""
        server = self._server
        server.start_model, server.sends_model, server._replies = start, not held, []
        vars(server)["local_steps"] = steps or (lambda fed, clients: None)
        try:
            server._begin_round(fed)
        finally:
            del vars(server)["local_steps"]

    def receive(self, fed: Federation, reply: Reply) -> None:
        """Add an update to the round, or reject it as late."""
        Synchronous.on_reply(self._server, fed, reply)

    def lose(self, task: Task) -> None:
        """Stop waiting for a task."""
        self.waiting.discard(task.id)

    def expire(self, timer: Timer) -> None:
        """End the round if the timer is its deadline."""
        if timer.tag == ("round deadline", self.number):
            self._server._needed_updates = 0

    def close(self, fed: Federation) -> list[Reply]:
        """End the round, and return its updates in order of arrival."""
        server = self._server
        if self.stragglers == "cancel":
            for task in sorted(server._awaited):
                fed.cancel(task)
        server._completed += server._running
        replies, server._replies, server._awaited, server._running = server._replies, [], set(), False
        return replies


class RoundView(OldRound):
    """``self.round`` of a user's synchronous strategy, which warns when an old member is used."""

    def __getattribute__(self, name: str) -> Any:
        if name not in ROUND_STATE:
            return super().__getattribute__(name)
        warn(f"the state of self.round in {type(self._server).__name__}", "self.draws and self.selection_probability")
        return getattr(OldRound.of(self, self._server), name)
