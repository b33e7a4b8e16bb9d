"""Inspects what a subclass of ``LocalSGD`` overrides. ``base`` is this class, whose file imports this one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from inspect import getattr_static, isroutine
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.core.user_code.shortcuts import Override, ending_override

PLANNING_METHODS = (
    "check", "batches_per_epoch", "local_steps", "examples", "rate", "gradients_per_step", "extra_gradients"
)  # fmt: skip
"""Methods of a local rule that determine, before the training, how long a task takes."""

TRAINING_METHODS = (
    "run", "origin", "begin", "make_steps", "one_step", "direction", "client_loss", "apply_gradient", "finish"
)  # fmt: skip
"""Methods of a local rule that compute with parameters and gradients."""


def check_class_attributes(rule: Any) -> None:
    """Reject a subclass that assigns a setting without a type, which has no effect."""
    # In a subclass, `lr = 0.5` without a type creates a class attribute, but the dataclass still sets `rule.lr` to
    # the old default. A property with a setter (`__set__`) does have an effect.
    for each in fields(rule):
        value = getattr_static(type(rule), each.name, each.default)
        # In a class that was sent to another process, the two are equal copies.
        is_equal = isinstance(value, (int, float, str, tuple)) and value == each.default
        if value is each.default or is_equal:
            continue
        if each.init and not hasattr(value, "__set__"):
            name = type(rule).__name__
            raise ConfigError(
                f"{name}.{each.name}={value}: has no effect without a type; write {each.name}: {each.type} = "
                f"{value} and @dataclass above class {name}, or pass {each.name}={value} to the constructor"
            )


def training_methods_of(rule: object) -> list[object]:
    """Return the ``TRAINING_METHODS`` and ``corrected_by`` of a rule and of all its classes."""
    namespaces = [vars(rule), *(vars(kind) for kind in type(rule).__mro__)]
    return [names[method] for names in namespaces for method in (*TRAINING_METHODS, "corrected_by") if method in names]


def override_of_steps(rule: object, base: type) -> Override | None:
    """Return a method that the steps of a rule call and its ``as_correction`` does not describe; None without any."""
    owner = next(each for each in type(rule).__mro__ if "as_correction" in vars(each))
    if "direction" not in vars(owner) and not is_fedsim(owner.__module__):
        return Override(owner, "as_correction")
    declaring = [each for each in owner.__mro__ if "as_correction" in vars(each)]
    related = owner.__mro__
    if hasattr(owner, "corrected_by") and is_fedsim(owner.__module__):
        related = type(rule).__mro__  # the direction of an included rule follows from its `corrected_by`
    declaring += [each for each in related if "corrected_by" in vars(each) and is_fedsim(each.__module__)]
    # Any method that a declaring class adds or inherits may be part of its direction.
    return (
        ending_override(rule, ("one_step", "apply_gradient", "client_loss"), described=[base])
        or ending_override(rule, {"direction", "as_correction"} | _added_methods(declaring, base), described=declaring)
        or ending_override(rule, _added_methods(owner.__mro__, base), described=owner.__mro__)
    )


def has_users_correction(rule: object, base: type) -> bool:
    """Return whether compiled steps would follow a user's formula, which may differ from the ``direction``."""
    return (
        ending_override(rule, ("as_correction", "corrected_by")) is not None and override_of_steps(rule, base) is None
    )


def _added_methods(classes: Sequence[type], base: type) -> set[str]:
    """Return the names of the methods, also static ones, that classes define and ``base`` lacks."""
    known = {*dir(base), "corrected_by"}  # both forms of a step follow an override of this one
    added = set()
    for each in classes:
        members = vars(each)
        added |= {name for name in members.keys() - known if isroutine(members[name])}
    return added
