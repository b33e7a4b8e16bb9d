"""Decides what ``local.lr=auto`` means for a configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from fedsim.configuration.choices import AUTO, is_ours, without_replaced_defaults
from fedsim.configuration.constructors import build, locate, not_accepted, parameters
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.configuration.stated import stated_in
from fedsim.core.checks import parse_scalar
from fedsim.core.errors import ConfigError
from fedsim.optimizers.base import SGD_RATE, Optimizer
from fedsim.runs import preset_values
from fedsim.runs.preparation.own_defaults import default_rate, has_own_defaults, is_regression
from fedsim.runs.settings import find_setting


def fill_in_rate(config: DictConfig, given: Mapping[str, Any]) -> bool:
    """Replace ``local.lr=auto``, given the overrides by key; return whether the rate may depend on their numbers."""
    choices = choice_names(config.hydra)
    if _replaces_optimizer_of_preset(given, choices):
        config.local.lr = AUTO
    if OmegaConf.select(config, "local.lr", throw_on_resolution_failure=False) != AUTO:
        return False
    try:
        values = resolved(config)
    except ConfigError:  # a sweep may still give the missing values; otherwise the run reports this
        return False
    if not_accepted(values["local"], ["lr"]):  # `local._target_` has put in a class without a rate
        return False
    config.local.lr = rate = configured_rate(values, choices, given)
    if rate is None:  # the rule must see that it was given none
        with open_dict(config):
            del config.local["lr"]
        return False
    return rate is not SGD_RATE or "local.momentum" in given or has_own_defaults(_class_of(values, "strategy"))


def configured_rate(config: Mapping[str, Any], choices: Mapping[str, str], given: Mapping[str, Any]) -> float | None:
    """Return the default learning rate of a configuration, given the names of its choices and its overrides by key.

    Raises:
        ConfigError: if a class cannot be imported, or the optimizer cannot be built.
    """
    strategy = _class_of(config, "strategy")
    trains = getattr(_class_of(config, "problem"), "trains", True)
    if strategy is None or not_accepted(config["strategy"], ["local"]) or not trains:
        return SGD_RATE
    optimizer = Optimizer()
    if "optimizer" in parameters(config["local"]["_target_"], "local._target_"):
        optimizer = build(without_replaced_defaults(config["optimizer"], "optimizer", choices), "optimizer", Optimizer)
    stated = {f"strategy.{name}": each for name, each in stated_in(config["strategy"]).items() if name != "_target_"}
    momentum = parse_scalar(config["local"].get("momentum"))
    model, of_model = _class_of(config, "model"), config.get("model", {})
    return default_rate(strategy, {**stated, **given}, optimizer, momentum, model, of_model, _has_squared_error(config))


def _has_squared_error(config: Mapping[str, Any]) -> bool:
    """Return whether a configuration is a regression whose loss is ``squared``, the default for numbers."""
    if not is_regression(_class_of(config, "problem")):
        return False
    is_survival = find_setting(config, "problem.targets") == "survival" or find_setting(config, "data.duration")
    return not is_survival and find_setting(config, "problem.loss") in (None, "squared")


def _replaces_optimizer_of_preset(given: Mapping[str, Any], choices: Mapping[str, str]) -> bool:
    """Return whether overrides choose another optimizer than the one for which one of fedsim's presets has a rate."""
    if "local.lr" in given or "experiment" in given or not is_ours("strategy", choices.get("strategy", "")):
        return False
    preset = preset_values(choices)
    return "local.lr" in preset and choices.get("optimizer") != preset.get("optimizer", "sgd")


def _class_of(config: Mapping[str, Any], group: str) -> Any:
    section = config.get(group)
    if not isinstance(section, Mapping) or not isinstance(section.get("_target_"), str):
        return None
    return locate(section["_target_"], f"{group}._target_")
