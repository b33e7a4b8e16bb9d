"""Converts the runs of format 1 (commit f901ad3) to format 2, whose manifests say more about the settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_COMPUTED = {
    "strategy": ["draws", "job", "sampling", "selection_probability"],
    "problem": ["draws_random_numbers"],
    "faults": ["detect_ns"],
}
"""The attributes that the usual objects compute from their settings, by the key of the object."""

_PEERS = ("dadao", "dfedavg", "dpsgd", "sa_srrw", "sapo")
"""The modules of the strategies that had a topology."""


def from_1(config: Mapping[str, Any], manifest: Mapping[str, Any]) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the configuration, and the manifest with the entries ``computed`` and ``unused``."""
    strategy = config.get("strategy")
    module = str(strategy.get("_target_")).rpartition(".")[0] if isinstance(strategy, Mapping) else ""
    package, _, name = module.rpartition(".")
    unused = []
    if package == "fedsim.strategies" and name not in _PEERS:
        unused.append("topology")
    return config, {"computed": _COMPUTED, "unused": unused, **manifest}
