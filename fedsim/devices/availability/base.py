"""The interface of availability models, and clients that are always online."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.randomness import Ids, Randomness
from fedsim.core.settings.arguments import Recorded

States = NDArray[np.bool_]
"""True for each client that is online, ``[clients]``."""

ClassCounts = Callable[[], NDArray[np.int64] | None]
"""Returns how many examples of each class each client has, ``[clients, classes]``; None if there are no classes."""

Change = tuple[Ids, Ids]
"""The clients that came online, and the clients that went offline; both in ascending order."""


class Availability(Recorded, ABC):
    """Base class of all availability models."""

    slotted: bool = False
    """Whether states change only at the start of a slot."""

    long_run_share: float | NDArray[np.float64] | None = None
    """Share of time online in the long run: one number for all clients, or ``[clients]``; None if unknown."""

    online: States
    """The states at the time of the last :meth:`advance`, or at time 0. Other classes must not change them."""

    def use_class_counts(self, class_counts: ClassCounts) -> None:
        """Store the clients' class counts, for models that depend on the data. Called before :meth:`prepare`."""

    @abstractmethod
    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Set the states at time 0."""

    def online_share(self) -> NDArray[np.float64] | None:
        """Return the long-run share of time that each client is online, ``[clients]``; None if unknown."""
        return None if self.long_run_share is None else np.full(len(self.online), self.long_run_share)

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect in this run, as :meth:`fedsim.Strategy.unused_settings` does."""
        return {}

    @abstractmethod
    def next_change(self) -> int | None:
        """Return the next time (ns) at which a state may change; None if no state will change."""

    @abstractmethod
    def advance(self, now: int) -> Change:
        """Update the states to the time ``now`` (ns), and return which clients have changed."""

    def _with_drawn_slots(self) -> Availability:
        """Return the object that draws the slots, if there are any. Restoring a checkpoint may replace it."""
        return self

    def _flip(self, clients: Ids) -> Change:
        """Change the states of ``clients``, whose ids are in ascending order, and return the change."""
        self.online[clients] ^= True
        return clients[self.online[clients]], clients[~self.online[clients]]


class Always(Availability):
    """All clients are online all the time."""

    long_run_share = 1.0

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.online = np.ones(clients, dtype=np.bool_)

    @override
    def next_change(self) -> int | None:
        return None

    @override
    def advance(self, now: int) -> Change:
        return self._flip(np.empty(0, dtype=np.int64))  # no clients
