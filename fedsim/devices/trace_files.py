"""Reads traces: files with measured speeds, bandwidths and availability of real devices.

A trace is a folder with one or two tables:

* ``devices.parquet`` has one row per device, sorted by the column ``device``, which is any whole number. The other
  columns are ``seconds_per_step`` (mean duration of a local step), ``down`` and ``up`` (bandwidths for downloads and
  uploads in Mbit/s), ``period`` (s), ``startup`` (fixed seconds per task), ``gflops`` (10^9 FLOP/s, in place of
  ``seconds_per_step``), ``train_watts``, ``idle_watts``, ``online_probability``, and those of
  :mod:`fedsim.devices.step_terms`. Columns may be missing if the values were not measured, and those of watts may
  have gaps.
* ``presence.parquet`` must exist if there is a column ``period``. It has one row ``device, online, offline`` for each
  *span* of time online: the device comes online at ``online`` and goes offline at ``offline`` (s). Rows are sorted by
  device and time. Spans of a device do not overlap, and lie within ``[0, period]``. After its period, a device starts
  again at 0. A device without rows is never online. At least one device must have rows.

A column ``edge`` names each device's edge server, for ``edges.by=trace``.
Other columns are ignored. A parquet table may be a folder of parts. ``fedsim traces`` creates traces from files of
FedScale and FLASH.

The tables may also be CSV or Excel files, such as ``devices.csv``. There, devices may have any names, and rows any
order; so they may in parquet files whose devices are texts. Without presence, the column ``device`` is optional, and
the trace may be the file itself.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import LONGEST_SECONDS
from fedsim.core.disk.files import open_plain
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.event_queue import SHORTEST, Nanoseconds, nanoseconds
from fedsim.core.messages.repeats import run_warnings
from fedsim.core.randomness import Randomness
from fedsim.data.limits import COPIES_OF_TEXT, check_fits
from fedsim.devices.step_terms import MEASURED_RULE, TERMS
from fedsim.devices.written_traces import WATTS, Place, read_written_tables, used_columns

if TYPE_CHECKING:
    import pyarrow as pa

DEVICES, PRESENCE = "devices.parquet", "presence.parquet"
"""The names of the two tables."""

SUFFIXES = (".parquet", ".csv", ".tsv", ".txt", ".xlsx")
"""The kinds of tables, the preferred one first."""

PROBABILITY = "online_probability"
"""The column with the probability that a device is online in a slot."""

MINIMUM = {"seconds_per_step": SHORTEST, "down": 1e-9, "up": 1e-9, "period": SHORTEST, "startup": 0.0, "gflops": 1e-9}
MINIMUM |= dict.fromkeys((*WATTS, *TERMS.values(), PROBABILITY), 0.0)
"""The optional columns of ``devices.parquet`` with their minimum values. The maximum is ``LONGEST_SECONDS``, or 1."""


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
    names: Sequence[str] | None = None
    """The column ``device`` as texts; None if there is none."""
    numbers: Sequence[int] = ()
    """The number of each device's row in the file."""

    def draw_devices(self, clients: int, randomness: Randomness) -> NDArray[np.int64]:
        """Draw a device for each client, and return its index in the arrays, ``[clients]``."""
        return randomness("trace.device", np.arange(clients)).integers(self.devices)


def load_trace(path: str) -> Trace:
    """Read the trace in a folder. If the files have not changed, later calls return the same object.

    Raises:
        ConfigError: if the folder is not a trace, as described at the top of this module.
    """
    return load_version(path, _sha256(_read_files(path)))


def load_version(path: str, sha256: str) -> Trace:
    """Read the trace in a folder, if its files have the given hash.

    Raises:
        ConfigError: if the files have another hash, or the folder is not a trace.
    """
    trace, warned = _cached_version(path, sha256)
    for text in warned:  # for a later run or cell
        warn_once(text)
    return trace


@lru_cache(maxsize=4)
def _cached_version(path: str, sha256: str) -> tuple[Trace, Iterable[str]]:
    with run_warnings() as warned:
        return _read_version(path, sha256), warned


def _read_version(path: str, sha256: str) -> Trace:
    files = _read_files(path)
    if _sha256(files) != sha256:  # a resumed run needs the trace that it started with
        raise ConfigError(f"path={path}: the trace has changed since the run began")
    tables = _find_tables(path)
    places = [_place(path, each) for each in tables]
    if tables[0].suffix == ".parquet":
        read = [read_parquet(where, parts) for where, parts in zip(places, files, strict=True)]
        if tables[0].is_dir() or not any(
            each.name == "device" and "string" in str(each.type) for each in read[0][1].schema
        ):
            return parse_trace(read, sha256)
    return parse_trace(read_written_tables(places, tables, MINIMUM), sha256)


def read_edges(path: str) -> NDArray[Any] | None:
    """Return the column ``edge`` of a trace, as numbers or texts, ``[devices]``; None if there is none.

    Raises:
        ConfigError: if a device has no edge.
    """
    import pandas as pd

    from fedsim.data.tables.reading.one_file import read_file

    table = _find_tables(path)[0]
    parts = _parts(table)
    tables = [read_file(each, verbatim=["device"], where=f"path={path}", expected=MINIMUM) for each in parts]
    if any(each.find("edge") is None for each in tables):
        return None
    column = pd.concat([each.frame[each.find("edge")] for each in tables])
    texts = column.astype(str).str.strip()
    if (missing := (column.isna() | (texts == "")).to_numpy()).any():
        raise ConfigError(f"path={path}: row {load_trace(path).numbers[missing.argmax()]} has no edge; fill it in")
    return np.asarray(column) if column.dtype.kind in "fiu" else np.asarray(texts, dtype=str)


def read_measured_rule(path: str) -> str | None:
    """Return the name of the local rule whose steps a calibration's table has; None for other tables."""
    from fedsim.data.tables.reading.one_file import read_file

    file = _find_tables(path)[0]
    if file.suffix == ".parquet":
        return None
    table = read_file(file, verbatim=["device", MEASURED_RULE], where=f"path={path}", expected=MINIMUM)
    if table.find(MEASURED_RULE) is not None:
        return str(table.column(MEASURED_RULE).iloc[0])
    return None


def _find_tables(path: str) -> list[Path]:
    """Return the table of the devices, and that of their presence if there is one."""
    folder = Path(path)
    if folder.suffix.lower() in SUFFIXES and (folder.is_file() or folder.name == DEVICES):
        return [folder]
    by_name = {each.name.lower(): each for each in sorted(folder.glob("*"), reverse=True)}
    for suffix in SUFFIXES:
        if f"devices{suffix}" in by_name:
            others = [suffix] if suffix == ".parquet" else [suffix, *SUFFIXES[1:]]
            presence = [by_name[f"presence{each}"] for each in others if f"presence{each}" in by_name]
            return [by_name[f"devices{suffix}"], *presence[:1]]
    raise ConfigError(f"path={path}: must be the folder of a trace, there is no {DEVICES} or devices.csv in it")


def _place(path: str, table: Path) -> str:
    """Return the name of a trace's table in messages."""
    return f"path={path}" if table == Path(path) else f"path={path}: {table.name}"


def _parts(table: Path) -> list[Path]:
    return sorted(table.glob("[!._]*.parquet")) if table.is_dir() else [table]


def _check_size(where: str, table: Path) -> None:
    """Reject a table whose size shows that it does not fit into memory."""
    size = sum(part.stat().st_size for part in _parts(table))
    if table.suffix.lower() == ".parquet":
        check_fits(where, "its columns", size)
    else:  # a workbook is packed text
        check_fits(where, f"{size / 1e9:.1f} GB of text", COPIES_OF_TEXT * size)


def _read_files(path: str) -> list[list[bytes]]:
    """Return the content of each table of a trace, as a list of its parts."""
    try:
        tables = _find_tables(path)
        for table in tables:
            _check_size(_place(path, table), table)
        found: list[list[bytes]] = []
        for table in tables:
            found.append([])
            for part in _parts(table):
                with open_plain(part) as file:  # reading a pipe would never end
                    found[-1].append(file.read())
        return found
    except OSError as error:
        raise ConfigError(f"path={path}: cannot be read: {error.strerror}") from None


def _sha256(files: Sequence[Sequence[bytes]]) -> str:
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for each in files for part in each)).hexdigest()


def parse_trace(tables: Sequence[tuple[Place, pa.Table]], sha256: str) -> Trace:
    """Check the tables of a trace, and return the trace.

    Args:
        tables: the devices, and their presence if it is known.
        sha256: the hash of the files.

    Raises:
        ConfigError: if a table is not valid; the message names the file and the error.
    """
    (where, table), *presence = tables
    ids = _read_column(where, table, "device", whole=True)
    if not len(ids):
        raise ConfigError(f"{where}: holds no device")
    _check_rows(where, "device", ids, np.append(False, ids[1:] <= ids[:-1]), "ascending numbers")
    found = used_columns(where.name, [name for name in MINIMUM if name in table.column_names])
    columns = {name: _read_column(where, table, name) for name in found}
    for name, values in columns.items():
        maximum = 1 if name == PROBABILITY else LONGEST_SECONDS
        wrong = (values < MINIMUM[name]) | (values > maximum)
        _check_rows(where, name, values, wrong, f">= {MINIMUM[name]:g} and <= {maximum:g}")
    if ("period" in columns) != bool(presence):
        raise ConfigError(
            f"{where}: the column period and the table presence must both exist, or both be missing; for a trace with "
            "both, give its folder as the path"
        )
    switches = _parse_presence(*presence[0], ids, columns["period"]) if presence else None
    if where.rows is None:
        return Trace(len(ids), columns, switches, sha256, tuple(map(str, ids.tolist())), range(len(ids)))
    return Trace(len(ids), columns, switches, sha256, where.names, where.rows.tolist())


def read_parquet(where: str, parts: Sequence[bytes]) -> tuple[Place, pa.Table]:
    """Read a parquet table from its parts. Here and below, ``where`` names the file in error messages."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        return Place(where), pa.concat_tables([pq.read_table(pa.BufferReader(each)) for each in parts])
    except (OSError, pa.ArrowException) as error:
        raise ConfigError(f"{where}: cannot be read as parquet ({error_text(error)})") from None


def _read_column(where: Place, table: pa.Table, name: str, whole: bool = False) -> NDArray[Any]:
    """Check a column and return it as float64, or with ``whole`` as int64."""
    import pyarrow as pa

    if name not in table.column_names:
        raise ConfigError(f"{where}: has no column {name} (it has {', '.join(table.column_names) or 'none'})")
    column = table.column(name)
    integer = pa.types.is_integer(column.type)
    if not (integer or (pa.types.is_floating(column.type) and not whole)) or (column.null_count and name not in WATTS):
        got = f"{column.type} with {column.null_count} missing"
        raise ConfigError(f"{where}: {name} must be {'whole ' if whole else ''}numbers, none missing; got {got}")
    read: NDArray[Any] = column.to_numpy()
    if whole:
        _check_rows(where, name, read, read > np.iinfo(np.int64).max, "whole numbers below 2^63")
    values: NDArray[Any] = np.asarray(read, dtype=np.int64 if whole else np.float64)
    _check_rows(where, name, values, np.isinf(values) if name in WATTS else ~np.isfinite(values), "finite numbers")
    return values


def _check_rows(where: Place, name: str, values: NDArray[Any], wrong: NDArray[np.bool_], allowed: str) -> None:
    """Raise a ConfigError that names the first row that is ``wrong``, if there is one."""
    rows = np.flatnonzero(wrong)
    if len(rows):
        row = rows[0] if where.rows is None else where.rows[rows[0]]
        raise ConfigError(f"{where}: {name} is {values[rows[0]]} in row {row}; allowed: {allowed}")


def _parse_presence(where: Place, table: pa.Table, ids: NDArray[np.int64], period: NDArray[np.float64]) -> Switches:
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
