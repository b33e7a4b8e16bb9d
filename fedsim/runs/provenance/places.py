"""The settings that only say where an input is. A run is identified by the content at these places."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.runs.provenance.code.given_code import is_given
from fedsim.runs.provenance.named_files import READERS
from fedsim.runs.provenance.stored_files import code_versions, file_hashes
from fedsim.runs.settings import find_setting

DATA_PATHS = ("data.path", "data.images")
"""The hash of the data stands for these."""

GIVEN_DATA = "data._target_"
"""A place if the data are an object of the user's program, whose name depends on their order there."""

FILE_PATHS = (*(f"{group}.path" for group in READERS), "initial", "local.teacher", "problem.server_examples")


def places_of(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the places in a configuration of the command line, by key."""
    values = {key: find_setting(config, key) for key in (*DATA_PATHS, *FILE_PATHS)}
    if is_given(target := find_setting(config, GIVEN_DATA)):
        values[GIVEN_DATA] = target
    return {key: value for key, value in values.items() if isinstance(value, str)}


def without_places(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration in which all places are empty texts."""
    blank = dict(config)
    for key in places_of(config):
        group, _, name = key.partition(".")
        if name:
            blank[group] = {**blank[group], name: ""}
        else:
            blank[group] = ""
    return blank


def known_content(stored: Mapping[str, Any], config: Mapping[str, Any], identity: Mapping[str, Any]) -> set[str]:
    """Return the keys of a run's files and given data whose content a stored run has read, too, at any place.

    Args:
        stored: the identity of the stored run.
        config: the configuration of the present run.
        identity: its identity.
    """
    before, now = file_hashes(stored), file_hashes(identity)
    known = set()
    for key, place in places_of(config).items():
        if key == GIVEN_DATA:
            version = code_versions(identity).get(place)
            if version and any(map(version.matches, code_versions(stored).values())):
                known.add(key)
        else:
            hashed = [name for name, path in identity.get("files", {}).items() if path == place and name in now]
            if hashed and all(before.get(name) == now[name] for name in hashed):
                known.add(key)
    return known
