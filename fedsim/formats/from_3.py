"""Converts the runs of format 3 (release 0.14.0) to format 4.

The functions accept any content, because files may be damaged, and also their own results, because a resume replaces
``config.yaml`` before the identity.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.core.records.directions import RISING, direction, words_in
from fedsim.core.settings.config_hash import NEXT_CONFIG, config_sha256
from fedsim.formats.old_defaults import OldDefault, add_old_defaults, sections_in
from fedsim.formats.renamed import with_todays_names

Values = dict[str, Any]

_ARRAY_READERS = ("fedsim.data.files.NpzFile", "fedsim.data.files.Leaf")

OLD_DEFAULTS: list[OldDefault] = [
    # A changed default of a class is one line.
    *((reader, "scaling", "images") for reader in _ARRAY_READERS),
]  # fmt: skip
"""The values that runs get for the settings that they lack. Any other missing setting has today's default."""


def from_3(config: Mapping[str, Any], manifest: Mapping[str, Any]) -> tuple[Values, Values]:
    """Return a configuration and a manifest with the defaults of their release."""
    settings, entries = settings_from_3(config), settings_from_3(manifest)
    if any(manifest.get(key) == config_sha256(config) for key in ("config_sha256", NEXT_CONFIG)):
        entries["config_sha256"] = config_sha256(settings)
    return settings, entries


def settings_from_3(stored: Mapping[str, Any]) -> Values:
    """Return a copy in which the settings of all classes have today's names of classes, and ``OLD_DEFAULTS``."""
    values: Values = with_todays_names(stored)
    for section in sections_in(values):
        add_old_defaults(section, OLD_DEFAULTS)
    for settings in (values, values.get("settings")):
        _keep_unit_of_arrays(settings)
    return values


def _keep_unit_of_arrays(settings: Any) -> None:
    """State that the targets in files of arrays are not scaled. ``scale_targets=None`` has only scaled a table's."""
    if not isinstance(settings, dict):
        return
    data, problem = settings.get("data"), settings.get("problem")
    has_arrays = isinstance(data, dict) and data.get("_target_") in _ARRAY_READERS
    if has_arrays and isinstance(problem, dict) and problem.get("scale_targets", False) is None:
        problem["scale_targets"] = False


def direction_in_3(column: str) -> str:
    """Return the better values of a metric in a run that states none. Until format 3, every name had a direction."""
    return direction(column) or ("smaller" if RISING.isdisjoint(words_in(column)) else "larger")
