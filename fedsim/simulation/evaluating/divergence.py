"""Advice for a run that diverges. :mod:`fedsim.core.records.explosion` detects such runs, without importing torch."""

from __future__ import annotations

import inspect

from fedsim.aggregation import PlainStep
from fedsim.communication import Channel
from fedsim.core.settings.arguments import settings_of
from fedsim.core.user_code.introspection import argument_defaults
from fedsim.strategy import Strategy

STRATEGY_RATES = ("lr", "solver_lr", "step_size", "server_lr")
"""Names of the settings of strategies that are step sizes."""


def remedy(strategy: Strategy, channel: Channel) -> str:
    """Return advice for a run that diverges, with the step sizes that the run uses and their values."""
    rates = {}
    # A strategy with a rate of its own may not take a local rule.
    takes_rule = not hasattr(strategy, "lr") or "local" in inspect.signature(type(strategy)).parameters
    if takes_rule and strategy.jobs and "local.lr" not in strategy.unused_settings():
        rates["local.lr"] = getattr(next(iter(strategy.jobs.values())), "lr", None)
    arguments = settings_of(strategy)  # an attribute may have the paper's symbol, such as alpha
    accepted = [name for name in STRATEGY_RATES if name in argument_defaults(type(strategy))]
    rates |= {f"strategy.{name}": getattr(strategy, name, arguments.get(name)) for name in accepted}
    if type(strategy.server) is not PlainStep:
        rates["server.lr"] = getattr(strategy.server, "lr", None)
    settings = [
        f"{key} (now {value:g})" if isinstance(value, (int, float)) else key
        for key, value in rates.items()
        if value is not None
    ]
    noise = "the noise by a smaller privacy.clip, or " if channel.privacy.active else ""
    advice = f"lower {noise}{' or '.join(settings) or 'the step size of the strategy'}"
    if channel.attackers:
        advice += "; against attackers, use robust aggregation, such as aggregator=median"
    return advice
