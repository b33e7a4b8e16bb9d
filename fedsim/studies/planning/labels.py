"""Checks that a method whose label is the name of an included strategy runs this strategy."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fedsim.configuration.choices import CONFIG_FOLDER, preset, settings
from fedsim.core.errors import ConfigError
from fedsim.core.records.method_names import METHOD_NAMES
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.runs.settings import find_setting
from fedsim.studies.definition.study import Method

_RATES = {"local.lr", "strategy.lr", "strategy.server_lr", "server.lr"}

_PARTS_OF_A_METHOD = ("strategy", "local", "server", "aggregator")


def check_label(
    method: Method,
    config: Mapping[str, Any],
    choices: Mapping[str, str],
    overrides: Sequence[str],
    warn: Callable[[str], None],
) -> None:
    """Check a method that does not choose its strategy, given one of its runs.

    Raises:
        ConfigError: if it sets at most learning rates. With other settings it may be the named method, and only gets a
            warning.
    """
    own_keys, running = {*method.settings, *method.grid_keys}, choices["strategy"]
    label = method.label.lower()
    named = next((choice for choice, name in METHOD_NAMES.items() if label in (choice, name.lower())), running)
    if named == running or running == "flower" or "strategy" in own_keys:
        return
    if _is_spelled_out(named, running, overrides):
        return
    fault = f"runs strategy={running}, because a label chooses nothing; add strategy: {named}"
    targets = (find_setting(config, f"{part}._target_") for part in _PARTS_OF_A_METHOD)
    has_own_code = named == "flower" or not all(is_fedsim(str(each)) for each in targets if each)
    if own_keys <= _RATES and not has_own_code:
        raise ConfigError(f"{fault}, or strategy: {running} if you mean that")
    warn(f"{method.label}: {fault}")


def _is_spelled_out(named: str, running: str, overrides: Sequence[str]) -> bool:
    """Return whether a run has the strategy of a preset, and states what the preset changes, as ``local.prox``."""
    path = CONFIG_FOLDER / "strategy" / f"{named}.yaml"
    changes = preset(path)
    if changes is None or changes.strategy != running:
        return False
    keys = {*changes.choices, *(each.key for each in settings("strategy", path))} - _RATES
    return not keys or any(each.lstrip("+").partition("=")[0] in keys for each in overrides)
