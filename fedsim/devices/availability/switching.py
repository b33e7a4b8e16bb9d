"""Availability that can change at any time: in cycles, or as a Markov chain."""

from __future__ import annotations

from abc import abstractmethod

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_number, check_seconds
from fedsim.core.event_queue import SHORTEST, Nanoseconds, nanoseconds, to_ns
from fedsim.core.randomness import Ids, Randomness
from fedsim.devices.availability.base import Availability, Change, States
from fedsim.devices.availability.slotted import Slotted


class Switching(Availability):
    """Base class of models in which the state of each client can change at any time. Such a change is a *switch*.

    A subclass defines the states at time 0 and the time of each client's first switch (:meth:`first_switches`), and how
    long a client then stays in each state (:meth:`durations`).

    The switches of all clients within a window of time are computed together. A million clients therefore need a few
    arrays, and not a million events in the simulator's queue.
    """

    NEVER = np.iinfo(np.int64).max
    """Stands for the time of the next switch if a client will never switch again."""

    _times: Nanoseconds
    """The times of all switches in the current window, ascending."""
    _clients: Ids
    """The client of each switch in the window."""
    _cursor: int
    """Index of the next switch in the window."""
    _next: Nanoseconds
    """The time of each client's first switch after the window, ``[clients]``."""
    _online_at_end: States
    """The state of each client at the end of the window."""
    _switches: NDArray[np.int64]
    """How often each client has switched from time 0 to the end of the window, ``[clients]``."""

    @abstractmethod
    def first_switches(self, ids: Ids) -> tuple[States, Nanoseconds]:
        """Return the states at time 0, and the time of each client's first switch."""

    @abstractmethod
    def durations(self, ids: Ids, nth: NDArray[np.int64], online: States) -> Nanoseconds:
        """Return how long each client stays in its new state after a switch, in ns, at least 1, ``[k]``.

        Args:
            ids: ids of the clients, ``[k]``.
            nth: number of switches of each client, including this one, ``[k]``.
            online: the new state of each client, ``[k]``.
        """

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self._randomness = randomness
        self.online, self._next = self.first_switches(np.arange(clients))
        # The first window is empty and ends at time 0.
        self._online_at_end = self.online.copy()
        self._switches = np.zeros(clients, dtype=np.int64)
        self._plan_window()

    @override
    def next_change(self) -> int | None:
        return int(self._times[self._cursor]) if len(self._times) else None

    @override
    def advance(self, now: int) -> Change:
        switched = [np.empty(0, dtype=np.int64)]
        while len(self._times) and self._times[self._cursor] <= now:
            end = int(np.searchsorted(self._times, now, side="right"))
            switched.append(self._clients[self._cursor : end])
            self._cursor = end
            if end == len(self._times):
                self._plan_window()
        ids, counts = np.unique(np.concatenate(switched), return_counts=True)
        return self._flip(ids[counts % 2 == 1])  # an even number of switches changes nothing

    def _plan_window(self) -> None:
        """Compute the switches of the next window.

        The window ends when 1024 clients have switched, or an eighth of the clients that will still switch if this
        number is larger. Computing a window takes a time proportional to the number of all clients, so a large share of
        them must switch in it.
        """
        upcoming = self._next[self._next < self.NEVER]
        rank = min(len(upcoming), max(1024, len(upcoming) // 8)) - 1
        end = np.partition(upcoming, rank)[rank] if len(upcoming) else -1  # -1: the window is empty
        times, clients = [np.empty(0, dtype=np.int64)], [np.empty(0, dtype=np.int64)]
        due = np.flatnonzero(self._next <= end)
        while len(due):  # clients may switch several times in a window
            times.append(self._next[due])
            clients.append(due)
            self._online_at_end[due] ^= True
            self._switches[due] += 1
            self._next[due] += self.durations(due, self._switches[due], self._online_at_end[due])
            due = due[self._next[due] <= end]
        all_times, all_clients = np.concatenate(times), np.concatenate(clients)
        order = np.lexsort((all_clients, all_times))
        self._times, self._clients, self._cursor = all_times[order], all_clients[order], 0


class Cyclic(Switching):
    """Each client is periodically online for ``online_time`` seconds and offline for ``offline_time`` seconds.

    At time 0, each client is at a uniformly random point of this cycle. Source: the third participation pattern in the
    experiments of FedAU (arXiv:2306.03401), with seconds instead of rounds.

    Args:
        online_time: seconds online in each cycle.
        offline_time: seconds offline in each cycle.
    """

    def __init__(self, online_time: float = 600.0, offline_time: float = 600.0) -> None:
        self.online_time = check_seconds("online_time", online_time, minimum=SHORTEST)
        self.offline_time = check_seconds("offline_time", offline_time, minimum=SHORTEST)
        self.long_run_share = self.online_time / (self.online_time + self.offline_time)
        self._online_ns, self._offline_ns = to_ns(self.online_time), to_ns(self.offline_time)

    @override
    def first_switches(self, ids: Ids) -> tuple[States, Nanoseconds]:
        cycle = self._online_ns + self._offline_ns
        position = self._randomness("availability.phase", ids).integers(cycle)
        online = position < self._online_ns
        return online, np.where(online, self._online_ns, cycle) - position

    @override
    def durations(self, ids: Ids, nth: NDArray[np.int64], online: States) -> Nanoseconds:
        return np.where(online, self._online_ns, self._offline_ns)


class Markov(Availability):
    """Each client goes online and offline at random: a Markov chain with the two states online and offline.

    Without ``slot``, states can change at any time. Each stay in a state has an exponential duration, with mean
    ``online_time`` or ``offline_time`` seconds. With ``slot``, states change only at the start of a slot:

    * an online client goes offline with probability ``slot / online_time``;
    * an offline client comes online with probability ``slot / offline_time``.

    Both versions start in the stationary distribution: at time 0 a client is online with probability
    ``online_time / (online_time + offline_time)``. Source: the second participation pattern in the experiments of FedAU
    (arXiv:2306.03401), where a slot is a round.

    Args:
        online_time: mean seconds online.
        offline_time: mean seconds offline.
        slot: seconds per slot, at most online_time and offline_time; None: continuous time.
    """

    def __init__(self, online_time: float = 300.0, offline_time: float = 100.0, slot: float | None = None) -> None:
        self.online_time = check_seconds("online_time", online_time, minimum=SHORTEST)
        self.offline_time = check_seconds("offline_time", offline_time, minimum=SHORTEST)
        longest = min(self.online_time, self.offline_time)
        self.slot = None if slot is None else check_number("slot", slot, minimum=SHORTEST, maximum=longest)
        self.slotted = self.slot is not None
        self.long_run_share = self.online_time / (self.online_time + self.offline_time)
        self._chain = (
            _ContinuousMarkov(self.online_time, self.offline_time)
            if self.slot is None
            else _SlottedMarkov(self.online_time, self.offline_time, self.slot)
        )

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self._chain.prepare(clients, randomness)
        self.online = self._chain.online  # the same array, which the chain changes in place

    @override
    def next_change(self) -> int | None:
        return self._chain.next_change()

    @override
    def advance(self, now: int) -> Change:
        return self._chain.advance(now)


class _ContinuousMarkov(Switching):
    def __init__(self, online_time: float, offline_time: float) -> None:
        self.online_time, self.offline_time = online_time, offline_time

    @override
    def first_switches(self, ids: Ids) -> tuple[States, Nanoseconds]:
        share = self.online_time / (self.online_time + self.offline_time)
        online = self._randomness("availability.start", ids).uniform() <= share
        # Exponential durations have no memory: the rest of a stay after time 0 has the distribution of a whole stay.
        return online, self.durations(ids, np.zeros_like(ids), online)

    @override
    def durations(self, ids: Ids, nth: NDArray[np.int64], online: States) -> Nanoseconds:
        draw = self._randomness("availability.interval", ids, nth).exponential()
        return np.maximum(nanoseconds(draw * np.where(online, self.online_time, self.offline_time)), 1)


class _SlottedMarkov(Slotted):
    slot: float

    def __init__(self, online_time: float, offline_time: float, slot: float) -> None:
        super().__init__(slot)
        self.online_time, self.offline_time = online_time, offline_time

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            share = self.online_time / (self.online_time + self.offline_time)
            return self._randomness("availability.start", ids).uniform() <= share
        switch_probability = np.where(before, self.slot / self.online_time, self.slot / self.offline_time)
        return before ^ (self.uniform(ids, slot_number) <= switch_probability)
