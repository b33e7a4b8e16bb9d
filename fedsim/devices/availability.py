"""Availability models: which clients are online, and when this changes.

The simulator calls a model with its virtual time, in whole nanoseconds::

    model.prepare(clients, randomness)                   # sets the states at time 0
    time = model.next_change()                           # None if no state will ever change
    came_online, went_offline = model.advance(time)      # client ids; model.online has all states

There are two kinds of models. In *slotted* models (:class:`Slotted`), time is divided into slots of equal length, and
states change only at the start of a slot. In *switching* models (:class:`Switching`), the state of each client can
change at any time. All settings are in seconds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import ConfigError, check_bool, check_choice, check_int, check_number, check_seconds, warn_once
from fedsim.core.event_queue import NS, SHORTEST, Nanoseconds, nanoseconds, to_ns
from fedsim.core.randomness import Ids, Randomness

States = NDArray[np.bool_]
"""True for each client that is online, ``[clients]``."""

ClassCounts = Callable[[], NDArray[np.int64] | None]
"""Returns how many examples of each class each client has, ``[clients, classes]``; None if there are no classes."""

Change = tuple[Ids, Ids]
"""The clients that came online, and the clients that went offline; both in ascending order."""


class Availability(ABC):
    """Base class of all availability models."""

    slotted: bool = False
    """Whether states change only at the start of a slot."""

    long_run_share: float | NDArray[np.float64] | None = None
    """Share of time online in the long run: one number for all clients, or ``[clients]``; None if unknown."""

    online: States
    """The states at the time of the last :meth:`advance`, or at time 0. Other classes must not change them."""

    def use_class_counts(self, class_counts: ClassCounts) -> None:  # noqa: B027 - most models do not need them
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


class Slotted(Availability):
    """Base class of models whose states change only every ``slot`` seconds; a subclass defines :meth:`states`.

    Slot ``n`` begins at ``n * slot`` seconds.
    """

    slotted = True

    def __init__(self, slot: float) -> None:
        self.slot = check_seconds("slot", slot, minimum=SHORTEST)
        self._slot_ns = to_ns(self.slot)

    @abstractmethod
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        """Return the states in one slot, as a new array.

        Args:
            ids: the ids of all clients.
            slot_number: number of the slot.
            before: the states in the previous slot; None for slot 0.
        """

    def uniform(self, ids: Ids, slot_number: int) -> NDArray[np.float64]:
        """Draw one random number in (0, 1) for each client in slot ``slot_number``."""
        return self._randomness("availability.slot", ids, slot_number).uniform()

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self._randomness = randomness
        self._slot_number = 0  # number of the current slot
        self.online = self.states(np.arange(clients), 0, None)

    @override
    def next_change(self) -> int | None:
        return (self._slot_number + 1) * self._slot_ns

    @override
    def advance(self, now: int) -> Change:
        states, ids = self.online, np.arange(len(self.online))
        while self._slot_number < now // self._slot_ns:
            self._slot_number += 1
            states = self.states(ids, self._slot_number, states)
        return self._flip(np.flatnonzero(states != self.online))


class Bernoulli(Slotted):
    """In every slot, each client is online with probability ``p``, independently of other slots and clients.

    Source: the first participation pattern in the experiments of FedAU (arXiv:2306.03401), where a slot is a round.

    Args:
        p: probability of being online in a slot.
        slot: seconds per slot.
    """

    def __init__(self, p: float = 0.5, slot: float = 60.0) -> None:
        super().__init__(slot)
        self.long_run_share = self.p = check_number("p", p, minimum=0, maximum=1)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        return self.uniform(ids, slot_number) <= self.p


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


class Diurnal(Slotted):
    """The probability of being online follows a cosine of the time of day.

    At time t, client i is online with probability ``mean * (1 + amplitude * cos(2 pi * (t / period - phase_i)))``. The
    state in a slot is drawn with the mean of this probability over the slot. ``phase_i`` is uniform in
    [0, ``phase_spread``). A client with phase 0 is most often online around time 0, and with phase 0.5 half a period
    later.

    Source: Bonawitz et al. (arXiv:1902.01046) describe a daily rhythm of phones. This is the simplest curve with such a
    rhythm. Its settings are not fitted to data.

    Args:
        mean: share of time online, above 0.
        amplitude: amplitude of the probability as a share of ``mean``; ``mean * (1 + amplitude)`` must be at most 1.
        period: length of a day, in seconds.
        phase_spread: share of the period over which the clients' phases are spread; 0 for one time zone.
        slot: seconds per slot.
    """

    def __init__(
        self,
        mean: float = 0.5,
        amplitude: float = 0.8,
        period: float = 86400.0,
        phase_spread: float = 0.25,
        slot: float = 600.0,
    ) -> None:
        super().__init__(slot)
        self.long_run_share = self.mean = check_number("mean", mean, above=0, maximum=1)
        self.amplitude = check_number("amplitude", amplitude, minimum=0, maximum=min(1.0, 1 / self.mean - 1))
        self.period = check_seconds("period", period, minimum=SHORTEST)
        self.phase_spread = check_number("phase_spread", phase_spread, minimum=0, maximum=1)
        if self.amplitude and self.period <= self.slot:
            warn_once(
                f"availability.period={self.period:g}: is not longer than a slot of {self.slot:g} s, which averages "
                f"the rhythm away; set availability.slot={self.period / 24:g}"
            )

    def probability(self, slot_number: int) -> NDArray[np.float64]:
        """Return each client's probability of being online in slot ``slot_number``, ``[clients]``."""
        slots_per_period = self.period / self.slot
        periods = (slot_number + 0.5) / slots_per_period - self._phase  # since each client's most likely time online
        # The mean of a cosine over an interval is its value in the middle times a sinc of the length.
        mean_cosine = np.cos(2 * np.pi * periods) * np.sinc(1 / slots_per_period)
        return self.mean * (1 + self.amplitude * mean_cosine)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            self._phase = self.phase_spread * self._randomness("availability.phase", ids).uniform()  # in periods
        return self.uniform(ids, slot_number) <= self.probability(slot_number)


class LabelCorrelated(Slotted):
    """Clients with some labels are online more often, as in the experiments of FedAU (arXiv:2306.03401).

    Client i is online for the share ``p_i`` of all slots::

        p_i = min(1, max(p_min, classes * mean * <kappa_i, q>))

    ``kappa_i`` is the distribution of the client's labels. ``q`` is one sample of a Dirichlet(``alpha``) distribution
    over the classes, the same for all clients. Without the bounds, the expected value of each ``p_i`` over all ``q`` is
    ``mean``. A client without examples has ``p_min``. The ``pattern`` determines in which slots a client is online:

    * ``bernoulli``: in every slot with probability ``p_i``, independently;
    * ``markov``: an offline client comes online with probability ``p_return`` per slot, and an online client goes
      offline with probability ``leave_i = p_return * (1 / p_i - 1)``. If ``leave_i`` is above 1, the client goes
      offline with probability 1, and comes online with probability ``p_return / leave_i``;
    * ``cyclic``: for ``max(1, round(cycle * p_i))`` consecutive slots in each cycle of ``cycle`` slots. The first cycle
      begins after a random number of offline slots.

    In the paper, a slot is a round. This class differs from the paper's code in two cases: the code fails if a ``p_i``
    is above 1, and it adds an offline slot to the cycle of a client that is online for the whole cycle.

    Args:
        pattern: ``bernoulli``, ``markov`` or ``cyclic``.
        mean: expected value of each share p_i without the bounds.
        p_min: minimum of the shares p_i, above 0.
        alpha: concentration of ``q``; with small values, only few classes have an effect.
        p_return: probability per slot that an offline client comes online, for ``markov``.
        cycle: number of slots in a cycle, for ``cyclic``.
        slot: seconds per slot.
    """

    rates: NDArray[np.float64]
    """The shares ``p_i``, ``[clients]``."""

    def __init__(
        self,
        pattern: str = "bernoulli",
        mean: float = 0.1,
        p_min: float = 0.02,
        alpha: float = 0.1,
        p_return: float = 0.05,
        cycle: int = 100,
        slot: float = 60.0,
    ) -> None:
        self.pattern = check_choice("pattern", pattern, ("bernoulli", "markov", "cyclic"))
        self.mean = check_number("mean", mean, above=0, maximum=1)
        self.p_min = check_number("p_min", p_min, above=0, maximum=1)
        self.alpha = check_number("alpha", alpha, minimum=1e-3, maximum=1e6)
        self.p_return = check_number("p_return", p_return, above=0, maximum=1)
        self.cycle = check_int("cycle", cycle, minimum=1)
        super().__init__(slot)
        self._counts: NDArray[np.int64] | None = None

    @override
    def unused_settings(self) -> dict[str, str]:
        pattern_of = {"availability.p_return": "markov", "availability.cycle": "cyclic"}
        reason = f"with availability.pattern={self.pattern}"
        return {key: reason for key, pattern in pattern_of.items() if pattern != self.pattern}

    @override
    def use_class_counts(self, class_counts: ClassCounts) -> None:
        self._counts = class_counts()

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        if self._counts is None:
            raise ConfigError(
                "availability=label_correlated: needs a problem whose examples have classes, such as "
                "problem=classification"
            )
        counts, self._counts = self._counts, None  # not needed later, so not part of checkpoints
        classes = counts.shape[1]
        q = randomness("availability.labels").generator().dirichlet(np.full(classes, self.alpha))
        kappa = counts / np.maximum(1, counts.sum(axis=1, keepdims=True))
        product = (kappa * q).sum(axis=1)  # the bits of a matrix product may depend on the number of clients
        self.long_run_share = self.rates = np.clip(classes * self.mean * product, self.p_min, 1.0)
        super().prepare(clients, randomness)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if self.pattern == "bernoulli":
            return self.uniform(ids, slot_number) <= self.rates
        if self.pattern == "markov":
            return self._markov_states(ids, slot_number, before)
        return self._cyclic_states(ids, slot_number, before)

    def _markov_states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            return self._randomness("availability.start", ids).uniform() <= self.rates
        leave = self.p_return * (1 / self.rates - 1)
        switch_probability = np.where(before, np.minimum(leave, 1.0), self.p_return / np.maximum(leave, 1.0))
        return before ^ (self.uniform(ids, slot_number) <= switch_probability)

    def _cyclic_states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            self._slots_online = np.maximum(1, np.rint(self.cycle * self.rates).astype(np.int64))
            slots_offline = np.maximum(1, self.cycle - self._slots_online)
            draw = self._randomness("availability.phase", ids).uniform()
            self._first_online = np.floor(slots_offline * draw).astype(np.int64)  # each client's first slot online
        # For slots before the first one online, the remainder is at least `_slots_online`, so the client is offline.
        online: States = (slot_number - self._first_online) % self.cycle < self._slots_online
        return online


HOUR_NS = 3600 * NS
DAY_NS = 24 * HOUR_NS

# Constants of the phones in `Charging`. The hours at which charging starts, and at which a client leaves home and
# returns, are sums of a mean, a normal deviation of the client, and a normal deviation of the day.
PLUG_IN_HOUR = 22.5  # hours after midnight: start of charging for the night
PLUG_IN_CLIENT_DEVIATION = 1.0  # hours, between clients
PLUG_IN_DAY_DEVIATION = 1.0  # hours, between the days of a client
PLUGGED_IN_MEAN = 7.5  # hours: duration of charging
PLUGGED_IN_DEVIATION = 1.5  # hours, between all clients and days
PLUGGED_IN_MINIMUM = 1.0  # hours: shorter durations are raised to this
PLUGGED_IN_MAXIMUM = 12.0  # hours: longer durations are reduced to this
ANY_HOUR_PROBABILITY = 0.2  # per day: charging starts at a uniformly random hour instead of for the night
LEAVE_HOME_HOUR = 8.0  # hours after midnight
RETURN_HOME_HOUR = 18.0  # hours after midnight
AWAY_CLIENT_DEVIATION = 1.0  # hours, between clients: the same for leaving and returning
AWAY_DAY_DEVIATION = 1.0  # hours, between the days of a client: separate for leaving and returning
STAY_HOME_PROBABILITY = 0.3  # per day
WARM_UP_DAYS = 2  # days that are simulated before time 0, so that batteries are charged as on any other day


class Charging(Slotted):
    """Clients are phones, which are online when they are on wifi at home and have enough power.

    Federated learning on phones runs while they are idle, charging and on an unmetered network (Bonawitz et al.,
    arXiv:1902.01046). This model simulates such phones by a simple daily routine. It is not fitted to data; the
    constants above this class are plausible guesses::

        online  = (plugged or (battery > threshold and not needs_charger)) and (wifi or not needs_wifi)
        battery = battery + slot / charge_time_i     after each slot while plugged, at most 1
                  battery - slot / battery_life_i    after each slot otherwise, at least 0

    * ``plugged``: the phone is charging. It is plugged in once a day, mostly in the late evening for the whole night,
      and otherwise at a random hour.
    * ``wifi``: the phone is at home. On most days it is away for some hours.
    * ``charge_time_i`` and ``battery_life_i`` are drawn for each client, uniformly within 50 % of the settings.

    A state is computed at the start of a slot, and stays the same until its end. Time 0 is midnight for all clients.
    Training uses no battery, so that all strategies have the same devices.

    Args:
        threshold: charge above which a phone may train without the charger, as a share of capacity.
        needs_charger: whether a phone must be plugged in, even with a full battery.
        needs_wifi: whether a phone must be on wifi.
        charge_time: mean duration of charging an empty battery, in seconds.
        battery_life: mean time until a full battery is empty, in seconds.
        slot: seconds per slot, from 60 to 3600.
    """

    battery: NDArray[np.float64]
    """Charge at the start of the slot, as a share of capacity, ``[clients]``."""
    plugged: States
    """True for each phone that is plugged in, ``[clients]``."""
    wifi: States
    """True for each phone that is on wifi, ``[clients]``."""

    def __init__(
        self,
        threshold: float = 0.3,
        needs_charger: bool = False,
        needs_wifi: bool = True,
        charge_time: float = 7200.0,
        battery_life: float = 108000.0,
        slot: float = 600.0,
    ) -> None:
        super().__init__(check_number("slot", slot, minimum=60, maximum=3600))
        self.threshold = check_number("threshold", threshold, minimum=0, maximum=1)
        self.needs_charger = check_bool("needs_charger", needs_charger)
        self.needs_wifi = check_bool("needs_wifi", needs_wifi)
        self.charge_time = check_seconds("charge_time", charge_time, above=0)
        self.battery_life = check_seconds("battery_life", battery_life, above=0)

    @override
    def unused_settings(self) -> dict[str, str]:
        battery = ("threshold", "charge_time", "battery_life") if self.needs_charger else ()
        return {f"availability.{each}": "with availability.needs_charger=true" for each in battery}

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        if before is None:
            self._warm_up(ids)
        self._advance_slot(ids, slot_number)
        power = self.plugged if self.needs_charger else self.plugged | (self.battery > self.threshold)
        return power & self.wifi if self.needs_wifi else power.copy()

    def _warm_up(self, ids: Ids) -> None:
        """Draw the phones and their charge :data:`WARM_UP_DAYS` before time 0, and simulate them up to slot -1."""
        charge_draw, life_draw, self.battery = self._randomness("availability.battery", ids).uniform(3).T
        # Change of `battery` in a slot.
        self._gain = self.slot / (self.charge_time * (0.5 + charge_draw))
        self._loss = self.slot / (self.battery_life * (0.5 + life_draw))
        first_slot = -(WARM_UP_DAYS * DAY_NS // self._slot_ns)
        self._start_day(ids, first_slot * self._slot_ns // DAY_NS)
        self._set_plugged_and_wifi(first_slot)
        for slot_number in range(first_slot + 1, 0):
            self._advance_slot(ids, slot_number)

    def _advance_slot(self, ids: Ids, slot_number: int) -> None:
        """Update the phones from the start of the previous slot to the start of slot ``slot_number``."""
        self.battery = np.clip(self.battery + np.where(self.plugged, self._gain, -self._loss), 0.0, 1.0)
        day = slot_number * self._slot_ns // DAY_NS
        if day != self._day:
            self._start_day(ids, day)
        self._set_plugged_and_wifi(slot_number)

    def _set_plugged_and_wifi(self, slot_number: int) -> None:
        """Set ``plugged`` and ``wifi`` for the start of a slot of the current day."""
        hour = (slot_number * self._slot_ns - self._day * DAY_NS) / HOUR_NS
        starts, ends = self._plugged_hours
        self.plugged = ((starts <= hour) & (hour < ends)).any(axis=0)
        leaves, returns = self._away_hours
        self.wifi = (hour < leaves) | (hour >= returns)

    def _start_day(self, ids: Ids, day: int) -> None:
        """Draw the hours of a day at which each phone is plugged in, and those at which it is away from home."""
        self._day = day
        # How much earlier or later than the mean each client usually acts, in standard deviations.
        plug_in_habit, away_habit = self._randomness("availability.habit", ids).normal(2).T
        # Charging may have started on the day before. The hours of both days are counted from midnight of this day. The
        # array has the shape [start or end, day, client].
        today, yesterday = (self._draw_plugged_hours(ids, each, plug_in_habit) for each in (day, day - 1))
        self._plugged_hours = np.stack([today, yesterday - 24.0], axis=1)
        leaves, returns = AWAY_DAY_DEVIATION * self._randomness("availability.away", ids, day).normal(2).T
        leaves += LEAVE_HOME_HOUR + AWAY_CLIENT_DEVIATION * away_habit
        returns += RETURN_HOME_HOUR + AWAY_CLIENT_DEVIATION * away_habit
        stays = self._randomness("availability.home", ids, day).uniform() <= STAY_HOME_PROBABILITY
        # Clients that stay at home leave at hour 24, which is after the last slot of the day.
        self._away_hours = np.array([np.where(stays, 24.0, leaves), np.maximum(leaves, returns)])

    def _draw_plugged_hours(self, ids: Ids, day: int, habit: NDArray[np.float64]) -> NDArray[np.float64]:
        """Draw the hours at which charging starts and ends, counted from midnight of a day, ``[2, clients]``.

        Args:
            ids: ids of all clients.
            day: number of the day; day 0 begins at time 0.
            habit: deviation of each client's usual start from the mean, in standard deviations, ``[clients]``.
        """
        start_draw, duration_draw = self._randomness("availability.plug", ids, day).normal(2).T
        night_draw, hour_draw = self._randomness("availability.plug_by_day", ids, day).uniform(2).T
        for_night = PLUG_IN_HOUR + PLUG_IN_CLIENT_DEVIATION * habit + PLUG_IN_DAY_DEVIATION * start_draw
        starts = np.where(night_draw <= ANY_HOUR_PROBABILITY, 24.0 * hour_draw, for_night)
        duration = PLUGGED_IN_MEAN + PLUGGED_IN_DEVIATION * duration_draw
        return np.array([starts, starts + np.clip(duration, PLUGGED_IN_MINIMUM, PLUGGED_IN_MAXIMUM)])
