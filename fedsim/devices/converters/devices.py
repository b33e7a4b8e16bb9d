"""The devices of another simulator: checks of the entries of its files, and the times at which devices are online."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_number
from fedsim.core.errors import ConfigError
from fedsim.core.spellings import warn_of_similar_names

Columns = dict[str, NDArray[np.float64]]
"""Columns of ``devices.parquet`` by name: ``seconds_per_step`` (s), ``down`` and ``up`` (Mbit/s)."""

Span = tuple[float, float]
"""A time online: its start and its end (s)."""


@dataclass
class Presence:
    """When the devices of a trace are online.

    Attributes:
        periods: the period of each device (s), after which its times online repeat.
        rows: all times online, each as ``(device, online, offline)``.
        ignored: number of devices in the file that are left out.
    """

    periods: list[float] = field(default_factory=list)
    rows: list[tuple[int, float, float]] = field(default_factory=list)
    ignored: int = 0

    def add_device(self, spans: Sequence[Span], period: float) -> None:
        """Append a device that is online during ``spans``, in any order, and then again after each ``period`` (s)."""
        self.rows += [(len(self.periods), *span) for span in merged(spans, 0.0, period)]
        self.periods.append(period)


def merged(spans: Sequence[Span], first: float, last: float) -> list[Span]:
    """Return the spans cut to the time from ``first`` to ``last``, sorted, and with overlapping ones joined."""
    found: list[Span] = []
    for online, offline in sorted((max(start, first), min(end, last)) for start, end in spans):
        if offline <= online:
            continue
        if found and online <= found[-1][1]:
            found[-1] = (found[-1][0], max(offline, found[-1][1]))
        else:
            found.append((online, offline))
    return found


def device_entries(key: str, path: str, content: Any) -> dict[Any, dict[str, Any]]:
    """Check that the content of a file is a dict of dicts, one for each device, and return it."""
    if not isinstance(content, dict) or not content:
        raise ConfigError(f"{key}={path}: must contain a dict with an entry for each device")
    for name, entry in content.items():
        if not isinstance(entry, dict):
            raise ConfigError(f"{key}={path}: entry {name} must be a dict")
    warn_of_similar_names(f"{key}={path}", map(str, content))
    return content


def positive_numbers(key: str, path: str, entries: Mapping[Any, dict[str, Any]], name: str) -> NDArray[np.float64]:
    """Return the number ``name`` in the entry of each device, ``[devices]``, after checking that it is above 0."""
    values = [
        check_number(f"{key}={path}: entry {device}: {name}", entry.get(name), above=0)
        for device, entry in entries.items()
    ]
    return np.array(values)
