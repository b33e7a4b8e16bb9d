"""Inspects whether a subclass of ``Strategy`` overrides the methods that call the aggregator."""

from typing import Any

from fedsim.core.user_code.shortcuts import Override, ending_override


def override_of_aggregation(strategy: object) -> Override | None:
    """Return the method that ends the declaration ``calls_aggregator``; None if it holds."""
    methods = "aggregate", "on_reply"
    return ending_override(type(strategy), methods, "calls_aggregator", described=(), covers_bases=True)


def undeclared_override(strategy: Any, base: type) -> Override | None:
    """Return a user's method that may call the aggregator without declaring it; None if a base class rules that out.

    ``base`` is ``Strategy``, whose default rules nothing out.
    """
    found = override_of_aggregation(strategy)
    if found is None or not found.is_users:
        return None
    stating = next(each for each in type(strategy).__mro__ if "calls_aggregator" in vars(each))
    if strategy.calls_aggregator or stating is base:
        return found
    return None
