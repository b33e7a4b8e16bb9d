"""Records the text of each of the user's modules at its import, which Python does not keep.

A notebook goes on with the imported text after its file was edited. ``import fedsim`` starts the record.
"""

from __future__ import annotations

import contextlib
import glob
import os
import sys
from collections.abc import Sequence
from functools import lru_cache
from importlib.machinery import PathFinder
from types import ModuleType

from fedsim.core.introspection import is_fedsim, is_user_code

TEXTS: dict[str, tuple[str, bytes]] = {}
"""The module's name and its text at the latest import, by the absolute path of the file."""


def is_own_file(module: str, path: object) -> bool:
    """Return whether a module with this path is Python source of the user."""
    if not (isinstance(path, str) and path.endswith(".py")) or is_fedsim(module) or not is_user_code(path):
        return False
    depth = module.count(".") + (os.path.basename(path) == "__init__.py")
    return not is_installed(module.partition(".")[0], os.path.abspath(os.path.join(path, *[os.pardir] * (depth + 1))))


def is_installed(package: str, folder: str) -> bool:
    """Return whether pip has put a top-level module or package into a folder, as ``pip install --target`` does."""
    return package in _installed_in(folder)


@lru_cache(maxsize=256)
def _installed_in(folder: str) -> set[str]:
    names = set()
    for record in glob.glob(os.path.join(glob.escape(folder), "*.dist-info", "RECORD")):
        with contextlib.suppress(OSError), open(record, encoding="utf-8", errors="replace") as file:
            names |= {line.partition(",")[0].partition("/")[0].removesuffix(".py") for line in file}
    return names


def _record(module: str, path: str | None) -> None:
    if path and is_own_file(module, path):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            TEXTS[os.path.abspath(path)] = module, file.read()


class Recorder:
    """An entry of ``sys.meta_path`` that finds no module, and so leaves each import to the other entries."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        """Record the text of a module that is about to be imported or reloaded."""
        if is_fedsim(name) or not any(is_user_code(os.path.join(each, "")) for each in path or [""]):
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
