"""Finds settings that have no effect in a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from fedsim.communication.attacks import Attack
from fedsim.communication.compression import Compression
from fedsim.communication.privacy import Privacy
from fedsim.core.checks import (
    ConfigError,
)
from fedsim.simulation.selection import Selection

DEFAULT_COHORT = 10
"""The default of the setting ``cohort``."""

SET_BY_STRATEGIES = ("steps", "prox")
"""Attributes of a local rule that strategies change. Their values may therefore differ from the user's settings."""


DEFAULT_PARTS = {"selection": Selection, "compression": Compression, "attack": Attack, "privacy": Privacy}
"""The classes of parts that do nothing special, by the name of the part."""


CHANNEL_PARTS = ("compression", "attack", "privacy")
"""The parts of a run that change messages on their way, see :class:`~fedsim.communication.Channel`."""


def check_unused(
    parts: Mapping[str, Any],
    cohort: int,
    clients: int,
    value_and_default: Callable[[str], tuple[Any, Any]] | None = None,
) -> None:
    """Reject settings that have no effect in this run, unless they have their default values.

    Args:
        parts: the strategy, the problem, the system and other parts by name. The method ``unused_settings`` of a part
            returns the settings without effect, each with the reason.
        cohort: the run's ``cohort``. If it has no effect, it may be the default or the number of clients.
        clients: number of clients.
        value_and_default: a function that returns the value and the default of a setting such as ``local.epochs``. By
            default they are read from the local rule, ``compression``, ``attack`` and ``privacy``, and settings of
            other parts are not checked.

    Raises:
        ConfigError: if a setting is rejected; the message names the setting and the reason.
    """
    objects = {"local": parts["strategy"].jobs.get("train"), **{name: parts[name] for name in CHANNEL_PARTS}}

    def attribute_and_default(key: str) -> tuple[Any, Any]:
        group, _, name = key.partition(".")
        if key in DEFAULT_PARTS:
            return type(parts[key]).__name__, DEFAULT_PARTS[key].__name__
        part = objects.get(group)
        if name in SET_BY_STRATEGIES or not hasattr(type(part), name):
            return None, None  # equal, so the setting is not rejected
        return getattr(part, name), getattr(type(part), name)  # the class attribute is the default

    value_and_default = value_and_default or attribute_and_default

    for part in parts.values():
        unused = part.unused_settings() if hasattr(part, "unused_settings") else {}
        for key, reason in unused.items():
            value, default = (cohort, DEFAULT_COHORT) if key == "cohort" else value_and_default(key)
            includes_all_clients = key == "cohort" and cohort == clients
            if value != default and not includes_all_clients:
                raise ConfigError(f"{key}={'null' if value is None else value}: has no effect {reason}; leave it out")
