"""Finds the modules and names that have moved, by the table in :mod:`~fedsim.legacy.names`."""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

from fedsim.legacy.names import MODULES, ROWS, TODAY, todays_home, todays_module
from fedsim.legacy.table import warn

OLD_MODULES = {name.rpartition(".")[0] for name in TODAY} - {"fedsim"}
OLD_PACKAGES = {name.rpartition(".")[0] for name in OLD_MODULES} - {"fedsim"}
_MOVES = [row for row in ROWS if not row.warns and row.old != row.new]
_FORWARDING = {todays_module(row.old) if row.name else row.old.rpartition(".")[0] for row in _MOVES}
CHANGED_MODULES = OLD_MODULES | OLD_PACKAGES | _FORWARDING | MODULES.keys()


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


def missing_name(module: ModuleType, name: str) -> Any:
    """Return what has moved away from a module. The new modules import it, so it cannot import them itself.

    Raises:
        AttributeError: if the module had no such name.
    """
    old = module.__name__
    rows = [row for row in _MOVES if row.name and todays_module(row.old) == old] if old in _FORWARDING else []
    successors = [row.new for row in rows if row.name == "*"]
    if f"{old}.{name}" in TODAY:
        return old_name(old, name, 4)
    if name == "__all__" and rows:  # for `import *`
        names = {each for one in (module, *map(import_module, successors)) for each in vars(one)}
        return sorted(each for each in names | {row.name for row in rows} if each[0] not in "_*")
    if f"{old}.{name}" in MODULES:
        return import_module(f"{old}.{name}")
    if (home := todays_home(old, name)) != old:
        return getattr(import_module(home), name)
    if not name.startswith("_"):
        for successor in successors:
            values = vars(import_module(todays_home(successor, name)))
            if name in values:
                return values[name]
    raise AttributeError(f"module '{old}' has no attribute '{name}'")


def forward_names(module: ModuleType) -> None:
    """Let a module that the import hook has not loaded return what has moved away from it."""
    vars(module).setdefault("__getattr__", partial(missing_name, module))


def fill(module: ModuleType) -> None:
    """Complete the empty module that stands for one of ``CHANGED_MODULES`` without a file."""
    name = module.__name__
    if name in MODULES:  # the import returns this entry, so patches of the old path take effect
        sys.modules[name] = import_module(MODULES[name])
    if name in OLD_MODULES:  # for `import *`
        vars(module)["__all__"] = [each.rpartition(".")[2] for each in TODAY if each.rpartition(".")[0] == name]
    if name in OLD_PACKAGES:  # only packages can have submodules
        module.__path__ = []
