"""Makes the entries of a run's identity for the values in the user's modules and script."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from fedsim.core.settings.text_hashes import is_text_hash
from fedsim.runs.provenance.code.fixed_values import command_of_run, fixed_values
from fedsim.runs.provenance.code.given_code import Definition
from fedsim.runs.provenance.code.module_values import folder_of, loaded_modules, values_in
from fedsim.runs.provenance.stored_files import STEERING, TEXT_HASHES, VALUES


def value_entries(files: Mapping[str, PurePath], given: Mapping[str, Definition], is_command: bool) -> dict[str, Any]:
    """Return the entries for some files and some definitions of a script, each by its name.

    A script may assign other values for each call of ``simulate``, so only a command has those of the import.

    Raises:
        OtherValuesError: in a run of a sweep or study, if its values are not those of the command.
    """
    loaded = loaded_modules()
    modules = {file: loaded[path] for file, each in files.items() if (path := os.path.abspath(each)) in loaded}
    found: dict[str, tuple[Mapping[str, str], str | None]]
    flags: set[str] = set()
    if is_command:
        command = command_of_run()
        if command is None:
            command = fixed_values()
            values = command.modules
        else:
            values = command.of_run()
        found = {file: (values[name], folder_of(sys.modules[name])) for file, name in modules.items()}
        found |= {name: (each.values, each.folder) for name, each in given.items()}
        flags = {name for own, folder in found.values() for name in command.flags_in(own, folder)}
    else:
        found = {file: (values_in(sys.modules[name]), None) for file, name in modules.items()}
    entries: dict[str, Any] = {VALUES: {}, TEXT_HASHES: {}}
    for file, (own, _) in found.items():
        entries[TEXT_HASHES][file] = {key: each for key, each in own.items() if is_text_hash(each)}
        entries[VALUES][file] = {key: each for key, each in own.items() if not is_text_hash(each)}
    if flags:
        entries[STEERING] = sorted(flags)
    return entries
