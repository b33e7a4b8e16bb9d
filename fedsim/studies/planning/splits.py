"""Gives all methods of a study the same clients' data, if one of them sets examples aside by its own defaults."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from fedsim.configuration.choices import is_ours
from fedsim.configuration.inheritance import merged
from fedsim.configuration.own_defaults import own_default_overrides
from fedsim.core.errors import ConfigError, warn_once
from fedsim.studies.definition.study import Study

SERVER_EXAMPLES = "problem.server_examples"
HELD_OUT = ("problem.client_test", "problem.client_validation")


def brought_splits(study: Study) -> dict[str, Any]:
    """Return the settings of ``problem`` that fedsim's strategies in a study without scenarios bring, by key.

    Raises:
        ConfigError: if methods have different shares of the training examples at the server.
    """
    brought: dict[str, Any] = {}
    for method in study.methods:
        given = merged(study.settings, method.settings)
        if is_ours("strategy", str(given.get("strategy"))):  # other classes are not imported here
            with suppress(ConfigError):  # the check of the method reports it
                pairs = (each.partition("=") for each in own_default_overrides(given, Path.cwd()))
                brought |= {key: yaml.safe_load(value) for key, _, value in pairs if key.startswith("problem.")}
    shared = brought | dict(study.settings)
    for key in HELD_OUT:
        if len({str(each or 0) for each in _values(study, shared, key)}) > 1:
            warn_once(
                f"{key}: differs between the methods, so their clients train on other data; write it under settings"
            )
    shares = {each if isinstance(each, float) else None for each in _values(study, shared, SERVER_EXAMPLES)}
    if len(shares) > 1:  # a file takes no examples
        raise ConfigError(
            f"{SERVER_EXAMPLES}={max(filter(None, shares))}: only some methods set this share aside, so their clients "
            "would have other data; write it under settings, or under vary"
        )
    return brought


def _values(study: Study, shared: Mapping[str, Any], key: str) -> list[Any]:
    """Return the values that a setting has in the runs of all methods."""
    values: list[Any] = []
    for method in study.methods:
        for grid in method.grids:
            values += grid.get(key, [merged(shared, method.settings).get(key)])
    return values
