"""``fedsim traces``: converts device files of other simulators to traces (:mod:`fedsim.devices.trace_files`).

The modules of :mod:`fedsim.devices.converters` describe and read the files.

The two files of a simulator describe different devices, and not equally many. The trace has the devices of the file
with times online. The n-th device gets the speeds of the n-th device in the other file. If that file has fewer devices,
its devices are used several times.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_int
from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import override
from fedsim.core.messages.terminal import print_wrapped
from fedsim.devices.converters.devices import Presence
from fedsim.devices.converters.fedscale import read_behaviour, read_capacity
from fedsim.devices.converters.flash import read_speeds, read_states
from fedsim.devices.trace_writing import check_out, write_trace


def fedscale(
    capacity: str | None, behaviour: str | None, out: str, unpickle: bool, batch_size: int, overwrite: bool
) -> int:
    """Convert FedScale's files to a trace, and return the exit status.

    Args:
        capacity: path of ``client_device_capacity``, or None.
        behaviour: path of ``client_behave_trace``, or None.
        out: folder to write the trace to.
        unpickle: must be True: the user confirms that the source of the files is trusted. They are pickles, which can
            contain code. fedsim accepts only plain data in them, and this flag is a second protection.
        batch_size: examples in a local step, from which its duration is computed.
        overwrite: replace an existing trace.

    Raises:
        ConfigError: if an argument is wrong, or a file has another format.
    """
    _require_one({"--capacity": capacity, "--behaviour": behaviour})
    check_int("--batch-size", batch_size, minimum=1)
    check_out(Path(out), overwrite)
    if not unpickle:
        raise ConfigError(
            f"{capacity or behaviour}: is a pickle, which can contain code; if you trust its source, add --unpickle "
            "(only plain data are accepted even then)"
        )
    columns = {} if capacity is None else read_capacity(capacity, batch_size)
    return _write(out, columns, None if behaviour is None else read_behaviour(behaviour), overwrite)


def flash(speeds: str | None, states: str | None, out: str, overwrite: bool) -> int:
    """Convert FLASH's files to a trace, and return the exit status.

    Args:
        speeds: path of ``speed_distri.json``, or None.
        states: path of ``state_traces.json``, or None.
        out: folder to write the trace to.
        overwrite: replace an existing trace.

    Raises:
        ConfigError: if an argument is wrong, or a file has another format.
    """
    _require_one({"--speeds": speeds, "--states": states})
    check_out(Path(out), overwrite)
    columns = {} if speeds is None else read_speeds(speeds)
    return _write(out, columns, None if states is None else read_states(states), overwrite)


def _require_one(files: Mapping[str, str | None]) -> None:
    """Check that at least one file is given. ``files`` has the paths by the names of their options."""
    if all(path is None for path in files.values()):
        raise ConfigError(f"{', '.join(files)}: give at least one of the two files")


def _write(out: str, columns: Mapping[str, NDArray[np.float64]], presence: Presence | None, overwrite: bool) -> int:
    """Write a trace, print what it contains and a command that uses it, and return the exit status.

    Args:
        out: the folder.
        columns: columns of ``devices.parquet`` by name: ``seconds_per_step`` (s), ``down`` and ``up`` (Mbit/s).
        presence: when devices are online; None if this is unknown.
        overwrite: replace an existing trace.
    """
    devices = dict(columns)
    times_online: dict[str, NDArray[Any]] | None = None
    summary = ""
    if presence is not None:
        # np.resize repeats the speeds, or leaves some out, so that each device with times online has some.
        devices = {name: np.resize(values, len(presence.periods)) for name, values in columns.items()}
        devices["period"] = np.array(presence.periods)
        device, online, offline = np.array(presence.rows, dtype=np.float64).reshape(-1, 3).T
        times_online = {"device": device.astype(np.int64), "online": online, "offline": offline}
        seconds_online = np.bincount(times_online["device"], offline - online, len(presence.periods))
        summary = f"a device is online {(seconds_online / devices['period']).mean():.1%} of the time"
        if presence.ignored:
            summary += f"; {presence.ignored} devices ignored: never online, or a message cannot be read"
    write_trace(Path(out), devices, times_online, overwrite)
    print_wrapped(f"{out}: {len(next(iter(devices.values())))} devices with {', '.join(devices)}")
    if summary:
        print_wrapped(summary)
    group_of = {"seconds_per_step": "compute", "down": "network", "period": "availability"}
    groups = [group for column, group in group_of.items() if column in devices]
    print_wrapped(
        "use it: fedsim run " + " ".join(f"{group}=trace {override(f'{group}.path', out)}" for group in groups)
    )
    return 0
