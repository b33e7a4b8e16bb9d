"""Gives the device models the names that clients have in the data."""

from __future__ import annotations

import functools

from fedsim.core.errors import warn_once
from fedsim.devices import System
from fedsim.problems import Problem
from fedsim.strategy import Strategy

__all__: list[str] = []


def name_clients(problem: Problem, system: System, strategy: Strategy) -> None:
    """Pass the names that clients have in the data to the parts whose files may use them."""

    @functools.cache
    def names() -> tuple[str, ...] | None:
        found = problem.client_table().get("natural_client")
        return None if found is None else tuple(map(str, found.tolist()))

    models = system.compute, system.network, system.availability
    for part in (*models, getattr(strategy, "topology", None)):
        if use := getattr(part, "use_client_names", None):
            use(names)
    matches = {(each.sha256, each.match) for each in models if hasattr(each, "match") and hasattr(each, "sha256")}
    if any(match and (sha256, False) in matches for sha256, match in matches):
        warn_once(
            "match: is set for only some of compute, network and availability that read the same table, so a client "
            "gets values of different devices; set it for all of them"
        )
