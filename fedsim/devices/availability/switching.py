"""Availability that can change at any time, and the cycles and Markov chains, which may also count in rounds."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import LONGEST_SECONDS, check_int, check_length, check_number, check_per_client
from fedsim.core.errors import ConfigError, ListForNumberError
from fedsim.core.event_queue import SHORTEST, Nanoseconds, nanoseconds, to_ns
from fedsim.core.randomness import Ids, Randomness
from fedsim.devices.availability.base import Availability, Change, States
from fedsim.devices.availability.patterns import Counts, Numbers, cyclic_states, markov_states
from fedsim.devices.availability.slotted import Slotted

CYCLES_PER_WINDOW = 32
"""If clients have their own durations, a window has at most so many cycles of the fastest client."""


class Switching(Availability):
    """Base class of models in which the state of each client can change at any time. Such a change is a *switch*.

    A subclass defines the states at time 0 and the time of each client's first switch (:meth:`first_switches`), and how
    long a client then stays in each state (:meth:`durations`).

    The switches of all clients within a window of time are computed together. A million clients therefore need a few
    arrays, and not a million events in the simulator's queue.
    """

    NEVER = np.iinfo(np.int64).max
    """Stands for the time of the next switch if a client will never switch again."""

    _online_window: int | None = None
    """The longest window (ns). Without it, a fast client's switches are computed until a slow client has switched."""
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
        if self._online_window is not None:
            end = min(int(end), int(self._next.min()) + self._online_window)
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
    """Each client is periodically online for ``online_time`` and offline for ``offline_time``, in seconds or rounds.

    At time 0, each client is at a uniformly random point of this cycle. Source: the third participation pattern in the
    experiments of FedAU (arXiv:2306.03401). With ``groups``, client ``i`` is in the group ``i % groups``, and one
    group after the other is online for ``online_time``, beginning with group 0.

    Args:
        online_time: seconds or rounds online in each cycle, one number or one per client.
        offline_time: seconds or rounds offline in each cycle, one number or one per client.
        slot: ``round`` to count in rounds; None for seconds.
        groups: number of groups that take turns, in place of offline_time; None for random phases.
    """

    _cycle_of_rounds: _CycleOfRounds | None = None

    def __init__(
        self,
        online_time: float | list[float] = 600.0,
        offline_time: float | list[float] = 600.0,
        slot: str | None = None,
        groups: int | None = None,
    ) -> None:
        if slot not in (None, "round"):
            raise ConfigError(f"slot={slot}: must be round, or null to count in seconds")
        self.online_time = _checked_time("online_time", online_time, 1 if slot else SHORTEST, is_whole=bool(slot))
        self.offline_time = _checked_time("offline_time", offline_time, 0 if slot else SHORTEST, is_whole=bool(slot))
        offline = self.offline_time
        if groups is not None:
            if isinstance(self.online_time, list):
                raise ListForNumberError(f"online_time={online_time}: with groups, give one number for all turns")
            groups = check_int("groups", groups, minimum=1, maximum=int(LONGEST_SECONDS / self.online_time))
            offline = (groups - 1) * self.online_time
        self.slot, self.groups = slot, groups
        self.long_run_share = _share(self.online_time, offline)
        if slot:
            self.slotted = True
        else:
            self._online_ns = _in_ns(self.online_time)
            self._offline_ns = (groups - 1) * self._online_ns if groups else _in_ns(offline)

    @override
    def unused_settings(self) -> dict[str, str]:
        if self.groups:
            return {"availability.offline_time": "with availability.groups, as the other turns set the time offline"}
        return {}

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        _check_lengths(self, clients)
        if (groups := self.groups) and groups > clients:
            raise ConfigError(f"availability.groups={groups}: must be at most clients={clients}")
        if not self.slot:
            super().prepare(clients, randomness)
            return
        if (type(self).first_switches, type(self).durations) != (Cyclic.first_switches, Cyclic.durations):
            raise ConfigError(f"availability.slot=round: {type(self).__name__} switches by the clock; subclass Slotted")
        self._cycle_of_rounds = _CycleOfRounds(self.online_time, self.offline_time, groups)
        self._cycle_of_rounds.prepare(clients, randomness)
        self.online = self._cycle_of_rounds.online  # the same array, which the cycle changes in place

    @override
    def next_change(self) -> int | None:
        return None if self._cycle_of_rounds else super().next_change()

    @override
    def advance(self, now: int) -> Change:
        return self._cycle_of_rounds.advance(now) if self._cycle_of_rounds else super().advance(now)

    @override
    def _with_drawn_slots(self) -> Availability:
        return self._cycle_of_rounds or self

    @override
    def first_switches(self, ids: Ids) -> tuple[States, Nanoseconds]:
        if self.groups == 1:
            return np.ones(len(ids), dtype=np.bool_), np.full(len(ids), self.NEVER)
        cycle = self._online_ns + self._offline_ns
        if np.ndim(cycle):
            self._online_window = CYCLES_PER_WINDOW * int(np.min(cycle))
        position = _start_of_cycle(self._randomness, ids, self._online_ns, cycle, self.groups)
        online = position < self._online_ns
        return online, np.where(online, self._online_ns, cycle) - position

    @override
    def durations(self, ids: Ids, nth: NDArray[np.int64], online: States) -> Nanoseconds:
        return np.where(online, _of(ids, self._online_ns), _of(ids, self._offline_ns))


class _CycleOfRounds(Slotted):
    def __init__(self, online_time: Any, offline_time: Any, groups: int | None) -> None:
        super().__init__("round")
        self._turn, self._groups = np.array(online_time, dtype=np.int64, ndmin=1), groups
        self._cycle = groups * self._turn if groups else self._turn + np.array(offline_time, dtype=np.int64)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            self._first = -_start_of_cycle(self._randomness, ids, self._turn, self._cycle, self._groups)
        return cyclic_states(slot_number, self._first, self._turn, self._cycle)


def _start_of_cycle(randomness: Randomness, ids: Ids, online: Counts, cycle: Any, groups: int | None) -> Nanoseconds:
    """Return the position of each client in its cycle at time 0, in ns or rounds. A cycle begins online."""
    if groups:
        return -ids % groups * online
    return randomness("availability.phase", ids).integers(cycle)


class Markov(Availability):
    """Each client goes online and offline at random: a Markov chain with the two states online and offline.

    Without ``slot``, states can change at any time. Each stay in a state has an exponential duration, with mean
    ``online_time`` or ``offline_time`` seconds. With ``slot``, states change only at the start of a slot:

    * an online client goes offline with probability ``slot / online_time``;
    * an offline client comes online with probability ``slot / offline_time``.

    With ``slot="round"``, both times are in rounds, and these probabilities are their reciprocals.

    All versions start in the stationary distribution: at time 0 a client is online with probability
    ``online_time / (online_time + offline_time)``. Source: the second participation pattern in the experiments of FedAU
    (arXiv:2306.03401), where a slot is a round.

    Args:
        online_time: mean seconds or rounds online, one number or one per client.
        offline_time: mean seconds or rounds offline, one number or one per client.
        slot: seconds per slot, at most online_time and offline_time; ``round`` to count in rounds; None: continuous
            time.
    """

    def __init__(
        self,
        online_time: float | list[float] = 300.0,
        offline_time: float | list[float] = 100.0,
        slot: float | str | None = None,
    ) -> None:
        shortest = 1 if slot == "round" else SHORTEST
        self.online_time = _checked_time("online_time", online_time, shortest)
        self.offline_time = _checked_time("offline_time", offline_time, shortest)
        online, offline = _numbers(self.online_time), _numbers(self.offline_time)
        self.slot: Any = slot
        if not isinstance(slot, str | None):  # the chain checks a text
            self.slot = check_number("slot", slot, minimum=SHORTEST, maximum=np.append(online, offline).min())
        self.slotted = self.slot is not None
        self.long_run_share = _share(self.online_time, self.offline_time)
        self._chain = _SlottedMarkov(online, offline, self.slot) if self.slotted else _ContinuousMarkov(online, offline)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        _check_lengths(self, clients)
        self._chain.prepare(clients, randomness)
        self.online = self._chain.online  # the same array, which the chain changes in place

    @override
    def next_change(self) -> int | None:
        return self._chain.next_change()

    @override
    def advance(self, now: int) -> Change:
        return self._chain.advance(now)

    @override
    def _with_drawn_slots(self) -> Availability:
        return self._chain


class _ContinuousMarkov(Switching):
    def __init__(self, online_time: Numbers, offline_time: Numbers) -> None:
        self.online_time, self.offline_time = online_time, offline_time

    @override
    def first_switches(self, ids: Ids) -> tuple[States, Nanoseconds]:
        cycle = self.online_time + self.offline_time
        if np.ndim(cycle):
            self._online_window = CYCLES_PER_WINDOW * to_ns(float(np.min(cycle)))
        online = self._randomness("availability.start", ids).uniform() <= self.online_time / cycle
        # Exponential durations have no memory: the rest of a stay after time 0 has the distribution of a whole stay.
        return online, self.durations(ids, np.zeros_like(ids), online)

    @override
    def durations(self, ids: Ids, nth: NDArray[np.int64], online: States) -> Nanoseconds:
        draw = self._randomness("availability.interval", ids, nth).exponential()
        mean = np.where(online, _of(ids, self.online_time), _of(ids, self.offline_time))
        return np.maximum(nanoseconds(draw * mean), 1)


class _SlottedMarkov(Slotted):
    def __init__(self, online_time: Numbers, offline_time: Numbers, slot: float | str) -> None:
        super().__init__(slot)
        self.online_time, self.offline_time = online_time, offline_time

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        slot = 1 if self.slot == "round" else self.slot
        share = _share(self.online_time, self.offline_time)
        leave, come = slot / self.online_time, slot / self.offline_time
        return markov_states(self, ids, slot_number, before, share=share, leave=leave, come=come)


def _checked_time(key: str, value: Any, minimum: float, is_whole: bool = False) -> Any:
    """Require a duration, or a list with one for each client."""
    checked = check_per_client(key, value, minimum=minimum, maximum=LONGEST_SECONDS)
    if checked == []:
        raise ConfigError(f"{key}=[]: give one number, or one per client")
    if is_whole and np.mod(checked, 1).any():
        raise ConfigError(f"{key}={value}: must be whole rounds with slot=round")
    return checked


def _check_lengths(model: Cyclic | Markov, clients: int) -> None:
    for name in ("online_time", "offline_time"):
        check_length(f"availability.{name}", getattr(model, name, None), clients)


def _share(online_time: Any, offline_time: Any) -> Numbers:
    """Return the share of time online."""
    if isinstance(online_time, list) and isinstance(offline_time, list) and len(online_time) != len(offline_time):
        raise ListForNumberError(
            f"offline_time: {len(offline_time)} numbers, but online_time has {len(online_time)}; give one per client"
        )
    online, offline = _numbers(online_time), _numbers(offline_time)
    return online / (online + offline)


def _numbers(time: float | list[float]) -> Numbers:
    return np.array(time) if isinstance(time, list) else time


def _in_ns(seconds: float | list[float]) -> Counts:
    return nanoseconds(np.array(seconds)) if isinstance(seconds, list) else to_ns(seconds)


def _of(ids: Ids, values: Numbers | Counts) -> Numbers | Counts:
    return values[ids] if isinstance(values, np.ndarray) else values
