"""Adds the old names to each module of fedsim when it is imported, and creates the modules that no longer exist.

This is an import hook, so that no other module of fedsim has to mention an old name.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from fedsim.legacy import members
from fedsim.legacy.moved import SUCCESSORS, forward_names
from fedsim.legacy.table import TODAY, warn

OLD_MODULES = {name.rpartition(".")[0] for name in TODAY} - {"fedsim"}
OLD_PACKAGES = {name.rpartition(".")[0] for name in OLD_MODULES} - {"fedsim"}
CHANGED_MODULES = OLD_MODULES | OLD_PACKAGES | members.PATHS.keys() | SUCCESSORS.keys()


def old_name(module: str, name: str, stacklevel: int = 3) -> Any:
    """Return the object that a module had under a name, with a warning. This is for a module's ``__getattr__``.

    Raises:
        AttributeError: if the module had no such name.
    """
    today = TODAY.get(f"{module}.{name}")
    if today is None:
        raise AttributeError(f"module '{module}' has no attribute '{name}'")
    # `from package import name` first checks within importlib that the name exists, and then reads it.
    if not sys._getframe(stacklevel - 1).f_code.co_filename.startswith("<frozen importlib"):
        warn(f"{module}.{name}", today, stacklevel)
    home, _, name = today.rpartition(".")
    return getattr(import_module(home), name)


def _add_old_names(module: ModuleType) -> None:
    name, names = module.__name__, vars(module)
    if name in SUCCESSORS:
        forward_names(module)
    if name in OLD_MODULES:
        own = names.get("__getattr__")
        old = [each.rpartition(".")[2] for each in TODAY if each.rpartition(".")[0] == name]
        names["__getattr__"] = lambda each: own(each) if own and each not in old else old_name(name, each)
        if "__file__" not in names:
            names["__all__"] = old  # for `import *`
    if name in OLD_PACKAGES:
        names.setdefault("__path__", [])  # only packages can have submodules
    members.extend(module)


class _Finder:
    """Finds the modules in ``CHANGED_MODULES``, and is the loader of those that have no file."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in CHANGED_MODULES:
            return None
        others = (each.find_spec(name, path, target) for each in sys.meta_path if not isinstance(each, _Finder))
        # A spec without an origin is a folder without __init__.py, such as one that only an old __pycache__ keeps.
        spec = next((each for each in others if each is not None and each.origin), None)
        if spec is None:
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        loader: Any = spec.loader  # each file has a loader object of its own
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            _add_old_names(module)

        loader.exec_module = exec_module
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        _add_old_names(module)


def install() -> None:
    """Install the import hook. ``import fedsim`` calls this."""
    if not any(isinstance(each, _Finder) for each in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
