"""Reads the device files of FLASH.

FLASH (Yang et al. 2021, arXiv:2006.06983; github.com/PKU-Chengxu/FLASH), both JSON:

* ``models/speed_distri.json``: ``{id: {"down_u": kB/s, "down_sigma": ..., "up_u": kB/s, "up_sigma": ...}}``. FLASH
  does not name the unit, but divides bytes / 1024 by these numbers. Here the same numbers mean kB of 1000 bytes. Only
  the means ``down_u`` and ``up_u`` are used.
* ``data/state_traces.json``: ``{id: {"messages": "2020-01-29 12:00:00\\tscreen_lock\\n...", ...}}``. A device is online
  while it is locked, on Wi-Fi and charged, and its trace repeats after its last message. Time 0 is 2020-01-02 00:00:00
  for all devices. As in FLASH, a time online without an end is ignored, and so are devices that are never online or
  have a message that cannot be read.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

from fedsim.core.disk.decoding import as_utf8
from fedsim.core.errors import ConfigError, error_text
from fedsim.devices.converters.devices import Columns, Presence, Span, device_entries, merged, positive_numbers

FLASH_START = datetime(2020, 1, 2)
"""Time 0 of the traces made from FLASH's files."""


def read_speeds(speeds: str) -> Columns:
    """Return the bandwidths in the file ``speed_distri.json``."""
    entries = device_entries("--speeds", speeds, _json("--speeds", speeds))
    megabits_per_kilobyte = 8 / 1000
    return {
        name: positive_numbers("--speeds", speeds, entries, f"{name}_u") * megabits_per_kilobyte
        for name in ("down", "up")
    }


def read_states(states: str) -> Presence:
    """Return the times online in the file ``state_traces.json``."""
    presence = Presence()
    for entry in device_entries("--states", states, _json("--states", states)).values():
        spans_and_period = _times_online(str(entry.get("messages", "")))
        if spans_and_period is None:
            presence.ignored += 1
        else:
            presence.add_device(*spans_and_period)
    if not presence.periods:
        ignored = presence.ignored
        raise ConfigError(f"--states={states}: none of its {ignored} devices has messages that can be read")
    return presence


def _times_online(messages: str) -> tuple[list[Span], float] | None:
    """Return the times at which a device was online, and its period (s), which is the time from first to last message.

    A device is online while it is locked, on Wi-Fi and charged. The result is None if it was never online, or if a
    message cannot be read.

    Args:
        messages: the messages of the device, one per line.
    """
    state = {"locked": False, "wifi": False, "charged": False}
    online_since: float | None = None
    spans: list[Span] = []
    times: list[float] = []
    for line in messages.split("\n"):
        if not line.strip():
            continue
        parsed = _message(line)
        if parsed is None:
            return None
        at, change = parsed
        times.append(at)
        state |= change
        is_online = all(state.values())
        if is_online and online_since is None:
            online_since = at
        elif not is_online and online_since is not None:
            spans.append((online_since, at))
            online_since = None
    if not spans or times[-1] <= times[0]:
        return None
    first_message, last_message = times[0], times[-1]
    period = last_message - first_message
    # The first period of the trace begins at time 0, which is FLASH_START, and not at the first message. Each span is
    # moved into this period by whole periods. If it then ends after the period, its rest is moved to the beginning.
    shifted: list[Span] = []
    for start, end in merged(spans, first_message, last_message):
        online = start % period
        offline = online + end - start
        shifted += [(online, offline)] if offline <= period else [(online, period), (0.0, offline - period)]
    return (shifted, period) if shifted else None


CHANGES = {
    "screen_lock": {"locked": True},
    "screen_unlock": {"locked": False},
    "wifi": {"wifi": True},
    **{name: {"wifi": False} for name in ("unknown", "2g", "3g", "4g", "5g")},
    "battery_charged_on": {"charged": True},
    "battery_charged_off": {"charged": False},
    "screen_on": {},
    "screen_off": {},
}
"""How each message of FLASH changes the state of a device. Battery levels, such as ``87.0%``, change nothing."""


def _message(line: str) -> tuple[float, Mapping[str, bool]] | None:
    """Return the time of a message and its changes of the device's state; None if the message cannot be read.

    The time is in seconds since ``FLASH_START``.
    """
    when, _, what = (part.strip() for part in line.strip().partition("\t"))
    change = {} if what.endswith("%") else CHANGES.get(what.lower())
    try:
        at = datetime.fromisoformat(when)
    except ValueError:
        return None
    if change is None or at.tzinfo is not None:
        return None
    return (at - FLASH_START).total_seconds(), change


def _json(key: str, path: str) -> Any:
    """Return the content of a JSON file; ``key`` is the option with its path."""
    try:
        return json.loads(as_utf8(Path(path).read_bytes())[0])
    except OSError as error:
        raise ConfigError(f"{key}={path}: cannot be read: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{key}={path}: cannot be read as JSON ({error_text(error)})") from None
