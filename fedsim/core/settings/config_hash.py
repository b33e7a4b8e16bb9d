"""The hash of a run's configuration, which shows that ``config.yaml`` is as fedsim wrote it."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

EXECUTION_KEYS = ("out", "overwrite", "pool", "checkpoint", "tracker")
"""Configuration keys that do not affect the results, but only how a run is executed and where it is written."""

NEXT_CONFIG = "next_config_sha256"
"""Key of an identity while ``config.yaml`` is replaced. A process that is killed then leaves either file."""


def config_sha256(config: Mapping[str, Any]) -> str:
    """Return the hash of the :func:`hashed_settings` of a configuration."""
    return values_sha256(hashed_settings(config))


def hashed_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration without the keys in ``EXECUTION_KEYS`` and without the path of the data."""
    settings = {key: value for key, value in config.items() if key not in EXECUTION_KEYS}
    if isinstance(data := settings.get("data"), Mapping):
        settings["data"] = {key: value for key, value in data.items() if key != "path"}
    return settings


def values_sha256(values: Mapping[str, Any]) -> str:
    """Return the hash of plain values by name, in any order."""
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()
