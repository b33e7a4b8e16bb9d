"""Applies :meth:`Strategy.own_defaults` to a run that is started in Python, and chooses the default learning rate."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import fields
from importlib import import_module, resources
from typing import Any

import yaml

from fedsim.aggregation import PlainStep
from fedsim.client import LocalSGD
from fedsim.client.sgd import has_default_rate
from fedsim.core.settings.arguments import Calls
from fedsim.core.user_code.introspection import attributes_of
from fedsim.optimizers import Optimizer
from fedsim.optimizers.base import SGD_RATE, rate_with_momentum
from fedsim.optimizers.schedules import is_constant
from fedsim.problems import Problem
from fedsim.strategy import Strategy


class _NotGiven(int):
    """The default of an argument, which is another object than the same number given by the user."""


DEFAULT_CLIENTS: int = _NotGiven(100)
"""The default of the argument ``clients``."""

SQUARED_ERROR_RATE = 0.02
"""The largest default rate of SGD for the squared error.

This loss has at least four times the curvature of cross-entropy, and it does not flatten as the model learns. With the
usual rate, the default MLP diverges on a table with two features, and a linear model with a dozen correlated ones.
"""


def apply_own_defaults(strategy: Strategy, clients: int) -> tuple[Problem | None, int]:
    """Set the local settings that a strategy brings; return its problem (or None) and the number of clients."""
    if not has_own_defaults(type(strategy)):
        return None, clients  # a user's strategy need not have the attributes that are read below
    given = _given_settings(strategy)
    own = new_settings(strategy.own_defaults(given), given)
    of_rules = {key.removeprefix("local."): value for key, value in own.items() if key.startswith("local.")}
    if of_rules:
        strategy.jobs = {job: rule.replace(**of_rules) for job, rule in strategy.jobs.items()}
    data = {"data": choice_class("data", own["data"])()} if "data" in own else {}
    settings = {key.removeprefix("problem."): value for key, value in own.items() if key.startswith("problem.")}
    name = own.get("problem", "classification" if settings else None)
    problem = None if name is None else choice_class("problem", name)(**data, **settings)
    return problem, own.get("clients", clients) if clients is DEFAULT_CLIENTS else clients


def apply_default_rate(strategy: Strategy, problem: Problem, stored: float | None = None) -> None:
    """Give a learning rate to the rules of a strategy that were given none: a ``stored`` run's, or the default."""
    model = getattr(problem, "model", None)
    has_squared_error = is_regression(type(problem)) and getattr(problem, "loss", None) == "squared"
    for job, rule in list(strategy.jobs.items()):
        if has_default_rate(rule) and getattr(problem, "trains", True):
            given = _given_settings(strategy) if has_own_defaults(type(strategy)) else {}
            rate = stored or default_rate(
                type(strategy), given, rule.optimizer, rule.momentum, type(model), attributes_of(model),
                has_squared_error,
            )  # fmt: skip
            if rate is not None and (stored is not None or rate != rule.lr):
                _replace_rule(strategy, job, rule.replace(lr=rate))
                _note_rate(strategy, job, rate)


def _replace_rule(strategy: Strategy, job: str, rule: LocalSGD) -> None:
    """Give a job another rule, also in the attributes in which the strategy has kept the old one."""
    old, strategy.jobs[job] = strategy.jobs[job], rule
    vars(strategy).update({name: rule for name, value in vars(strategy).items() if value is old})


def _note_rate(strategy: Strategy, job: str, rate: float) -> None:
    """Keep the rate of a further job out of the run's settings, which have that of ``local``."""
    calls = Calls.of(strategy)
    if job != "train" and job in calls.left.get("jobs", ()):
        calls.left["jobs"][job]["lr"] = rate
        calls.store(strategy)


def default_rate(
    strategy: Any,
    given: Mapping[str, Any],
    optimizer: Optimizer,
    momentum: Any,
    model: Any,
    of_model: Mapping[str, Any],
    has_squared_error: bool,
) -> float | None:
    """Return the learning rate of a run that states none: the method's, the pretrained model's or the optimizer's.

    Args:
        strategy: the class of the strategy. Its own rate is meant for SGD.
        given: the argument of its :meth:`Strategy.own_defaults`.
        optimizer: the optimizer of the local steps.
        momentum: the setting ``local.momentum``. It lowers each rate, unless the method states both together.
        model: the class of the model.
        of_model: the settings of the model by name.
        has_squared_error: whether the problem is a regression with fedsim's loss ``squared``.

    Returns:
        None if only the optimizer's function can tell; see :func:`fedsim.optimizers.from_torch.try_steps`.
    """
    own_defaults = getattr(strategy, "own_defaults", Strategy.own_defaults)  # a function may make the strategy
    own = own_defaults(given)
    if type(optimizer) is Optimizer and own.get("local.lr") is not None:
        if momentum == own.get("local.momentum"):
            return float(own["local.lr"])
        return rate_with_momentum(float(own["local.lr"]), momentum)
    if hasattr(model, "pretrained_rate"):
        has_adapters = "model.train" in own_defaults({**given, "model": "huggingface"})
        return rate_with_momentum(float(model.pretrained_rate(optimizer, of_model, has_adapters)), momentum)
    if optimizer.default_lr is None:
        return None
    rate = rate_with_momentum(optimizer.default_lr, momentum)
    if has_squared_error and optimizer.default_lr is SGD_RATE:
        return min(rate, SQUARED_ERROR_RATE)
    return rate


def is_regression(kind: Any) -> bool:
    """Return whether the class of a problem is derived from ``Regression``, whose import would slow other commands."""
    return bool(getattr(kind, "_fedsim_is_regression", False))


def has_own_defaults(kind: Any) -> bool:
    """Return whether the class of a strategy overrides :meth:`Strategy.own_defaults`."""
    return any("own_defaults" in vars(each) for each in getattr(kind, "__mro__", ()) if each is not Strategy)


def new_settings(own: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a strategy's own defaults that the ``given`` settings leave open, apart from its rate."""
    return {key: value for key, value in own.items() if key not in given and key != "local.lr"}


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
    if not (has_default_rate(rule) and rule.uses_sgd):
        given["local.lr"] = rule.lr
    if not is_constant(rule.schedule):
        given["schedule"] = rule.schedule
    if type(strategy.server) is not PlainStep:
        given["server"] = strategy.server
    return given
