"""Converts an experiment file to the form that Hydra needs.

Users write an experiment as they write a command line::

    strategy: fedbuff
    local.lr: 0.5

Hydra needs choices in a list ``defaults``, and values as nested mappings. A file may mix both forms.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError


def for_hydra(settings: Mapping[str, Any], groups: Collection[str], path: Path) -> dict[str, Any]:
    """Return the settings of an experiment with all choices in ``defaults``, and all values nested.

    Args:
        settings: the content of the file.
        groups: the names of the groups that an experiment can choose from.
        path: the file, for messages.

    Raises:
        ConfigError: if the file sets a key twice.
    """
    listed = settings.get("defaults") or []
    if not isinstance(listed, list):
        raise ConfigError(f"{path}: defaults must be a list; write a choice as a line such as strategy: fedbuff")
    defaults = [_as_override(each, groups) for each in listed]
    values: dict[str, Any] = {}
    for key, value in settings.items():
        if key in groups and isinstance(value, str) and "${" not in value:
            if any(isinstance(each, dict) and f"override /{key}" in each for each in defaults):
                raise ConfigError(f"{path}: {key} is chosen twice, also in defaults; choose it once")
            defaults.append({f"override /{key}": value})
        elif key != "defaults" and not str(key).startswith("~"):  # the composer removes the value of a ~key
            _insert(values, key, value, path)
    # Hydra requires the overrides at the end.
    defaults.sort(key=lambda each: isinstance(each, dict) and any(str(key).startswith("override ") for key in each))
    return {"defaults": defaults, **values} if defaults else values


def as_command(experiment: Mapping[str, Any]) -> dict[str, Any]:
    """Return the result of :func:`for_hydra` as the values of a command line by key, such as ``{"local.lr": 0.5}``."""
    entries = [item for each in experiment.get("defaults", ()) if isinstance(each, dict) for item in each.items()]
    chosen = {key.removeprefix("override /"): name for key, name in entries if key.startswith("override /")}
    return chosen | dict(_leaves({key: value for key, value in experiment.items() if key != "defaults"}, ""))


def _leaves(values: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        yield from _leaves(value, f"{prefix}{key}.") if isinstance(value, dict) else [(f"{prefix}{key}", value)]


def _as_override(entry: Any, groups: Collection[str]) -> Any:
    """Return an entry of ``defaults`` that chooses from a group as an override, which it must be for Hydra."""
    if isinstance(entry, dict) and len(entry) == 1:
        ((key, name),) = entry.items()
        group = str(key).removeprefix("override ").strip().removeprefix("/")
        if group in groups:
            return {f"override /{group}": name}
    return entry


def _insert(values: dict[str, Any], key: Any, value: Any, path: Path, prefix: str = "") -> None:
    """Set a key such as ``local.lr`` in nested mappings.

    Only the dots of a file's outermost keys separate levels. Inner keys may be names with dots, such as class names.
    """
    first, dot, rest = key.partition(".") if isinstance(key, str) and not prefix else (key, "", "")
    if dot:
        for name in reversed(rest.split(".")):
            value = {name: value}
    if first not in values:
        values[first] = value
    elif isinstance(value, dict) and isinstance(values[first], dict):
        for name, inner in value.items():
            _insert(values[first], name, inner, path, f"{prefix}{first}.")
    else:
        raise ConfigError(f"{path}: {prefix}{first} is given twice; give it once")
