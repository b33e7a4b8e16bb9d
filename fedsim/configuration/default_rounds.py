"""Decides what ``rounds=auto`` means for a configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.constructors import locate
from fedsim.runs.limits import BUDGETS, DEFAULT_ROUNDS
from fedsim.runs.settings import find_setting
from fedsim.simulation.program import ServerProgram
from fedsim.strategy import Reference


def fill_in_rounds(config: DictConfig, is_deployment: bool) -> None:
    """Replace ``rounds=auto`` by the default number, or by null if something else ends the run."""
    written: Any = OmegaConf.to_container(config)
    if written.get("rounds") == "auto":
        config.rounds = DEFAULT_ROUNDS if _needs_rounds(written, is_deployment) else None


def _needs_rounds(config: Mapping[str, Any], is_deployment: bool) -> bool:
    if "${rounds}" in str(config):  # as the length of a schedule
        return True
    bases = getattr(_strategy_class(config), "__mro__", ())
    if ServerProgram in bases:
        return False
    if Reference in bases:  # its time and traffic mean nothing
        return True
    if all(config.get(key) is None for key in BUDGETS):
        return True
    return _noise_needs_rounds(config) or (is_deployment and spends_without_limit(config))


def spends_without_limit(config: Mapping[str, Any]) -> bool:
    """Return whether a run is private, and has no ``privacy.budget`` that ends it."""
    privacy = config["privacy"]
    if "budget" in privacy:
        return privacy["budget"] is None
    return getattr(_strategy_class(config), "adds_noise", False) is True


def _noise_needs_rounds(config: Mapping[str, Any]) -> bool:
    if find_setting(config, "privacy.epsilon") is None:
        return False
    if "tasks" in config["privacy"]:  # DP-SGD can also plan with one of these
        return config["privacy"]["tasks"] is None and config.get("updates") is None
    return True


def _strategy_class(config: Mapping[str, Any]) -> Any:
    """Return the class of the strategy; None if its name is missing or still a reference."""
    target = find_setting(config, "strategy._target_")
    if not isinstance(target, str) or "${" in target:
        return None
    return locate(target, "strategy._target_")
