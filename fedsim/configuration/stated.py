"""Leaves the defaults out of a configuration, so that it does not matter whether a stored run lists them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from typing import Any

from fedsim.configuration.choices import CONFIG_FOLDER, CONFIG_NAME, PARTS, default_settings
from fedsim.configuration.constructors import all_defaults
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.settings.stored_names import find_stored


def without_defaults(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a command that differ from their defaults. A missing key means the default.

    A stored run may name any code, so its classes are not imported. Those of a planned run are imported already.
    """
    stated, defaults = dict(config), _defaults()
    for group in PARTS:
        if isinstance(stated.get(group), Mapping):
            stated[group] = stated_in(stated[group])
    return {key: value for key, value in stated.items() if value != defaults.get(key, ...)}


@cache
def _defaults() -> dict[str, Any]:
    """Return the top-level defaults, and what the default choice of each part states."""
    parts = {group: stated_in(default_settings(group)) for group in PARTS}
    return read_settings(CONFIG_FOLDER / f"{CONFIG_NAME}.yaml") | parts


def stated_in(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a section that differ from the defaults of its class."""
    module, _, name = str(section.get("_target_")).rpartition(".")
    target = find_stored(module, name)
    if not (inspect.isclass(target) or inspect.isfunction(target)):
        return dict(section)
    defaults = _defaults_of(target)
    return {key: value for key, value in section.items() if value != defaults.get(key, ...)}


_defaults_of: Callable[[Any], dict[str, Any]] = lru_cache(maxsize=256)(all_defaults)
"""Cached: a study reads the settings of all its runs at each step of its tuning."""
