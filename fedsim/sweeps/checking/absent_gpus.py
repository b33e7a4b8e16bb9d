"""Lets a dry run check runs for a GPU on a machine that has none, such as the login node of a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.tensors.gpu import available_device


def warn_of_absent_gpus(configs: Iterable[Mapping[str, Any]]) -> None:
    """Warn of each device of some runs that this machine lacks."""
    for device in sorted({str(each["pool"].get("device", "cpu")) for each in configs}):
        try:
            available_device("pool.device", device)
        except ConfigError:
            warn_once(f"pool.device={device}: this machine has no such GPU; the real command needs one where it trains")
