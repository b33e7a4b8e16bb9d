"""Applies :meth:`Strategy.own_defaults` to a run that is started in Python without a problem."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields
from importlib import import_module, resources
from typing import Any

import yaml

from fedsim.aggregation import PlainStep
from fedsim.client import LocalSGD
from fedsim.core.errors import warn_once
from fedsim.optimizers.schedules import is_constant
from fedsim.problems import Problem
from fedsim.strategy import Strategy


class _NotGiven(int):
    """The default of an argument, which is another object than the same number given by the user."""


DEFAULT_CLIENTS: int = _NotGiven(100)
"""The default of the argument ``clients``."""


def apply_own_defaults(strategy: Strategy, clients: int, has_initial: bool = False) -> tuple[Problem | None, int]:
    """Set the local settings that a strategy brings; return its problem (or None) and the number of clients."""
    if type(strategy).own_defaults.__func__ is Strategy.own_defaults.__func__:  # type: ignore[attr-defined]
        return None, clients  # a user's strategy need not have the attributes that are read below
    given = _given_settings(strategy)
    stated = {} if has_initial else strategy.own_defaults(given)
    warn_of_dropped_rate(type(strategy), given, stated, strategy.jobs["train"].lr)
    own = new_settings(stated, given)
    of_rules = {key.removeprefix("local."): value for key, value in own.items() if key.startswith("local.")}
    if of_rules:
        strategy.jobs = {job: rule.replace(**of_rules) for job, rule in strategy.jobs.items()}
    data = {"data": choice_class("data", own["data"])()} if "data" in own else {}
    settings = {key.removeprefix("problem."): value for key, value in own.items() if key.startswith("problem.")}
    name = own.get("problem", "classification" if settings else None)
    problem = None if name is None else choice_class("problem", name)(**data, **settings)
    return problem, own.get("clients", clients) if clients is DEFAULT_CLIENTS else clients


def new_settings(own: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a strategy's own defaults that change a run with the ``given`` settings."""
    return {key: value for key, value in own.items() if key not in given and (key, value) != ("local.lr", None)}


def warn_of_dropped_rate(kind: Any, given: Mapping[str, Any], own: Mapping[str, Any], rate: Any) -> None:
    """Warn if a run has the ``rate`` of its local rule, because its ``own`` defaults lack the strategy's usual one."""
    usual: Mapping[str, Any] = {}
    with suppress(KeyError):  # a user's class may rely on the settings in its yaml file
        usual = kind.own_defaults({})
    is_dropped = "local.lr" not in {**given, **own} and usual.get("local.lr") not in (None, rate)
    if is_dropped and usual.get("problem") == own.get("problem"):
        warn_once(
            f"{kind.__name__}: its own local.lr={usual['local.lr']} does not apply with your settings, so the run has "
            f"local.lr={rate} and may diverge; set local.lr"
        )


def choice_class(group: str, name: str) -> Any:
    """Return the class of one of fedsim's choices, such as ``problem=pca``."""
    text = (resources.files("fedsim.conf") / group / f"{name}.yaml").read_text()
    module, _, class_name = yaml.safe_load(text)["_target_"].rpartition(".")
    return getattr(import_module(module), class_name)


def _given_settings(strategy: Strategy) -> dict[str, Any]:
    """Return the settings of a strategy that differ from the defaults, by their keys on the command line."""
    rule = strategy.jobs["train"]
    given: dict[str, Any] = {}
    for name, parameter in inspect.signature(type(strategy)).parameters.items():
        value = getattr(strategy, name, getattr(rule, name, parameter.default))
        if isinstance(value, (int, float, str, list)) and value != parameter.default:
            given[f"strategy.{name}"] = value
    for each in fields(LocalSGD):
        if isinstance(each.default, (int, float, type(None))) and getattr(rule, each.name) != each.default:
            given[f"local.{each.name}"] = getattr(rule, each.name)
    # The rule keeps the object that it gets, so this also finds lr=0.1. Another optimizer needs another rate.
    if rule.lr is not LocalSGD.lr or not rule.uses_sgd:
        given["local.lr"] = rule.lr
    if not is_constant(rule.schedule):
        given["schedule"] = rule.schedule
    if type(strategy.server) is not PlainStep:
        given["server"] = strategy.server
    return given
