"""Records the text of the user's modules and of the strategies at their import, which Python does not keep.

A notebook goes on with the imported text after its file was edited. ``import fedsim`` starts the record.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from types import ModuleType

from fedsim.core.user_code.introspection import is_fedsim, is_user_code

TEXTS: dict[str, tuple[str, bytes]] = {}
"""The module's name and its text at the latest import, by the absolute path of the file."""

RELOADED: set[str] = set()
"""The names of the modules that the program has imported again after an edit."""


def _is_edited_by_users(module: str, path: str) -> bool:
    return module.startswith("fedsim.strategies.") or (not is_fedsim(module) and is_user_code(path))


def _record(module: str, path: object) -> None:
    if isinstance(path, str) and path.endswith(".py") and _is_edited_by_users(module, path):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            path, entry = os.path.abspath(path), (module, file.read())
            if TEXTS.get(path, entry) != entry:
                RELOADED.add(module)
            TEXTS[path] = entry


class Recorder:
    """An entry of ``sys.meta_path`` that finds no module, and so leaves each import to the other entries."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        """Record the text of a module that is about to be imported or reloaded."""
        if not any(_is_edited_by_users(name, os.path.join(each, "")) for each in path or [""]):
            return
        if spec := PathFinder.find_spec(name, path):
            _record(name, spec.origin)


def install() -> None:
    """Start the record. Modules that are already loaded count as imported now."""
    if any(isinstance(each, Recorder) for each in sys.meta_path):
        return
    sys.meta_path.insert(0, Recorder())
    for name, module in sys.modules.copy().items():
        # Not __main__, as which IPython runs one script after the other.
        if type(module) is ModuleType and not name.startswith("__"):
            _record(name, vars(module).get("__file__"))
