"""Gives stored settings the defaults of their release, where these have changed since."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from fedsim.formats.renamed import with_todays_names

OldDefault = tuple[str, str, Any]
"""The stored name of a class, or "" for the top level; the name of a setting; its old default."""


def add_old_defaults(section: dict[str, Any], old_defaults: Sequence[OldDefault]) -> None:
    """Add the old defaults that the settings of one class, or those of the top level, lack."""
    for owner, name, value in old_defaults:
        if section.get("_target_", "") == owner:
            section.setdefault(name, with_todays_names(value))


def sections_in(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the mappings with a ``_target_`` within a value."""
    if isinstance(value, dict) and "_target_" in value:
        yield value
    if isinstance(value, (dict, list)):
        for each in list(value.values() if isinstance(value, dict) else value):
            yield from sections_in(each)
