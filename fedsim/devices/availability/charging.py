"""Availability of phones, by their batteries, chargers and Wi-Fi."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_bool, check_number, check_seconds
from fedsim.core.event_queue import NS
from fedsim.core.randomness import Ids
from fedsim.devices.availability.base import States
from fedsim.devices.availability.slotted import Slotted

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
