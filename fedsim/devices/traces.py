"""The device models that use a trace of real devices (:mod:`fedsim.devices.trace_files`).

For each client, a random device is drawn, uniformly with replacement. The client has the speed, the bandwidths and the
availability of this device.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_bool, check_path
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import Nanoseconds
from fedsim.core.randomness import Draw, Ids, Randomness
from fedsim.devices.availability import Switching
from fedsim.devices.availability.base import States
from fedsim.devices.compute import Compute
from fedsim.devices.network import BYTES_PER_MEGABIT, Bandwidths, Network
from fedsim.devices.trace_files import Switches, Trace, load_trace, load_version


class TraceCompute(Compute):
    """Clients have the speeds of devices in a trace.

    Args:
        path: folder of the trace.
    """

    def __init__(
        self, path: str | None = None, jitter: float = 0.0, jitter_law: str = "lognormal", **more: float
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.path, self._trace = _configured_trace(path, "seconds_per_step")
        self.sha256 = self._trace.sha256

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return self._trace.columns["seconds_per_step"][self._trace.draw_devices(clients, self._randomness)]


class TraceNetwork(Network):
    """Clients have the bandwidths of devices in a trace.

    Args:
        path: folder of the trace.
        latency: seconds before the first byte arrives; not part of the trace.
    """

    def __init__(self, path: str | None = None, latency: float = 0.05) -> None:
        super().__init__(latency)
        self.path, self._trace = _configured_trace(path, "down", "up")
        self.sha256 = self._trace.sha256

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        devices, columns = self._trace.draw_devices(clients, randomness), self._trace.columns
        return columns["down"][devices] * BYTES_PER_MEGABIT, columns["up"][devices] * BYTES_PER_MEGABIT


class TraceAvailability(Switching):
    """Clients are online at the same times as devices in a trace, which are repeated after the device's period.

    The trace is not an attribute of the object, so that checkpoints do not contain it.

    Args:
        path: folder of the trace.
        shift: whether each client starts at a random point of its device's period. Otherwise all clients start at the
            beginning, so that they have the same time of day.
    """

    def __init__(self, path: str | None = None, shift: bool = False) -> None:
        self.path, trace = _configured_trace(path, "period")
        self.sha256 = trace.sha256
        self.shift = check_bool("shift", shift)

    def _reload(self) -> tuple[Trace, Switches]:
        """Return the trace, which must be the same when a run is resumed.

        Raises:
            ConfigError: if the files have changed since the start of the run.
        """
        try:
            trace = load_version(self.path, self.sha256)
        except ConfigError as error:
            raise ConfigError(f"availability.{error}") from None
        assert trace.switches is not None
        return trace, trace.switches

    @override
    def first_switches(self, ids: Ids) -> tuple[States, Nanoseconds]:
        trace, switches = self._reload()
        self._devices = trace.draw_devices(len(ids), self._randomness)
        period = switches.period[self._devices]
        start = np.zeros(len(ids), dtype=np.int64)  # the point of its device's period at which each client starts
        if self.shift:
            start = np.floor(self._randomness("trace.shift", ids).uniform() * period).astype(np.int64)
        # These results are right for clients whose device never switches. For all others they are replaced below.
        online, times = switches.ever_online[self._devices], np.full(len(ids), self.NEVER)
        self._first_switch = np.zeros(len(ids), dtype=np.int64)  # number among the switches of the client's device
        first, end = switches.ranges(self._devices)
        switching = np.flatnonzero(first < end)
        first, end, start, period = first[switching], end[switching], start[switching], period[switching]
        switch = _first_later(switches.times, first, end, start)
        in_next_period = switch == end  # all switches of the device are before the start
        switch = np.where(in_next_period, first, switch)
        online[switching] = ~switches.to_online[switch]  # the state before the switch
        times[switching] = switches.times[switch] + np.where(in_next_period, period, 0) - start
        self._first_switch[switching] = switch - first
        return online, times

    @override
    def durations(self, ids: Ids, nth: NDArray[np.int64], online: States) -> Nanoseconds:
        _, switches = self._reload()
        first, end = switches.ranges(self._devices[ids])
        number = (self._first_switch[ids] + nth - 1) % (end - first)  # of this switch, in the period of the device
        return switches.gaps[first + number]


def _first_later(times: Nanoseconds, first: Ids, end: Ids, than: Nanoseconds) -> Ids:
    """Return the index of the first time later than ``than`` in each of ``k`` ranges of an array.

    This is a binary search in all ranges at once.

    Args:
        times: the array, ascending within each range.
        first: index at which each range begins, ``[k]``.
        end: index after each range, ``[k]``; this is the result for a range without a later time.
        than: a time for each range, ``[k]``.
    """
    low, high = first, end  # each result is between these, and found when they are equal
    while (searching := low < high).any():
        middle = (low + high) // 2
        is_later = times[np.minimum(middle, len(times) - 1)] > than
        low, high = np.where(searching & ~is_later, middle + 1, low), np.where(searching & is_later, middle, high)
    return low


def _configured_trace(path: str | None, *needed: str) -> tuple[str, Trace]:
    """Return the setting ``path`` with ``~`` expanded, and the trace in this folder.

    Raises:
        ConfigError: if there is no trace, or it lacks one of the ``needed`` columns.
    """
    if path is None:
        raise ConfigError("path=null: give the folder of a trace; `fedsim traces --help` says how to make one")
    path = str(check_path("path", path))
    trace = load_trace(path)
    missing = [name for name in needed if name not in trace.columns]
    if missing:
        name = "presence" if missing == ["period"] else " or ".join(missing)
        raise ConfigError(f"path={path}: this trace has no {name}, only {', '.join(trace.columns) or 'device'}")
    return path, trace
