"""What the work of clients costs besides time: the power of their processors and radios.

A client uses ``(train_watts - idle_watts) t_train + beta t_radio + a_down Mbit_down + a_up Mbit_up + wake`` joules.
Servers and the network between are left out. :mod:`fedsim.simulation.accounts.energy` measures the times and bytes.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_bool, check_choice, check_number, check_optional_number
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.settings.arguments import Recorded
from fedsim.devices.compute import Compute


class Radio(NamedTuple):
    """The energy model of a radio."""

    watts: float
    """Power while at least one transfer runs (beta)."""
    down_joules_per_mbit: float
    up_joules_per_mbit: float
    wake_joules: float
    """Energy of a transfer that finds the radio asleep."""
    tail_watts: float = 0.0
    """Power after a transfer, until the next one begins or the radio falls asleep."""
    tail_seconds: float = 0.0
    """Time after which it falls asleep."""


RADIOS = {
    "wifi": Radio(0.13286, 0.13701, 0.28317, 0.04),
    "lte": Radio(1.28804, 0.05197, 0.43839, 1.2107 * 0.2601, 1.06, 11.576),
    "none": Radio(0.0, 0.0, 0.0, 0.0),
}
"""Measurements of phones by Huang et al. (MobiSys 2012), as later work quotes them. They are good for ratios."""


class Costs(Recorded):
    """Counts no costs; the base class of :class:`Energy`."""

    def prepare(self, compute: Compute, clients: int) -> None:
        """Take the power of each client from a prepared compute model."""


class Energy(Costs):
    """Counts the joules that clients use for training and transfers, beyond what they use when they are idle.

    A Wi-Fi radio uses 0.133 W during transfers, 0.137 J per Mbit received, 0.283 J per Mbit sent, and 0.04 J to wake.
    For LTE, these values are 1.288 W, 0.052 J, 0.438 J and 0.315 J. After a transfer, an LTE radio also stays awake for
    up to 11.6 s, and uses 1.06 W in that time. If two transfers of a client overlap, the radio's time is counted once.

    The wasted energy of a task includes a part of the client's energy for waking the radio, in proportion to the task's
    transfer time.

    Args:
        train_watts: power while a client trains (W), for clients whose class or table of devices has none.
        idle_watts: power of an idle client (W), for clients whose class or table of devices has none.
        radio: ``wifi`` or ``lte``, as measured on phones in 2012; ``none`` leaves transfers out.
        wake: whether to count the energy of waking the radio, and of the 11.6 s for which LTE stays awake.
    """

    def __init__(
        self, train_watts: float | None = None, idle_watts: float = 0.0, radio: str = "wifi", wake: bool = True
    ) -> None:
        self.train_watts = check_optional_number("train_watts", train_watts, above=0, maximum=1e9)
        self.idle_watts = check_number("idle_watts", idle_watts, minimum=0, maximum=1e9)
        self.radio = check_choice("radio", radio, tuple(RADIOS))
        self.wake = check_bool("wake", wake)
        if not self.wake and self.radio == "none":
            warn_once("costs.wake=false has no effect with costs.radio=none")

    @override
    def prepare(self, compute: Compute, clients: int) -> None:
        """Take the power of each client from a prepared compute model, or else from the settings.

        Raises:
            ConfigError: if a client has no power, or trains with no more than its idle power.
        """
        known = compute.watts() or (np.full(clients, np.nan),) * 2
        lacks_training, lacks_idle = np.isnan(known[0]), np.isnan(known[1])
        if lacks_training.any() and self.train_watts is None:
            raise ConfigError(
                f"costs.train_watts=null: joules need watts, and the devices of {lacks_training.sum()} of {clients} "
                "clients have none; set costs.train_watts to their power while they train"
            )
        for name, lacks in (("train_watts", lacks_training), ("idle_watts", lacks_idle)):
            if getattr(self, name) and not lacks.any():
                warn_once(f"costs.{name}={getattr(self, name):g} has no effect, all devices have their own {name}")
        training = np.where(lacks_training, self.train_watts or 0.0, known[0])
        idle = np.where(lacks_idle, self.idle_watts, known[1])
        if (training <= idle).any():
            client = int(np.argmax(training <= idle))
            raise ConfigError(
                f"costs: client {client} trains with {training[client]:g} W and is idle with {idle[client]:g} W; "
                "its train_watts must be above its idle_watts"
            )
        self._watts = training, idle

    def watts(self) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return each client's power while it trains and while it is idle, ``[clients]`` each; after ``prepare``."""
        return self._watts

    def radio_model(self) -> Radio:
        """Return the model of the clients' radios. A subclass may return its own measurements."""
        radio = RADIOS[self.radio]
        return radio if self.wake else radio._replace(wake_joules=0.0, tail_watts=0.0)
