"""The settings of reference lines, which share data and model with the other methods, but not the federation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from omegaconf import OmegaConf

from fedsim.configuration.choices import default_name, default_settings
from fedsim.configuration.compose import Composer
from fedsim.studies.definition.values import value_text
from fedsim.sweeps.one_run.shared_settings import key_of

OF_FEDERATIONS = (
    "strategy", "round", "selection", "server", "aggregator", "topology", "availability", "faults", "compression",
    "privacy", "attack",
)  # fmt: skip
"""The groups whose shared settings reference lines do not get."""

OF_CLIENT_MODELS = ("problem.buffers", "problem.private")
"""The shared settings that ``centralized`` does not get either, because it has one model for all clients."""

ONE_EPOCH = {"local.epochs": 1, "local.steps": None}
"""With these settings, a round of a reference line is an epoch."""


def is_of_federations(key: str) -> bool:
    """Return whether a shared setting does not apply to reference lines. They also run all their epochs."""
    return key_of(key).partition(".")[0] in (*OF_FEDERATIONS, "cohort", "patience")


def without_federation(settings: Mapping[str, Any], composer: Composer) -> list[str]:
    """Return the overrides that undo what the ``experiment`` of a reference line sets in ``OF_FEDERATIONS``."""
    own = {key_of(key).partition(".")[0] for key in settings if key != "strategy" and not key.startswith("~")}
    groups = [group for group in OF_FEDERATIONS if group not in own]
    overrides = [f"{group}={default_name(group)}" for group in groups if group != "strategy"]
    chosen = [f"{key}={value_text(settings[key])}" for key in ("experiment", "strategy") if key in settings]
    config = composer([*chosen, *overrides])
    for group in groups:
        values: Any = OmegaConf.to_container(config[group])
        defaults = {"_target_": values["_target_"]} if group == "strategy" else default_settings(group)
        for name, value in values.items():
            if name not in defaults:
                overrides.append(f"~{group}.{name}")
            elif value != defaults[name]:
                overrides.append(f"{group}.{name}={value_text(defaults[name])}")
    return overrides
