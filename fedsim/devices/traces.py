"""Traces: files with measured speeds, bandwidths and availability of real devices, and the device models that use them.

A trace is a folder with one or two tables:

* ``devices.parquet`` has one row per device, sorted by the column ``device``, which is any whole number. The other
  columns are ``seconds_per_step`` (mean duration of a local step), ``down`` and ``up`` (bandwidths for downloads and
  uploads in Mbit/s) and ``period`` (s). Columns may be missing if the values were not measured.
* ``presence.parquet`` must exist if there is a column ``period``. It has one row ``device, online, offline`` for each
  *span* of time online: the device comes online at ``online`` and goes offline at ``offline`` (s). Rows are sorted by
  device and time. Spans of a device do not overlap, and lie within ``[0, period]``. After its period, a device starts
  again at 0. A device without rows is never online. At least one device must have rows.

Other columns are ignored. For each client, a random device is drawn, uniformly with replacement. The client has the
speed, the bandwidths and the availability of this device. ``fedsim traces`` creates such folders from files of FedScale
and FLASH.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import LONGEST_SECONDS, check_bool, check_path
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.event_queue import SHORTEST, Nanoseconds, nanoseconds
from fedsim.core.files import open_plain
from fedsim.core.randomness import Draw, Ids, Randomness
from fedsim.devices.availability import Switching
from fedsim.devices.availability.base import States
from fedsim.devices.compute import Compute
from fedsim.devices.network import BYTES_PER_MEGABIT, Bandwidths, Network

if TYPE_CHECKING:
    import pyarrow as pa

DEVICES, PRESENCE = "devices.parquet", "presence.parquet"
"""The names of the two tables."""

MINIMUM = {"seconds_per_step": SHORTEST, "down": 1e-9, "up": 1e-9, "period": SHORTEST}
"""The optional columns of ``devices.parquet`` with their minimum values. All have the maximum ``LONGEST_SECONDS``."""


@dataclass(frozen=True, eq=False)
class Switches:
    """The times at which devices come online and go offline (switches), within one period of each device.

    The arrays ``[switches]`` contain the switches of all devices, sorted by device and time.
    """

    first: NDArray[np.int64]
    """Index of each device's first switch, and at the end the number of all switches, ``[devices + 1]``."""
    times: Nanoseconds
    """Time of each switch in the period, ``[switches]``."""
    to_online: NDArray[np.bool_]
    """Whether the device comes online at each switch, ``[switches]``."""
    gaps: Nanoseconds
    """Time from each switch to the device's next switch, which may be in the next period, ``[switches]``."""
    period: Nanoseconds
    """Period of each device, ``[devices]``."""
    ever_online: NDArray[np.bool_]
    """Whether each device is ever online, ``[devices]``. If it is and has no switches, it is always online."""

    def ranges(self, devices: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return where the switches of some devices are: the index of the first, and the index after the last."""
        return self.first[devices], self.first[devices + 1]


@dataclass(frozen=True, eq=False)
class Trace:
    """The checked content of a trace."""

    devices: int
    """Number of devices."""
    columns: Mapping[str, NDArray[np.float64]]
    """The optional columns of ``devices.parquet``, if they exist, ``[devices]`` each."""
    switches: Switches | None
    """When devices are online; None if this was not measured."""
    sha256: str
    """Hash of the files."""

    def draw_devices(self, clients: int, randomness: Randomness) -> NDArray[np.int64]:
        """Draw a device for each client, and return its index in the arrays, ``[clients]``."""
        return randomness("trace.device", np.arange(clients)).integers(self.devices)


# ---- device models ----------------------------------------------------------------------------------------


class TraceCompute(Compute):
    """Clients have the speeds of devices in a trace.

    Args:
        path: folder of the trace.
    """

    def __init__(self, path: str | None = None, jitter: float = 0.0, jitter_law: str = "lognormal") -> None:
        super().__init__(jitter, jitter_law)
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
            trace = _load_version(self.path, self.sha256)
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


# ---- reading ----------------------------------------------------------------------------------------------


def load_trace(path: str) -> Trace:
    """Read the trace in a folder. If the files have not changed, later calls return the same object.

    Raises:
        ConfigError: if the folder is not a trace, as described at the top of this module.
    """
    return _load_version(path, _sha256(_read_files(path)))


@lru_cache(maxsize=4)
def _load_version(path: str, sha256: str) -> Trace:
    """Read the trace in a folder, if its files have the given hash.

    Raises:
        ConfigError: if the files have another hash, or the folder is not a trace.
    """
    files = _read_files(path)
    if _sha256(files) != sha256:  # a resumed run needs the trace that it started with
        raise ConfigError(f"path={path}: the trace has changed since the run began")
    return _parse_trace(f"path={path}", files)


def _read_files(path: str) -> dict[str, bytes]:
    """Return the content of the trace's files by name."""
    folder = Path(path)
    if not (folder / DEVICES).is_file():
        raise ConfigError(f"path={path}: must be the folder of a trace, there is no {DEVICES} in it")
    try:
        found = {}
        for name in (DEVICES, PRESENCE):
            if (folder / name).exists():
                with open_plain(folder / name) as file:  # reading a pipe would never end
                    found[name] = file.read()
        return found
    except OSError as error:
        raise ConfigError(f"path={path}: cannot be read: {error.strerror}") from None


def _sha256(files: Mapping[str, bytes]) -> str:
    return hashlib.sha256(b"".join(hashlib.sha256(each).digest() for each in files.values())).hexdigest()


def _parse_trace(source: str, files: Mapping[str, bytes]) -> Trace:
    """Check the files of a trace, and return the trace.

    Args:
        source: the setting with the path, such as ``path=phones``. Error messages begin with it.
        files: content of the files by name.

    Raises:
        ConfigError: if a file is not valid; the message names the file and the error.
    """
    where = f"{source}: {DEVICES}"
    table = _read_table(where, files[DEVICES])
    ids = _read_column(where, table, "device", whole=True)
    if not len(ids):
        raise ConfigError(f"{where}: holds no device")
    _check_rows(where, "device", ids, np.append(False, ids[1:] <= ids[:-1]), "ascending numbers")
    columns = {name: _read_column(where, table, name) for name in MINIMUM if name in table.column_names}
    for name, values in columns.items():
        wrong = (values < MINIMUM[name]) | (values > LONGEST_SECONDS)
        _check_rows(where, name, values, wrong, f">= {MINIMUM[name]:g} and <= {LONGEST_SECONDS:g}")
    if ("period" in columns) != (PRESENCE in files):
        raise ConfigError(f"{where}: the column period and the file {PRESENCE} must both exist, or both be missing")
    switches = None
    if PRESENCE in files:
        where = f"{source}: {PRESENCE}"
        switches = _parse_presence(where, _read_table(where, files[PRESENCE]), ids, columns["period"])
    return Trace(len(ids), columns, switches, _sha256(files))


def _read_table(where: str, content: bytes) -> pa.Table:
    """Read a parquet file. Here and below, ``where`` names the file in error messages."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        return pq.read_table(pa.BufferReader(content))
    except (OSError, pa.ArrowException) as error:
        raise ConfigError(f"{where}: cannot be read as parquet ({error_text(error)})") from None


def _read_column(where: str, table: pa.Table, name: str, whole: bool = False) -> NDArray[Any]:
    """Check a column and return it as float64, or with ``whole`` as int64."""
    import pyarrow as pa

    if name not in table.column_names:
        raise ConfigError(f"{where}: has no column {name} (it has {', '.join(table.column_names) or 'none'})")
    column = table.column(name)
    integer = pa.types.is_integer(column.type)
    if not (integer or (pa.types.is_floating(column.type) and not whole)) or column.null_count:
        got = f"{column.type} with {column.null_count} missing"
        raise ConfigError(f"{where}: {name} must be {'whole ' if whole else ''}numbers, none missing; got {got}")
    read: NDArray[Any] = column.to_numpy()
    if whole:
        _check_rows(where, name, read, read > np.iinfo(np.int64).max, "whole numbers below 2^63")
    values: NDArray[Any] = np.asarray(read, dtype=np.int64 if whole else np.float64)
    _check_rows(where, name, values, ~np.isfinite(values), "finite numbers")
    return values


def _check_rows(where: str, name: str, values: NDArray[Any], wrong: NDArray[np.bool_], allowed: str) -> None:
    """Raise a ConfigError that names the first row that is ``wrong``, if there is one."""
    rows = np.flatnonzero(wrong)
    if len(rows):
        raise ConfigError(f"{where}: {name} is {values[rows[0]]} in row {rows[0]}; allowed: {allowed}")


def _parse_presence(where: str, table: pa.Table, ids: NDArray[np.int64], period: NDArray[np.float64]) -> Switches:
    """Check the table ``presence.parquet``, and convert it to switches.

    Args:
        where: name of the file in error messages.
        table: the table.
        ids: ids of the devices in ``devices.parquet``, ``[devices]``.
        period: period of each device (s), ``[devices]``.
    """
    device = _read_column(where, table, "device", whole=True)
    online, offline = (_read_column(where, table, name) for name in ("online", "offline"))
    if not len(device):
        raise ConfigError(f"{where}: has no rows, so no device would ever be online")
    index = np.minimum(np.searchsorted(ids, device), len(ids) - 1)  # of each row's device in `ids`
    _check_rows(where, "device", device, ids[index] != device, f"the devices in {DEVICES}")
    _check_rows(where, "device", device, np.append(False, device[1:] < device[:-1]), "ascending order")
    _check_rows(where, "online", online, online < 0, ">= 0")
    _check_rows(where, "offline", offline, offline <= online, "later than online")
    _check_rows(where, "offline", offline, offline > period[index], "at most the device's period")
    overlaps = (device[1:] == device[:-1]) & (online[1:] < offline[:-1])  # each row with the row before it
    _check_rows(where, "online", online, np.append(False, overlaps), "not before the last span's end")
    return _to_switches(index, nanoseconds(online), nanoseconds(offline), nanoseconds(period))


def _to_switches(device: NDArray[np.int64], online: Nanoseconds, offline: Nanoseconds, period: Nanoseconds) -> Switches:
    """Convert spans of time online to switches.

    Args:
        device: index of each span's device, ascending, ``[spans]``.
        online: start of each span, ``[spans]``.
        offline: end of each span, ``[spans]``.
        period: period of each device, ``[devices]``.
    """
    is_positive = online < offline  # rounding to nanoseconds may have made a span empty
    device, online, offline = device[is_positive], online[is_positive], offline[is_positive]
    ever_online = np.zeros(len(period), dtype=np.bool_)
    ever_online[device] = True
    # Each span gives two switches. The end of a period is time 0 of the next period.
    owner = np.concatenate([device, device])  # the device of each switch
    times = np.concatenate([online, offline % period[device]])
    to_online = np.repeat([True, False], len(device))
    order = np.lexsort((times, owner))
    owner, times, to_online = owner[order], times[order], to_online[order]
    # If a span begins when another span ends, the device stays online, so both switches are removed.
    pairs = np.flatnonzero((owner[1:] == owner[:-1]) & (times[1:] == times[:-1]))
    removed = np.concatenate([pairs, pairs + 1])
    owner, times, to_online = (np.delete(each, removed) for each in (owner, times, to_online))
    first = np.searchsorted(owner, np.arange(len(period) + 1))
    next_switch = np.arange(1, len(owner) + 1)
    is_last = first[owner + 1] == next_switch  # the device's last switch is followed by its first in the next period
    next_switch[is_last] = first[owner[is_last]]
    gaps = times[next_switch] - times + np.where(is_last, period[owner], 0)
    return Switches(first, times, to_online, gaps, period, ever_online)


# ---- writing ----------------------------------------------------------------------------------------------


def write_trace(
    out: Path, columns: Mapping[str, NDArray[Any]], presence: Mapping[str, NDArray[Any]] | None, overwrite: bool = False
) -> None:
    """Write a trace to a folder. After an error, the folder is unchanged.

    Args:
        out: the folder, which is created.
        columns: the columns of ``devices.parquet``, ``[devices]`` each, without the column ``device``, which will be 0,
            1, 2 and so on.
        presence: the columns of ``presence.parquet``; None if there is no such file.
        overwrite: replace an existing trace.

    Raises:
        ConfigError: if ``out`` may not be written to, or the columns are not valid.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    check_out(out, overwrite)
    tables = {DEVICES: {"device": np.arange(len(next(iter(columns.values())))), **columns}}
    if presence is not None:
        tables[PRESENCE] = dict(presence)
    files = {}
    for name, table in tables.items():
        buffer = pa.BufferOutputStream()
        pq.write_table(pa.table(table), buffer)
        files[name] = buffer.getvalue().to_pybytes()
    _parse_trace(f"--out={out}", files)  # raises ConfigError if the columns are not valid
    try:
        _replace_folder(out, files)
    except OSError as error:
        raise ConfigError(f"--out={out}: cannot be written: {error.strerror}") from None


def _replace_folder(out: Path, files: Mapping[str, bytes]) -> None:
    """Write files to a new folder, and then rename it to ``out``. After an error, an existing ``out`` is unchanged."""
    out.parent.mkdir(parents=True, exist_ok=True)
    draft = Path(tempfile.mkdtemp(prefix=f".{out.name}.", suffix=".draft", dir=out.parent))
    old = draft.with_suffix(".old")
    try:
        for name, content in files.items():
            (draft / name).write_bytes(content)
        draft.chmod(0o755)  # mkdtemp creates folders that only their owner can read
        if out.exists():
            os.replace(out, old)
        try:
            os.replace(draft, out)
        except BaseException:
            if old.exists():
                os.replace(old, out)
            raise
        shutil.rmtree(old, ignore_errors=True)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def check_out(out: Path, overwrite: bool) -> None:
    """Check that a trace can be written to the folder ``out``.

    Raises:
        ConfigError: if ``out`` exists, unless it is a trace and ``overwrite`` is True.
    """
    if not out.exists() and not out.is_symlink():
        return
    is_trace = out.is_dir() and all(each.name in (DEVICES, PRESENCE) and each.is_file() for each in out.iterdir())
    if out.is_symlink() or not is_trace:
        raise ConfigError(f"--out={out}: exists and is no trace; give a new folder")
    if not overwrite:
        raise ConfigError(f"--out={out}: exists; give a new folder, or add --overwrite")
