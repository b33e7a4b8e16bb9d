"""Gives a worker the user's Python modules as the driver has them, because a script may have changed their values.

Sending all of them would also send every data set in a global variable. So a worker stops its work at the first import
of a module that it lacks, gets the module, and begins again. It runs a module's file only for a variable that cannot
be sent, such as a lock.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.user_code.snapshot import has_source, read_source
from fedsim.pool.transport import OF_THE_PROCESS, Parts, pack_with_code, unpack_with_code, user_modules


class ModuleWantedError(Exception):
    """A worker needs the module whose name is the argument."""


def pack_module(name: str) -> Parts:
    """Return the variables of one of the driver's modules, and the names of those that cannot be sent."""
    variables = {key: each for key, each in vars(sys.modules[name]).items() if key not in OF_THE_PROCESS}
    if parts := _packed((variables, [])):
        return parts
    unsent = [key for key, each in variables.items() if not _packed(each)]
    warn_once(f"pool=ray: cannot send {', '.join(unsent)} of the module {name}; workers get them from its file")
    return pack_with_code(({key: each for key, each in variables.items() if key not in unsent}, unsent))


def _packed(value: Any) -> Parts | None:
    try:
        return pack_with_code(value)
    except ConfigError:
        return None


class DriversModules(MetaPathFinder, Loader):
    """Imports the modules with these ``names`` from what the driver has sent.

    Attributes:
        received: results of :func:`pack_module` by name.
    """

    def __init__(self, names: Collection[str]) -> None:
        self.received: dict[str, Parts] = {}
        self._names, self._own = names, set(user_modules())
        self._failure: Exception | None = None
        if names:
            sys.meta_path.insert(0, self)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """A context that raises the error of a missing module or variable, even if the user's code has caught it."""
        try:
            yield
        finally:
            failure, self._failure = self._failure, None
            if failure is not None:
                for name in user_modules().keys() - self._own:  # they may have taken a default instead
                    sys.modules.pop(name, None)
                raise failure

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        """Return the spec of one of the driver's modules; None for any other."""
        if fullname not in self._names:
            return None
        if fullname not in self.received:
            raise self._failing(ModuleWantedError(fullname))
        return ModuleSpec(fullname, self)

    def exec_module(self, module: ModuleType) -> None:
        """Fill a module with the variables that the driver has sent."""
        variables, unsent = unpack_with_code(self.received[module.__name__])
        vars(module).update(variables)
        if unsent:
            vars(module)["__getattr__"] = partial(self._missing, module, unsent, variables.get("__getattr__"))

    def _missing(self, module: ModuleType, unsent: list[str], own_lookup: Any, name: str) -> Any:
        if name in unsent:
            sent, file = dict(vars(module)), Path(str(module.__file__))
            if has_source(str(file)):
                exec(compile(read_source(file).text, file, "exec", dont_inherit=True), vars(module))
                vars(module).update(sent)
            if vars(module).get(name) is None:  # the script has made it, or the file is on another machine
                text = f"pool=ray: {module.__name__}.{name} cannot be sent to workers; create it in a function"
                raise self._failing(ConfigError(text))
            return vars(module)[name]
        if own_lookup is None:
            raise AttributeError(f"module '{module.__name__}' has no attribute '{name}'")
        return own_lookup(name)

    def _failing(self, error: Exception) -> Exception:
        self._failure = self._failure or error
        return error
