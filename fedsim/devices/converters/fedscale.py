"""Reads the device files of FedScale.

FedScale (arXiv:2105.11367; github.com/SymbioticLab/FedScale, ``benchmark/dataset/data/device_info``), both pickles:

* ``client_device_capacity``: ``{id: {"computation": ms, "communication": kbit/s}}``. The milliseconds are the duration
  of inference on one example; training takes 3 times as long, as in FedScale. Downloads and uploads have the same
  bandwidth. FedScale counts 1024 bits per kilobit. Here the same number means kilobits of 1000 bits.
* ``client_behave_trace``: ``{id: {"active": [s], "inactive": [s], "finish_time": s, ...}}``. A device is online from
  ``active[i]`` to ``inactive[i]``, and the trace repeats after ``finish_time``.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.core.checks import check_number
from fedsim.core.disk.safe_pickle import load_plain
from fedsim.core.errors import ConfigError
from fedsim.devices.converters.devices import Columns, Presence, device_entries, positive_numbers

TRAINING_PER_INFERENCE = 3.0
"""Duration of training divided by the duration of inference, as in FedScale."""


def read_capacity(capacity: str, batch_size: int) -> Columns:
    """Return the speeds in the file ``client_device_capacity``, for local steps of ``batch_size`` examples."""
    speeds = device_entries("--capacity", capacity, load_plain("--capacity", capacity))
    milliseconds = positive_numbers("--capacity", capacity, speeds, "computation")
    bandwidth = positive_numbers("--capacity", capacity, speeds, "communication") / 1000  # Mbit/s
    seconds_per_step = TRAINING_PER_INFERENCE * batch_size * milliseconds / 1000
    return {"seconds_per_step": seconds_per_step, "down": bandwidth, "up": bandwidth}


def read_behaviour(behaviour: str) -> Presence:
    """Return the times online in the file ``client_behave_trace``."""
    presence = Presence()
    for name, entry in device_entries("--behaviour", behaviour, load_plain("--behaviour", behaviour)).items():
        where = f"--behaviour={behaviour}: entry {name}"
        active, inactive = (_seconds(f"{where}: {each}", entry.get(each)) for each in ("active", "inactive"))
        if len(active) != len(inactive):
            raise ConfigError(f"{where}: active has {len(active)} times, inactive {len(inactive)}")
        period = check_number(f"{where}: finish_time", entry.get("finish_time"), above=0)
        presence.add_device(list(zip(active, inactive, strict=True)), period)
    return presence


def _seconds(where: str, values: Any) -> list[float]:
    """Return a list of times (s) as plain numbers; ``where`` is its name in the error message."""
    try:
        times = [float(each) for each in values]
    except (TypeError, ValueError):
        times = [np.nan]
    if not np.isfinite(times).all():
        raise ConfigError(f"{where}: must be a list of seconds")
    return times
