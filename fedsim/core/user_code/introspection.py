"""Finds out which code comes from users, which methods they override, and which attributes an object has."""

from __future__ import annotations

import dataclasses
import dis
import inspect
import io
import os
import re
import sys
import sysconfig
from collections.abc import Iterable
from functools import cache, lru_cache
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, ClassVar


def is_fedsim(module: str) -> bool:
    """Return whether a module belongs to fedsim."""
    return module.partition(".")[0] == "fedsim"


class Overridable:
    """Base of all classes whose methods users may override: problems, local rules, strategies, device models.

    For some of these methods, fedsim has faster code with the same results. Before it uses this code, it checks with
    :meth:`redefines` that the user has not changed the method.
    """

    _originals: ClassVar[dict[str, Any]] = {}
    """Attributes of the class by name, as they were when the class was defined. User classes do not need this record,
    and it would be pickled with them for workers."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if package_of(cls.__module__) == "fedsim":
            cls._originals = {name: getattr(cls, name, None) for name in dir(cls) if not name.startswith("__")}

    def unused_settings(self) -> dict[str, str]:
        """Return the settings of a run that have no effect with this object, each with the reason.

        Keys are names of settings or groups on the command line: ``{"compute.jitter_law": "with compute.jitter=0"}``. A
        run is rejected if one of these settings differs from its default.
        """
        return {}

    def redefines(self, base: type[Overridable], *methods: str) -> bool:
        """Return whether any of ``methods`` differs from the method that fedsim defines in ``base``.

        A method differs if a subclass overrides it, or if another function was assigned to the object or to a class.
        """
        cls, assigned, originals = type(self), vars(self), base._originals
        return any(getattr(cls, name) is not originals[name] or name in assigned for name in methods)


def attributes_of(value: Any) -> dict[str, Any]:
    """Return all attributes of an object, whether they are stored in its ``__dict__`` or in slots."""
    kind: Any = type(value)
    in_slots = {name: getattr(value, name) for name in slots_of(kind) if hasattr(value, name)}
    return in_slots | getattr(value, "__dict__", {})


@cache
def slots_of(kind: type) -> frozenset[str]:
    """Return the names of all slots of a class and its bases."""
    names: set[str] = set()
    for each in kind.__mro__:
        slots = vars(each).get("__slots__", ())
        names |= {slots} if isinstance(slots, str) else set(slots)
    return frozenset(names - {"__dict__", "__weakref__"})


@lru_cache(maxsize=1024)
def global_names(code: CodeType) -> frozenset[str]:
    """Return the global names that code reads. ``co_names`` also has those of attributes."""
    names = frozenset(each.argval for each in dis.get_instructions(code) if each.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    return names.union(*(global_names(each) for each in code.co_consts if isinstance(each, CodeType)))


def signature(target: Any) -> inspect.Signature:
    """Return ``inspect.signature(target)``. It is cached for classes and functions, as each run reads hundreds."""
    is_class, is_function = inspect.isclass(target), inspect.isfunction(target)
    if is_class or is_function or target is object.__init__:  # whose signature is parsed from a text
        return _signature(target, target.__init__ if is_class else None)
    return inspect.signature(target)


@lru_cache(maxsize=1024)
def _signature(target: Any, constructor: Any) -> inspect.Signature:
    return inspect.signature(target)  # `constructor` is part of the key, because it can be replaced


def argument_defaults(target: Any) -> dict[str, Any]:
    """Return the arguments of a class or function with their defaults; ``Parameter.empty`` for required ones."""
    is_ours = is_fedsim(str(target.__module__))  # a notebook may reload a user's class in place
    found = dict((_arguments if is_ours else _arguments.__wrapped__)(target))
    if not dataclasses.is_dataclass(target):
        return found
    # A rule that a strategy has wrapped has the fields of both classes, but the constructor of one.
    for each in dataclasses.fields(target):
        if each.default_factory is not dataclasses.MISSING and each.name in found:
            found[each.name] = each.default_factory()
        elif each.default is not dataclasses.MISSING and each.init:
            found.setdefault(each.name, each.default)
    return found


@lru_cache(maxsize=256)
def _arguments(target: Any) -> dict[str, Any]:
    """Return the defaults in a signature. A constructor with ``**more`` also has the arguments of its base class."""
    constructors = [vars(each)["__init__"] for each in getattr(target, "__mro__", ()) if "__init__" in vars(each)]
    found: dict[str, Any] = {}
    for function in constructors or [target]:
        try:
            arguments = list(inspect.signature(function).parameters.values())
        except (TypeError, ValueError):  # it is written in C
            break
        if constructors:
            arguments = arguments[1:]  # without `self`
        named = [each for each in arguments if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]
        found = {each.name: each.default for each in named} | found
        if not any(each.kind is each.VAR_KEYWORD for each in arguments):
            break
    return found


INSTALLED = re.compile(r"[/\\](site|dist)-packages[/\\]")
"""Found in the paths of files of installed packages."""

LIBRARY_FOLDERS = (sysconfig.get_path("stdlib"), str(Path(__file__).parents[2]))
"""Folders of the standard library and of fedsim."""


@cache
def is_user_code(file: str) -> bool:
    """Return whether a source file is outside the standard library, fedsim and all installed packages."""
    return not (file.startswith(tuple(f"{folder}{os.sep}" for folder in LIBRARY_FOLDERS)) or INSTALLED.search(file))


def is_users(value: type | FunctionType | ModuleType) -> bool:
    """Return whether a class, function or Python module is the user's code. Those of a notebook have no file."""
    name = value.__name__ if isinstance(value, ModuleType) else str(value.__module__)
    files = (getattr(sys.modules.get(each), "__file__", None) for each in (package_of(name), name))
    if file := next(filter(None, files), None):
        return name == "__main__" or (not is_fedsim(name) and is_user_code(os.path.abspath(file)))
    return package_of(name) not in sys.stdlib_module_names


OUTPUTS = (
    "logging.",
    "loguru.",
    "_io.TextIOWrapper",
    "_csv.writer",
    "torch.utils.tensorboard.",
    "tensorboardX.",
    "tqdm.",
    "wandb.sdk.wandb_run.",
)
"""The beginnings of the names of classes whose objects only write logs."""


def is_output(value: Any) -> bool:
    """Return whether an object only writes logs, so that its state cannot change the results of a run."""
    is_listed = any(f"{each.__module__}.{each.__name__}".startswith(OUTPUTS) for each in type(value).__mro__)
    return is_listed and not (isinstance(value, io.IOBase) and not value.closed and not value.writable())


LIBRARIES = ("torch", "numpy", "transformers", "peft")
"""Packages that :func:`modules_of` omits, in addition to the standard library. Runs record their versions."""


def modules_of(objects: Iterable[Any]) -> set[str]:
    """Return the names of the loaded modules that may determine how ``objects`` behave.

    These are the modules in which the classes of the objects, their base classes, and functions among the objects are
    defined. If such a module is outside fedsim, it may import others, so all loaded modules of its package and of its
    folder are included, too. The standard library and ``LIBRARIES`` are omitted.
    """
    definitions = [each for value in objects for each in (value, *type(value).__mro__)]
    defining = {getattr(each, "__module__", None) or "builtins" for each in definitions}
    defining = {name for name in defining if not _is_library(name)}
    of_users = {name for name in defining if package_of(name) != "fedsim"}
    if not of_users:  # the search below takes 10 ms
        return defining
    packages, folders = {package_of(name) for name in of_users}, {_folder(name) for name in of_users} - {""}
    return defining | {name for name, package, folder in _other_modules() if package in packages or folder in folders}


_searched: tuple[dict[str, ModuleType], list[tuple[str, str, str]]] = {}, []


def _other_modules() -> list[tuple[str, str, str]]:
    """Return name, package and folder of the loaded modules outside fedsim and its libraries; kept until an import."""
    global _searched
    if (loaded := sys.modules.copy()) != _searched[0]:
        names = [name for name in loaded if package_of(name) != "fedsim" and not _is_library(name)]
        _searched = loaded, [(name, package_of(name), _folder(name)) for name in names]
    return _searched[1]


@cache
def package_of(module: str) -> str:
    """Return the top-level package of a module."""
    return module.partition(".")[0]


@cache
def _is_library(module: str) -> bool:
    return package_of(module) in sys.stdlib_module_names or package_of(module) in LIBRARIES


def _folder(module: str) -> str:
    """Return the folder of a loaded module; empty for built-in modules, and for the folder of installed packages."""
    return _folder_of_file(getattr(sys.modules.get(module), "__file__", None) or "")


@cache  # each run looks at thousands of modules
def _folder_of_file(file: str) -> str:
    folder = os.path.dirname(file)
    return "" if folder.endswith("-packages") else folder
