"""Where a strategy runs in a Flower app: on a real grid in real time, or in a simulation of the app."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from flwr.app import ArrayRecord, Message
from flwr.serverapp import Grid
from typing_extensions import override

from fedsim.core.event_queue import NS
from fedsim.core.randomness import Randomness
from fedsim.federation import Reply
from fedsim.flower import internals
from fedsim.flower.dropin.settings import PROX_KEY, DropInSettings
from fedsim.flower.server.pulls import Pulls
from fedsim.flower.simulated.clients import FIRST_NODE, AppKeys
from fedsim.flower.simulated.grid import LONGEST_IDLE_POLLING, VirtualGrid

SHORTEST_SLEEP, LONGEST_SLEEP = 0.005, 0.25
"""Bounds of the time between two polls of a real grid (s)."""


class Host:
    """A grid in real time. Times are in nanoseconds.

    The methods without code tell a simulation what the strategy does.
    """

    clock = "wall"
    reports_lost_messages = False
    """True if a message to a node that disconnects surely gets a reply or an error."""
    longest_absence = 0
    """How long the run waits for a node to connect, if this is longer than its ``timeout``."""

    def __init__(self, grid: Grid) -> None:
        self.grid = grid
        self._pulls = Pulls(grid, lambda: self.now() / NS)

    def now(self) -> int:
        """Return the time."""
        return time.monotonic_ns()

    def wait(self, until: int, quiet_since: int) -> None:
        """Wait until something may have happened, but at most until a time. Polls get rarer while nothing happens."""
        now = self.now()
        seconds = min(max((now - quiet_since) / NS / 10, SHORTEST_SLEEP), LONGEST_SLEEP)
        time.sleep(max(0, min(seconds, (until - now) / NS)))

    def pull(self, message_ids: list[str]) -> list[Message]:
        """Return the replies that have arrived to messages."""
        return self._pulls.poll(message_ids)

    def known_nodes(self) -> list[int]:
        """Return the nodes that will connect, as far as this is known."""
        return []

    def has_older_clients(self) -> bool | None:
        """Return whether the ``ClientApp`` was made from a ``client_fn``; None if unknown."""
        return None

    def work_done(self, client: int, sent: int) -> int:
        """Return the local work in a client's last reply, as far as it is known to differ from what was ``sent``."""
        return sent

    def seed(self) -> int:
        """Return the default seed of the run."""
        return 0

    def noise_source(self, randomness: Randomness) -> Randomness:
        """Return the source of the noise for privacy, given that of the run's other random numbers."""
        return Randomness(secrets.randbits(64))

    @contextmanager
    def running(self, settings: DropInSettings, rounds: int) -> Iterator[int]:
        """Return the context of a run of so many rounds. Its value is the number of rounds that the host allows."""
        yield rounds

    def publish(self, model: Callable[[], ArrayRecord], message_ids: Sequence[str]) -> None:
        """Note a new model, which a function returns, and the messages from whose replies it was computed."""

    def settle(self, message_id: str, outcome: str) -> None:
        """Note that a reply goes into no model: it was ``applied`` to something else, ``late`` or ``rejected``."""

    def end_round(self, round: int) -> Any:
        """Note that a round has ended, and return the first argument of :meth:`add_row` for this round."""

    def add_row(self, progress: Any, metrics: Mapping[str, float]) -> None:
        """Note the metrics of a round."""


class SimulatedHost(Host):
    """The grid of ``strategy=flower``, whose run records the models, the rounds and the fate of each reply."""

    clock = "virtual"
    reports_lost_messages = True  # and with faults.on_offline=pause, a node continues its task when it is back
    longest_absence = LONGEST_IDLE_POLLING
    grid: VirtualGrid

    def __init__(self, grid: VirtualGrid) -> None:
        super().__init__(grid)
        self._replies: dict[str, Reply] = {}
        """The simulator's record of each reply whose outcome is open, by the id of its message."""
        self._earlier_rounds = grid.models.rounds

    @override
    def now(self) -> int:
        return self.grid.now()

    @override
    def wait(self, until: int, quiet_since: int) -> None:
        self.grid.wait_for_instant(until)

    @override
    def pull(self, message_ids: list[str]) -> list[Message]:
        arrived = self.grid.take_arrived(frozenset(message_ids))
        self._replies |= {each.metadata.reply_to_message_id: reply for each, reply in arrived if reply is not None}
        return [each for each, _ in arrived]

    @override
    def known_nodes(self) -> list[int]:
        return [FIRST_NODE + client for client in range(self.grid.sim.clients)]

    @override
    def has_older_clients(self) -> bool | None:
        return internals.has_client_fn(self.grid.clients.client_app)

    @override
    def work_done(self, client: int, sent: int) -> int:
        clients = self.grid.clients
        if client not in clients.own_work:
            return sent
        read, steps = clients.own_work[client]
        epochs = getattr(self.grid.sim.strategy, "epochs", 1) if read is None else read
        return steps if clients.keys.steps else epochs

    @override
    def seed(self) -> int:
        return int(self.grid.sim.randomness("flower app: strategy", self._earlier_rounds).integers(2**31))

    @override
    def noise_source(self, randomness: Randomness) -> Randomness:
        return randomness

    @override
    @contextmanager
    def running(self, settings: DropInSettings, rounds: int) -> Iterator[int]:
        grid, limit = self.grid, self.grid.sim.limits.rounds
        grid.begin_round()  # ends the simulation if it has no round left
        allowed = rounds if limit is None else min(rounds, limit - self._earlier_rounds)
        others = (PROX_KEY,) if settings.lr_key is None else (PROX_KEY, settings.lr_key)
        grid.clients.keys = AppKeys(settings.weighted_by_key, settings.steps_key, settings.epochs_key, others)
        grid.clients.own_work.clear()
        try:
            with grid.models.told():
                yield allowed
        finally:
            grid.clients.keys = AppKeys()
        if allowed < rounds:
            grid.begin_round()

    @override
    def publish(self, model: Callable[[], ArrayRecord], message_ids: Sequence[str]) -> None:
        self.grid.models.publish_step(model(), [self._replies.pop(each) for each in message_ids])

    @override
    def settle(self, message_id: str, outcome: str) -> None:
        reply, sim = self._replies.pop(message_id, None), self.grid.sim
        if reply is not None and outcome == "applied":
            sim.tasks.apply([reply], reply.task.version)
        elif reply is not None:
            sim.reject(reply, outcome)

    @override
    def end_round(self, round: int) -> Any:
        self.grid.models.rounds = self._earlier_rounds + round
        return self.grid.models.progress()

    @override
    def add_row(self, progress: Any, metrics: Mapping[str, float]) -> None:
        self.grid.models.begin_row(progress, metrics)
