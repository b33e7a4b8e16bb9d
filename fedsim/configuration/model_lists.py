"""Replaces the names in the list of ``model=architectures`` by the settings of these models."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.configuration.choices import check_named, choice_file, choices, read_choice
from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError

ARCHITECTURES = "fedsim.problems.models.Architectures"


def with_listed_models(section: Any, folder: Path) -> Any:
    """Return the section ``model`` with a ``_target_`` in each entry of its list, so that a run names all its code.

    An entry is the name of a choice, or a mapping with this name as ``model`` and with settings, or has a ``_target_``.

    Raises:
        ConfigError: for an unknown name.
    """
    is_list = isinstance(section, Mapping) and section.get("_target_") == ARCHITECTURES
    if not is_list or not isinstance(section.get("models"), list):
        return section
    return {**section, "models": [_spelled_out(each, folder) for each in section["models"]]}


def _spelled_out(entry: Any, folder: Path) -> Any:
    if isinstance(entry, Mapping) and "_target_" in entry:
        return entry
    settings = dict(entry) if isinstance(entry, Mapping) else {"model": entry}
    if "model" not in settings:
        raise ConfigError(f"model.models: {entry} names no model; write an entry as {{model:mlp,hidden:32}}")
    name, known = str(settings.pop("model")), choices("model", folder)
    if name not in known or (path := choice_file("model", name, folder)) is None:
        raise ConfigError(f"model.models: {name} is an unknown name, {suggest(name, known)}")
    check_named("model", name, folder)
    # Without the class's defaults, which an untrusted study must not import.
    return {**read_choice("model", path), **settings}
