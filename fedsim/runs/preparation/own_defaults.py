"""Applies :meth:`Strategy.own_defaults` to a run that is started in Python without a problem."""

from __future__ import annotations

import inspect
from dataclasses import fields
from importlib import import_module, resources
from typing import Any

import yaml

from fedsim.aggregation import PlainStep
from fedsim.client import LocalSGD
from fedsim.optimizers.schedules import is_constant
from fedsim.problems import Problem
from fedsim.strategy import Strategy


class _NotGiven(int):
    """The default of an argument, which is another object than the same number given by the user."""


DEFAULT_CLIENTS: int = _NotGiven(100)
"""The default of the argument ``clients``."""


def apply_own_defaults(strategy: Strategy, clients: int) -> tuple[Problem | None, int]:
    """Set the local settings that a strategy brings; return its problem (or None) and the number of clients."""
    if type(strategy).own_defaults.__func__ is Strategy.own_defaults.__func__:  # type: ignore[attr-defined]
        return None, clients  # a user's strategy need not have the attributes that are read below
    given = _given_settings(strategy)
    own = {key: value for key, value in strategy.own_defaults(given).items() if key not in given}
    of_rules = {key.removeprefix("local."): value for key, value in own.items() if key.startswith("local.")}
    if of_rules:
        strategy.jobs = {job: rule.replace(**of_rules) for job, rule in strategy.jobs.items()}
    data = {"data": choice_class("data", own["data"])()} if "data" in own else {}
    settings = {key.removeprefix("problem."): value for key, value in own.items() if key.startswith("problem.")}
    name = own.get("problem", "classification" if settings else None)
    problem = None if name is None else choice_class("problem", name)(**data, **settings)
    return problem, own.get("clients", clients) if clients is DEFAULT_CLIENTS else clients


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
