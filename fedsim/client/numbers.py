"""The numbers of a local rule that a strategy has changed during a run. They travel with each task."""

from __future__ import annotations

import copy
from typing import Any

from fedsim.client.sgd import LocalSGD
from fedsim.core.errors import ConfigError
from fedsim.core.settings.descriptions import dotted_name
from fedsim.core.user_code.introspection import is_fedsim

Number = float | int | bool | None

Numbers = tuple[tuple[str, Number], ...]
"""Names and values, sorted by name."""

PLANNED = ("lr", "epochs", "steps")
"""The server turns these into the learning rate and the steps of a task, so most rules do not read them."""

CHANGEABLE = (*PLANNED, "batch_size", "momentum", "weight_decay", "clip", "prox", "drop_last")
"""The settings of :class:`LocalSGD` that may change. The others decide what a client stores or uploads."""


def is_changeable(name: str, value: Any) -> bool:
    """Return whether an attribute of a rule is a number that may differ from task to task."""
    is_own = not (name.startswith("_") or hasattr(LocalSGD, name))
    return (is_own or name in CHANGEABLE) and isinstance(value, Number)


def unplanned(numbers: Numbers) -> Numbers:
    """Return the numbers that are not ``PLANNED``."""
    return tuple(each for each in numbers if each[0] not in PLANNED)


def with_numbers(rule: LocalSGD, numbers: Numbers) -> LocalSGD:
    """Return a shallow copy of a rule with other numbers."""
    other = copy.copy(rule)
    for name, value in numbers:
        setattr(other, name, value)
    return other


def check_numbers(rule: LocalSGD, numbers: Numbers) -> None:
    """Raise a ConfigError for numbers with which a rule cannot train."""
    other = with_numbers(rule, unplanned(numbers))
    if rule._private is not None and other.batch_size != rule.batch_size:
        raise ConfigError(
            f"local.batch_size={other.batch_size}: must stay {rule.batch_size} with privacy=examples, whose noise and "
            "epsilon are computed for one batch size"
        )
    other.keep_optimizer = False  # a kept momentum may be 0 in some tasks
    # Not a user's own method, which may take arguments.
    ours: Any = next(each for each in type(rule).__mro__ if is_fedsim(each.__module__))
    ours.__post_init__(other)


def is_admm(rule: LocalSGD) -> bool:
    """Return whether a rule derives from that of the included FedADMM, which fedsim does not import."""
    return any(dotted_name(base) == "fedsim.strategies.fedadmm.AugmentedSGD" for base in type(rule).__mro__)
