"""Imports the user's modules once more, in a new process, to find the values that an import does not determine."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Collection, Sequence
from importlib import import_module
from pathlib import Path

from fedsim.runs.provenance.code.module_values import ModuleValues, imported_values, values_in
from fedsim.runs.provenance.program import UNCOUNTED, UNSET, Change, counts, value_change

_START = f"""
import json, sys
sys.path[:], sys.argv, modules, file = json.load(sys.stdin)
from {__name__} import write_values
write_values(modules, file)
"""


def varying_names(changes: Sequence[Change]) -> set[str]:
    """Return the names of the changed values that differ between any two imports, as a timestamp does."""
    names = {each.name for each in changes}
    own = {module: values for module, values in imported_values().items() if _has_any(module, names)}
    if not (candidates := differences(fresh := _new_values(own), own)):
        return set()
    # A script may have assigned the value in this process.
    return names & {each.name for each in candidates} & {each.name for each in differences(fresh, _new_values(own))}


def _has_any(module: str, names: Collection[str]) -> bool:
    return any(name.startswith(f"{module}.") for name in names)


def differences(first: ModuleValues, second: ModuleValues) -> list[Change]:
    """Return the values that differ in the modules that both have."""
    changes = []
    for module in first.keys() & second.keys():
        for name in filter(counts, first[module] | second[module]):
            before, now = first[module].get(name, UNSET), second[module].get(name, UNSET)
            if before != now and UNCOUNTED not in (before, now):
                changes.append(value_change(name, before, now))
    return sorted(changes)


def _new_values(modules: Collection[str]) -> ModuleValues:
    """Return the values of some modules after an import in a new process; nothing if this fails."""
    if not modules:
        return {}
    with tempfile.TemporaryDirectory(prefix="fedsim-") as folder:
        file = Path(folder, "values.json")  # the modules may print
        task = json.dumps([list(map(str, sys.path)), sys.argv, list(modules), str(file)])
        subprocess.run([sys.executable, "-P", "-c", _START], input=task.encode(), capture_output=True, check=False)
        return dict(json.loads(file.read_text())) if file.exists() else {}


def write_values(modules: Sequence[str], file: str) -> None:
    """Import some modules, and write their values to a file. This runs in the new process."""
    loaded = [import_module(name) for name in modules]
    Path(file).write_text(json.dumps(dict(zip(modules, map(values_in, loaded), strict=True))))
