"""Availability that changes only at the start of a slot: at random, or with a daily rhythm."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_length, check_number, check_per_client, check_seconds
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.event_queue import SHORTEST, to_ns
from fedsim.core.randomness import Ids, Randomness
from fedsim.devices.availability.base import Availability, Change, States


class Slotted(Availability):
    """Base class of models whose states change only every ``slot`` seconds; a subclass defines :meth:`states`.

    Slot ``n`` begins at ``n * slot`` seconds. With ``slot="round"``, the simulator begins a slot with each round.
    """

    slotted = True
    _round_of_slot: int | None = None
    """The round of the current slot; None if slots are measured in seconds."""

    def __init__(self, slot: float | str) -> None:
        self.slot: Any = slot
        if slot == "round":
            self._round_of_slot = 0
            return
        try:
            self.slot = check_seconds("slot", slot, minimum=SHORTEST)
        except ConfigError as error:
            raise ConfigError(f"{error}, or round") if isinstance(slot, str) else error from None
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
        if self._round_of_slot is not None:
            self._round_of_slot = 0
        self.online = self.states(np.arange(clients), 0, None)

    @override
    def next_change(self) -> int | None:
        return (self._slot_number + 1) * self._slot_ns if self._round_of_slot is None else None

    @override
    def advance(self, now: int) -> Change:
        return self._draw_slots(now // self._slot_ns - self._slot_number if self._round_of_slot is None else 1)

    def _draw_slots(self, slots: int) -> Change:
        """Move on by a number of slots, and return which clients have changed."""
        states, ids = self.online, np.arange(len(self.online))
        for _ in range(slots):
            self._slot_number += 1
            states = self.states(ids, self._slot_number, states)
        return self._flip(np.flatnonzero(states != self.online))


def counts_rounds(model: object) -> bool:
    """Return whether a prepared availability model begins a slot with each round."""
    slots = model._with_drawn_slots() if isinstance(model, Availability) and model.slotted else None
    return isinstance(slots, Slotted) and slots._round_of_slot is not None


class Bernoulli(Slotted):
    """In every slot, each client is online with probability ``p``, independently of other slots and clients.

    Source: the first participation pattern in the experiments of FedAU (arXiv:2306.03401), where a slot is a round.

    Args:
        p: probability of being online in a slot, one number or one per client.
        slot: seconds per slot, or ``round`` for a new draw in each round.
    """

    def __init__(self, p: float | list[float] = 0.5, slot: float | str = 60.0) -> None:
        super().__init__(slot)
        self.p = check_per_client("p", p, minimum=0, maximum=1)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        check_length("availability.p", self.p, clients)
        if type(self) is Bernoulli or self.long_run_share is None:  # a subclass may state its own
            self.long_run_share = np.array(self.p) if isinstance(self.p, list) else self.p
        if not np.any(self.p):
            warn_once("availability.p=0: no client is ever online; give a probability above 0")
        super().prepare(clients, randomness)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        return self.uniform(ids, slot_number) <= self.p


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

    slot: float

    def __init__(
        self,
        mean: float = 0.5,
        amplitude: float = 0.8,
        period: float = 86400.0,
        phase_spread: float = 0.25,
        slot: float = 600.0,
    ) -> None:
        super().__init__(check_seconds("slot", slot, minimum=SHORTEST))  # a day has no rounds
        self.mean = check_number("mean", mean, above=0, maximum=1)
        self.amplitude = check_number("amplitude", amplitude, minimum=0, maximum=min(1.0, 1 / self.mean - 1))
        self.period = check_seconds("period", period, minimum=SHORTEST)
        self.phase_spread = check_number("phase_spread", phase_spread, minimum=0, maximum=1)
        if self.amplitude and self.period <= self.slot:
            warn_once(
                f"availability.period={self.period:g}: is not longer than a slot of {self.slot:g} s, which averages "
                f"the rhythm away; set availability.slot={self.period / 24:g}"
            )

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        if type(self) is Diurnal or self.long_run_share is None:  # a subclass may state its own
            self.long_run_share = self.mean
        super().prepare(clients, randomness)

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
