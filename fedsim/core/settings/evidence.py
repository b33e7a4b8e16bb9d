"""Reads *evidence*: the plain values inside a user's objects, such as a namespace, a configuration or a closure.

Such a value may be a hyperparameter, or the folder of a run. So it can tell runs apart, but is no setting.
A string may also be a token, so it becomes a short hash, unless the user has passed it to a constructor.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from argparse import Namespace
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from torch import Tensor, nn

from fedsim.core.settings.clock_readings import is_clock_reading
from fedsim.core.settings.descriptions import (
    DTYPES,
    LONGEST,
    SCALARS,
    dotted_name,
    is_dict,
    is_list,
    readable_items,
    scalar,
    short_hash,
    shortened,
)
from fedsim.core.settings.text_hashes import text_hash
from fedsim.core.user_code.introspection import attributes_of, global_names, is_output, is_users
from fedsim.core.user_code.walking import Walk

DEEPEST, MOST = 5, 1000
"""The levels of objects, and the number of values, that one call reads."""

_ADDED_NAMES = ("_target_", "_code_")
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_UNREAD = (sys.stdlib_module_names - {"argparse", "types", "collections"}) | {"fedsim", "torch", "numpy", "pandas"}
"""Packages whose objects have data or a state, and no options of the user."""


class _Entry(NamedTuple):
    """A value under its dotted key. It ``is_given`` if it is an argument, or within a list or dictionary that is."""

    key: str
    value: Any
    depth: int
    is_given: bool


def evidence_in(
    roots: Mapping[str, Any], skipped: Iterable[Any] = (), sizes: dict[str, int] | None = None,
    given: Collection[str] = (),
) -> dict[str, Any]:  # fmt: skip
    """Return the plain values in and below ``roots`` by dotted key, the nearest first. Each object is read once.

    Args:
        roots: the values by key.
        skipped: objects that are not read.
        sizes: gets the length of each dictionary and list.
        given: the keys of the roots that are arguments. Their strings stay, also within lists and dictionaries.
    """
    found: dict[str, Any] = {}
    walk = Walk(
        (_Entry(key, each, 0, key in given) for key, each in roots.items()), nearest_first=True, skipped=skipped
    )
    room = MOST
    for entry in walk:
        key, value, depth, _ = entry
        with contextlib.suppress(Exception):  # a user's object may raise anything, and must still be usable
            if sizes is not None and isinstance(value, (dict, list)):
                sizes[key] = len(value)
            recorded = _recorded(entry)
            if recorded is not None:
                found |= recorded
            elif depth < DEEPEST and not walk.has_entered(value):
                if isinstance(value, type) and depth:
                    found[f"{key}._target_"] = dotted_name(value)
                parts = list(islice(_entries(value).items(), room))
                room -= len(parts)
                walk.enter(value, _entries_below(entry, parts))
    return found


def _recorded(entry: _Entry) -> dict[str, Any] | None:
    """Return the evidence of a plain value or a named function; None for an object whose parts are read."""
    key, value = entry.key, entry.value
    if is_clock_reading(value):
        return {}
    if _is_named_tuple(value):
        return None
    if has_text(value) and not (entry.is_given or key.endswith(_ADDED_NAMES)):
        return {key: text_hash(list(value) if is_list(value) else value)}
    if isinstance(value, (*SCALARS, PurePath, *DTYPES)):
        return {key: shortened(scalar(value))}
    if _is_flat_list(value):
        return {key: shortened(list(map(scalar, value)))}
    if isinstance(value, Tensor):
        if value.ndim:
            return {}
        return {key: scalar(value.item())}
    if inspect.isroutine(value) and entry.depth and "<" not in value.__qualname__:
        return {f"{key}._target_": dotted_name(value)}
    return None


def _entries_below(holder: _Entry, parts: list[tuple[Any, Any]]) -> list[_Entry]:
    is_container = isinstance(holder.value, (dict, list, tuple)) and not _is_named_tuple(holder.value)
    is_given = holder.is_given and is_container
    return [
        _Entry(f"{holder.key}.{name}", each, holder.depth + 1, is_given) for name, each in parts if _is_read(name, each)
    ]


def _is_named_tuple(value: Any) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_fields")


def has_text(value: Any) -> bool:
    """Return whether a value is a string or a path, or a list of plain values with one."""
    items = value if is_list(value) and len(value) <= MOST else [value]
    is_plain = all(isinstance(each, (*SCALARS, PurePath)) for each in items)
    return is_plain and any(isinstance(each, (str, PurePath)) and not isinstance(each, Enum) for each in items)


def globals_of_script(classes: Iterable[type]) -> dict[str, Any]:
    """Return the global variables that the methods of a script's classes read, except those of libraries."""
    found: dict[str, Any] = {}
    for cls in dict.fromkeys(base for each in classes for base in each.__mro__ if base.__module__ == "__main__"):
        members = [each.fget if isinstance(each, property) else each for each in vars(cls).values()]
        members = [inspect.unwrap(each) for each in members if inspect.isroutine(each)]
        for method in (each for each in members if isinstance(each, FunctionType)):
            variables = method.__globals__
            found |= {name: variables[name] for name in sorted(global_names(method.__code__) & variables.keys())}
    return {f"__main__.{name}": each for name, each in found.items() if name[0] != "_" and _may_be_option(each)}


def _may_be_option(value: Any) -> bool:
    if isinstance(value, (*SCALARS, PurePath, Namespace, SimpleNamespace)) or is_list(value) or is_dict(value):
        return True
    return (value if isinstance(value, (type, FunctionType)) else type(value)).__module__ == "__main__"


def _is_flat_list(value: Any) -> bool:
    return is_list(value) and len(value) <= MOST and all(isinstance(each, SCALARS) for each in value)


def _is_read(name: Any, value: Any) -> bool:
    """Return whether an entry is evidence. A private number may be an argument that a constructor has kept."""
    is_private = str(name).startswith("_") and name not in _ADDED_NAMES
    return isinstance(name, SCALARS) and not (is_private and has_text(value))


def _entries(value: Any) -> Mapping[Any, Any]:
    if is_dict(value):
        return readable_items(value) if len(value) <= MOST else {}
    if is_list(value):
        return dict(zip(getattr(value, "_fields", range(LONGEST)), value, strict=False))
    if isinstance(value, MethodType):
        return {"self": value.__self__}
    if isinstance(value, functools.partial):
        return {"function": value.func, "args": value.args, **value.keywords}
    if isinstance(value, nn.Module):
        layers = {name: each for name, each in value.named_modules() if not type(each).__module__.startswith("torch.")}
        return {name: each for name, each in vars(value).items() if name not in _OF_EVERY_MODULE} | layers
    if isinstance(value, (type, ModuleType)):
        return variables_of(value)
    if dotted_name(value).partition(".")[0] in _UNREAD or is_output(value):
        return {}
    if isinstance(value, FunctionType):
        return _captured(value)
    return variables_of(type(value)) | attributes_of(value)


def variables_of(owner: type | ModuleType) -> dict[str, Any]:
    """Return the public variables of a class or a Python module, which a program may use as its configuration."""
    if isinstance(owner, type):
        owners: list[Any] = [each for each in owner.__mro__[::-1] if each.__module__.partition(".")[0] not in _UNREAD]
    else:
        owners = [owner] if is_users(owner) else []
    found = {name: each for one in owners for name, each in vars(one).items() if not name.startswith("_")}
    return {name: each for name, each in found.items() if isinstance(each, (*SCALARS, list, tuple, dict))}


def _captured(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function reads, and for a lambda, which has no name, a hash of its code."""
    code = function.__code__
    found = {name: function.__globals__[name] for name in sorted(global_names(code) & function.__globals__.keys())}
    for name, each in inspect.signature(function, follow_wrapped=False).parameters.items():
        if each.default is not each.empty:
            found[name] = each.default
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            found[name] = cell.cell_contents
    if function.__name__ == "<lambda>":
        constants = [each for each in code.co_consts if isinstance(each, (*SCALARS, tuple))]
        instructions = {"_target_": "builtins.bytes", "text": shortened(repr(code.co_code))}  # as stored runs have it
        found["_code_"] = short_hash([instructions, shortened(constants), shortened(list(code.co_names))])
    return found
