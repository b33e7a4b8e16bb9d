"""The device models that use a trace of real devices (:mod:`fedsim.devices.trace_files`).

Each client gets the device with its name, or else a random one, uniformly with replacement; the setting ``match`` has
other rules. The client has the speed, the bandwidths and the availability of this device.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_bool, check_path, normal_name
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.event_queue import Nanoseconds
from fedsim.core.randomness import Draw, Ids, Randomness
from fedsim.core.spellings import warn_of_similar_names
from fedsim.devices.availability import Slotted, Switching
from fedsim.devices.availability.base import States
from fedsim.devices.flop_compute import FlopCompute
from fedsim.devices.names import ClientNames, positions_of
from fedsim.devices.network import BYTES_PER_MEGABIT, Bandwidths, Network
from fedsim.devices.step_terms import PLAIN, TERMS, extra_seconds, rule_name, untimed
from fedsim.devices.trace_files import (
    PROBABILITY,
    Switches,
    Trace,
    load_trace,
    load_version,
    read_edges,
    read_measured_rule,
)
from fedsim.devices.written_traces import WATTS


class _Matching:
    """Gives each client a row of a trace, according to the setting ``match``."""

    path: str
    sha256: str
    match: bool | str | None = None
    _match_of_table: bool | str | None = None
    """The setting ``match`` of another model that reads the same table."""
    _client_names: tuple[str, ...] | None = None
    _speeds_drawn_by: Ids | None = None
    """As in :class:`~fedsim.devices.compute.Compute`."""

    @property
    def _rule(self) -> bool | str | None:
        return self._match_of_table if self.match is None else self.match

    def assigns_rows(self) -> bool:
        """Return whether each client has its own row, and not a random one."""
        return bool(self._rule) or self._client_names is not None

    def use_client_names(self, names: ClientNames) -> None:
        """Store the names that clients have in the data, if rows may be found by them; called before ``prepare``."""
        self._client_names = None
        if self._rule not in (False, "position") and load_trace(self.path).names is not None:
            self._client_names = names()

    def edge_names(self, group: str, clients: int, randomness: Randomness) -> NDArray[Any] | None:
        """Return each client's value in the column ``edge``, ``[clients]``; None if the trace has no such column."""
        names = read_edges(self.path)
        return None if names is None else names[self._rows(group, load_trace(self.path), clients, randomness)]

    def matches_by_position(self) -> bool:
        """Return whether client i gets row i."""
        return self._rule == "position" or (self._rule is True and self._client_names is None)

    def _rows(self, group: str, trace: Trace, clients: int, randomness: Randomness) -> NDArray[np.int64]:
        """Return the position of each client's row, ``[clients]``; ``group`` is for messages."""
        from fedsim.data.summary import shown

        if not self.assigns_rows():
            drawn = trace.draw_devices(clients, randomness)
            return drawn if self._speeds_drawn_by is None else drawn[self._speeds_drawn_by]
        where, names = f"{group}.path={self.path}", self._client_names
        if self.matches_by_position():
            if self._rule is True and min(numbered := positions_of(map(str, range(clients)), trace.names or ())) >= 0:
                return np.array(numbered)
            line = f"{where}: has {trace.devices} rows for {clients} clients"
            if trace.devices < clients:
                raise ConfigError(f"{line}; add rows, or set clients={trace.devices}")
            if trace.devices > clients:
                warn_once(f"{line}; only the first {clients} are used")
            return np.arange(clients)
        remedy = f"or set {group}.match=position, or {group}.match=false for random rows"
        if trace.names is None:
            raise ConfigError(f"{where}: has no column device with the names of the clients; add it, {remedy}")
        wanted = names or tuple(map(str, range(clients)))
        rows = np.array(positions_of(wanted, trace.names))
        if rows.min() < 0:
            name = shown(wanted[rows.argmin()])
            why = "" if names else " (clients only have names with partition=natural or partition=file)"
            raise ConfigError(f"{where}: no row has the client '{name}' in the column device{why}; add one, {remedy}")
        devices = list(map(normal_name, trace.names))
        counts = Counter(devices)
        if repeated := [devices[row] for row in rows.tolist() if counts[devices[row]] > 1]:
            name = repeated[0]
            first, *_, last = (number for number, each in zip(trace.numbers, devices, strict=True) if each == name)
            raise ConfigError(f"{where}: rows {first} and {last} have '{shown(name)}' as device; give each one row")
        return rows


class TraceCompute(FlopCompute, _Matching):
    """Clients have the speeds of devices in a trace: seconds per step, or GFLOP/s.

    Args:
        path: table of the devices, or folder of the trace.
        match: which row a client gets: ``name`` for the row whose column ``device`` has its name; ``position`` for row
            i of client i; False for a random one. None is ``name`` if the table names the clients, otherwise False;
            it is rejected if the table has one other name for each named client. True is ``name`` if both have names or
            numbers, otherwise ``position``.
    """

    _caveat = ""

    def __init__(
        self,
        path: str | None = None,
        jitter: float = 0.0,
        jitter_law: str = "lognormal",
        *,
        match: bool | str | None = None,
        **more: Any,
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.path, self._trace = _configured_trace(path)
        if not self.counts_flops:
            _require(self.path, self._trace, "seconds_per_step")
        self.sha256, self.match = self._trace.sha256, _check_match(match)

    @property
    @override
    def counts_flops(self) -> bool:
        return "gflops" in self._trace.columns

    @override
    def unused_settings(self) -> dict[str, str]:
        unused = () if self.counts_flops else ("compute.flops", "compute.overhead")
        return super().unused_settings() | dict.fromkeys(unused, "with a table of seconds_per_step")

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        if "startup" in self._trace.columns:
            self._startup = self.startup + self._column("startup", clients)

    def use_local_rule(self, terms: Collection[str], gradients_per_step: int) -> None:
        """Add the time of a rule's terms to the steps, as far as the table has it; called once after ``prepare``."""
        from fedsim.data.summary import shown

        if self.counts_flops:
            return
        names, clients = self._trace.columns.keys() & TERMS.values(), len(self.seconds_per_step)
        extra = extra_seconds(terms, {name: self._column(name, clients) for name in names})
        self.seconds_per_step = self.seconds_per_step + extra / max(gradients_per_step, 1)
        measured, lacking = read_measured_rule(self.path), rule_name(untimed(terms, names))
        self._caveat = ""
        if measured is not None and measured != lacking:
            which = "" if measured == PLAIN else f" ({shown(measured)})"
            self._caveat = (
                f"compute.path={self.path}: has no time for steps with {lacking}, so the times are those of the "
                f"measured local rule{which}; deploy this method and calibrate on it"
            )

    @override
    def caveat(self) -> str:
        return self._caveat

    def _column(self, name: str, clients: int) -> NDArray[np.float64]:
        if name not in self._trace.columns:
            return np.full(clients, np.nan)
        return self._trace.columns[name][self._rows("compute", self._trace, clients, self._randomness)]

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        if self.counts_flops:
            return super().draw_seconds_per_step(clients, draw)
        return self._column("seconds_per_step", clients)

    @override
    def draw_gflops(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return self._column("gflops", clients)

    @override
    def watts(self) -> tuple[NDArray[np.float64], NDArray[np.float64]] | None:
        if self._trace.columns.keys().isdisjoint(WATTS):
            return None
        training, idle = (self._column(name, len(self.seconds_per_step)) for name in WATTS)
        if (wrong := training <= idle).any():
            client = int(wrong.argmax())
            row = self._trace.numbers[self._rows("compute", self._trace, len(wrong), self._randomness)[client]]
            raise ConfigError(
                f"compute.path={self.path}: train_watts is {training[client]:g} in row {row}; it must be above the "
                f"idle_watts of {idle[client]:g}, which it includes"
            )
        return training, idle

    @override
    def device_names(self) -> NDArray[Any] | None:
        if not self.assigns_rows() or self._trace.names is None:
            return None
        rows = self._rows("compute", self._trace, len(self.seconds_per_step), self._randomness)
        return np.array(self._trace.names, dtype=object)[rows]


class TraceNetwork(_Matching, Network):
    """Clients have the bandwidths of devices in a trace.

    Args:
        path: table of the devices, or folder of the trace.
        latency: seconds before the first byte arrives; not part of the trace.
        match: which row a client gets, as in ``compute=trace``.
    """

    def __init__(
        self,
        path: str | None = None,
        latency: float = 0.05,
        *,
        match: bool | str | None = None,
        server_in: float | None = None,
        server_out: float | None = None,
    ) -> None:
        super().__init__(latency, server_in=server_in, server_out=server_out)
        self.path, self._trace = _configured_trace(path, "down", "up")
        self.sha256, self.match = self._trace.sha256, _check_match(match)

    @override
    def bandwidths(self, clients: int, randomness: Randomness) -> Bandwidths:
        devices, columns = self._rows("network", self._trace, clients, randomness), self._trace.columns
        return columns["down"][devices] * BYTES_PER_MEGABIT, columns["up"][devices] * BYTES_PER_MEGABIT


class TraceAvailability(_Matching, Switching):
    """Clients are online at the same times as devices in a trace, which are repeated after the device's period.

    The trace is not an attribute of the object, so that checkpoints do not contain it.

    Args:
        path: folder of the trace.
        shift: whether each client starts at a random point of its device's period. Otherwise all clients start at the
            beginning, so that they have the same time of day.
        match: which row a client gets, as in ``compute=trace``.
    """

    def __init__(self, path: str | None = None, shift: bool = False, *, match: bool | str | None = None) -> None:
        self.path, trace = _configured_trace(path, "period")
        self.sha256, self.match = trace.sha256, _check_match(match)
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
        self._devices = self._rows("availability", trace, len(ids), self._randomness)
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


class TraceBernoulli(_Matching, Slotted):
    """In every slot, each client is online with the ``online_probability`` of its device in a table.

    Args:
        path: table of the devices, or folder of the trace.
        slot: seconds per slot, or ``round`` for a new draw in each round.
        match: which row a client gets, as in ``compute=trace``.
    """

    def __init__(self, path: str | None = None, slot: float | str = 60.0, *, match: bool | str | None = None) -> None:
        super().__init__(slot)
        self.path, trace = _configured_trace(path, PROBABILITY)
        self.sha256, self.match = trace.sha256, _check_match(match)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        trace = load_version(self.path, self.sha256)
        self.long_run_share = trace.columns[PROBABILITY][self._rows("availability", trace, clients, randomness)]
        if not self.long_run_share.any():
            raise ConfigError(
                f"availability.path={self.path}: {PROBABILITY} is 0 for all {clients} clients, so none is ever online; "
                "give their devices a probability above 0"
            )
        super().prepare(clients, randomness)

    @override
    def states(self, ids: Ids, slot_number: int, before: States | None) -> States:
        assert self.long_run_share is not None
        return self.uniform(ids, slot_number) <= self.long_run_share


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
    warn_of_similar_names(f"path={path}", trace.names or ())  # here, because only the first run parses the files
    _require(path, trace, *needed)
    return path, trace


def _require(path: str, trace: Trace, *needed: str) -> None:
    missing = [name for name in needed if name not in trace.columns]
    if missing:
        name = "presence" if missing == ["period"] else " or ".join(missing)
        text = f"path={path}: this trace has no {name}, only {', '.join(trace.columns) or 'device'}"
        if name == "presence" and PROBABILITY in trace.columns:
            text += "; for these probabilities, set availability=trace_bernoulli"
        raise ConfigError(text)


def _check_match(match: Any) -> bool | str | None:
    if not isinstance(match, bool | str | None) or match not in (None, False, True, "position", "name"):
        raise ConfigError(f"match={match}: must be false for random rows, position, name, or true for either")
    return match
