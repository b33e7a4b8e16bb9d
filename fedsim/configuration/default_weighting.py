"""Decides what ``strategy.weighting=auto`` means for a configuration."""

from __future__ import annotations

from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.constructors import locate
from fedsim.core.introspection import is_fedsim
from fedsim.runs.settings import find_setting


def fill_in_weighting(config: DictConfig) -> None:
    """Replace ``auto`` by the aggregator's default, unless a user's class may choose another aggregator."""
    written: Any = OmegaConf.to_container(config)
    strategy, rule = (str(find_setting(written, f"{group}._target_")) for group in ("strategy", "aggregator"))
    if find_setting(written, "strategy.weighting") == "auto" and is_fedsim(strategy) and is_fedsim(rule):
        config.strategy.weighting = getattr(locate(rule, "aggregator._target_"), "default_weighting", "auto")
