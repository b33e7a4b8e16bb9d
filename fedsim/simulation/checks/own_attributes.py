"""Rejects a user's attributes of a strategy that the method would overwrite, mistake for its state, or never read."""

from __future__ import annotations

from dataclasses import fields
from numbers import Real

from fedsim.client import LocalSGD
from fedsim.core.errors import ConfigError
from fedsim.core.messages.usual_names import usual_keys
from fedsim.core.settings.arguments import Calls, described
from fedsim.core.user_code.introspection import argument_defaults, attributes_of, is_fedsim
from fedsim.simulation.checks.method_attributes import state_names
from fedsim.strategy import Strategy, Synchronous
from fedsim.strategy.synchronous import check_own_rate


def check_own_attributes(strategy: Strategy, evaluates: bool) -> None:
    """Check a strategy that has not started; ``evaluates`` if its run has evaluations.

    Raises:
        ConfigError: naming the attribute.
    """
    _check_methods(strategy, ["rounds", "start", "schedule", "message", *(["views", "metrics"] if evaluates else [])])
    _check_state_names(strategy)
    _check_settings_of_rule(strategy)
    if isinstance(strategy, Synchronous):
        check_own_rate(strategy)


def _check_methods(strategy: Strategy, called: list[str]) -> None:
    """Reject an attribute that hides one of the methods which the run will call."""
    for name in called:
        if name in vars(strategy) and not callable(getattr(strategy, name)):
            raise ConfigError(
                f"{type(strategy).__name__}.{name}: hides the method Strategy.{name}, which each run calls; rename "
                "your attribute"
            )


def _check_state_names(strategy: Strategy) -> None:
    """Reject a number under a name in which the method keeps its state."""
    kind, constructed = type(strategy), Calls.of(strategy).left
    for name, owner in state_names(strategy).items():
        value = getattr(strategy, name, None)
        if not isinstance(value, Real) or value == constructed.get(name, getattr(owner, name, None)):
            continue
        is_placeholder = value == 0 and name not in constructed and name not in argument_defaults(kind)
        if not is_placeholder:
            raise ConfigError(
                f"{kind.__name__}.{name}={value}: {owner.__name__} uses this name for something else; rename your "
                "attribute, or pass the setting that you mean to the constructor"
            )


def _check_settings_of_rule(strategy: Strategy) -> None:
    """Reject a setting of the local rule, such as ``lr``, that was assigned to an included method."""
    kind, calls = type(strategy), Calls.of(strategy)
    attributes = attributes_of(strategy)
    assigned = {name: each for name, each in attributes.items() if name not in calls.left and name not in calls.ours}
    if not is_fedsim(kind.__module__) or any(callable(getattr(kind, name, None)) for name in assigned):
        return  # the user's methods may read it
    for name, value in assigned.items():
        setting = _setting_of_rule(name)
        if setting is None or described(value) == described(getattr(strategy.jobs["train"], setting)):
            continue
        arguments = argument_defaults(kind)
        remedy = f"pass local=fedsim.LocalSGD({setting}={value!r}) to its constructor"
        if "local" not in arguments:
            remedy = f"its constructor takes {', '.join(arguments)}"
        raise ConfigError(f"strategy.{name}={value!r}: was assigned, but {kind.__name__} never reads it; {remedy}")


def _setting_of_rule(name: str) -> str | None:
    """Return the setting of a local rule that a name such as ``learning_rate`` stands for; None if there is none."""
    keys = {f"local.{name}", *usual_keys(name)}
    return next((each.name for each in fields(LocalSGD) if f"local.{each.name}" in keys), None)
