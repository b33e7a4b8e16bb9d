"""Adds the old names to each module of fedsim when it is imported, and creates the modules that no longer exist.

This is an import hook, so that no other module of fedsim has to mention an old name.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

from fedsim.legacy import defaults, members, results
from fedsim.legacy.names import MODULES, ROWS, TODAY, todays_home, todays_module
from fedsim.legacy.table import warn

OLD_MODULES = {name.rpartition(".")[0] for name in TODAY} - {"fedsim"}
OLD_PACKAGES = {name.rpartition(".")[0] for name in OLD_MODULES} - {"fedsim"}
_MOVES = [row for row in ROWS if not row.warns and row.old != row.new]
_FORWARDING = {todays_module(row.old) if row.name else row.old.rpartition(".")[0] for row in _MOVES}
_PATCHES = defaults.PATCHES | results.PATCHES
CHANGED_MODULES = OLD_MODULES | OLD_PACKAGES | {*members.PATHS, *_PATCHES} | _FORWARDING | MODULES.keys()


def old_name(module: str, name: str, stacklevel: int = 3) -> Any:
    """Return the object that a module had under a name, with a warning. This is for a module's ``__getattr__``.

    Raises:
        AttributeError: if the module had no such name.
    """
    today = TODAY.get(f"{module}.{name}")
    if today is None:
        raise AttributeError(f"module '{module}' has no attribute '{name}'")
    home, _, new = today.rpartition(".")
    # `from package import name` first checks within importlib that the name exists, and then reads it.
    if not sys._getframe(stacklevel - 1).f_code.co_filename.startswith("<frozen importlib"):
        warn(f"{module}.{name}", f"{todays_module(home)}.{new}", stacklevel)
    return getattr(import_module(home), new)


def forward_names(module: ModuleType) -> None:
    """Let a module return what has moved away from it. The new modules import it, so it cannot import them itself."""
    old, own = module.__name__, vars(module).get("__getattr__")
    rows = [row for row in _MOVES if row.name and todays_module(row.old) == old]
    successors = [row.new for row in rows if row.name == "*"]

    def find(name: str) -> Any:
        if name == "__all__" and rows:  # for `import *`
            names = {each for one in (module, *map(import_module, successors)) for each in vars(one)}
            return sorted(each for each in names | {row.name for row in rows} if each[0] not in "_*")
        if f"{old}.{name}" in MODULES:
            return import_module(f"{old}.{name}")
        if (home := todays_home(old, name)) != old:
            return getattr(import_module(home), name)
        # `from package import module` first looks for an attribute, also while a successor is being imported.
        is_submodule = "__path__" in vars(module) and name in {each.name for each in iter_modules(module.__path__)}
        for successor in () if name.startswith("_") or is_submodule else successors:
            values = vars(import_module(todays_home(successor, name)))
            if name in values:
                return values[name]
        if own is not None:
            return own(name)
        raise AttributeError(f"module '{old}' has no attribute '{name}'")

    vars(module)["__getattr__"] = find


def _add_old_names(module: ModuleType) -> None:
    name, names = module.__name__, vars(module)
    if name in _FORWARDING:
        forward_names(module)
    if name in OLD_MODULES:
        own = names.get("__getattr__")
        old = [each.rpartition(".")[2] for each in TODAY if each.rpartition(".")[0] == name]
        names["__getattr__"] = lambda each: own(each) if own and each not in old else old_name(name, each)
        if "__file__" not in names:
            names["__all__"] = old  # for `import *`
    if name in OLD_PACKAGES:
        names.setdefault("__path__", [])  # only packages can have submodules
    if name in _PATCHES:
        _PATCHES[name](module)
    members.extend(module)


class _Finder:
    """Finds the modules in ``CHANGED_MODULES``, and is the loader of those that have no file."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in CHANGED_MODULES:
            return None
        if name in MODULES:
            return ModuleSpec(name, self)  # type: ignore[arg-type]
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
        if module.__name__ in MODULES:  # the import returns this entry, so patches of the old path take effect
            sys.modules[module.__name__] = import_module(MODULES[module.__name__])
        else:
            _add_old_names(module)


def install() -> None:
    """Install the import hook. ``import fedsim`` calls this."""
    if not any(isinstance(each, _Finder) for each in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
        for name in CHANGED_MODULES & sys.modules.keys():  # those that this module has imported
            _add_old_names(sys.modules[name])
