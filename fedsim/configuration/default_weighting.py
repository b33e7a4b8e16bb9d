"""Decides what ``strategy.weighting=auto`` means for a configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.constructors import locate
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.runs.settings import find_setting


def fill_in_weighting(config: DictConfig) -> None:
    """Replace ``auto`` by the aggregator's default, unless a user's class may choose another aggregator."""
    written: Any = OmegaConf.to_container(config)
    if find_setting(written, "strategy.weighting") == "auto":
        config.strategy.weighting = configured_weighting(written)


def configured_weighting(config: Mapping[str, Any]) -> str:
    """Return what ``auto`` means for a configuration; ``auto`` itself if only the user's classes can tell."""
    strategy, rule = (str(find_setting(config, f"{group}._target_")) for group in ("strategy", "aggregator"))
    if not (is_fedsim(strategy) and is_fedsim(rule)):
        return "auto"
    return str(getattr(locate(rule, "aggregator._target_"), "default_weighting", "auto"))
