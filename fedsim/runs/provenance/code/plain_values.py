"""Finds the *values* in a variable of the user's program: its numbers and strings, by dotted name.

Numbers are recorded as they are, and strings as short hashes, because one may be a password.
"""

from __future__ import annotations

import datetime
import functools
import inspect
import reprlib
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from pathlib import PurePath
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np

from fedsim.core.settings.clock_readings import is_clock_reading
from fedsim.core.settings.config_hash import values_sha256
from fedsim.core.settings.text_hashes import text_hash
from fedsim.core.user_code.introspection import is_output, is_users
from fedsim.core.user_code.object_parts import parts_of
from fedsim.core.user_code.walking import Walk

_PLAIN = (type(None), bool, int, float, str)

_TEXTS = (str, PurePath, Enum, datetime.date, time.struct_time)
"""The classes into which flags with strings are parsed, and those of dates."""

_FUNCTIONS = (FunctionType, staticmethod, classmethod, type(functools.cache(len)))

_DEPTH, _OF_OBJECT = 9, 3
"""The levels of mappings that are read, and how many of them an object takes. Configurations are nested more deeply."""

_MOST_VALUES = 200
"""A variable with more values, such as a vocabulary, is recorded as one hash."""


class Leaf(NamedTuple):
    """A value, and the object that has it under a key. The holder of a variable's own value is None."""

    name: str
    value: Any
    holder: Any
    key: str


def is_visible(name: object) -> bool:
    """Return whether the values under a name are read. Names with ``_`` are for caches and counters."""
    return isinstance(name, str) and (not name.startswith("_") or name in ("__init__", "__call__"))


def defaults_of(function: FunctionType) -> dict[str, Any]:
    """Return the default arguments of a function by name, the positional ones first."""
    code, defaults = function.__code__, function.__defaults__ or ()
    names = code.co_varnames[code.co_argcount - len(defaults) : code.co_argcount]
    return dict(zip(names, defaults, strict=False)) | (function.__kwdefaults__ or {})


class ValueFinder:
    """Walks through mappings and the user's objects.

    Args:
        with_definitions: also read the attributes of classes, and the default arguments of functions.

    Attributes:
        converted: each named tuple and container of OmegaConf with the mapping that stands for it, by its id.
    """

    def __init__(self, with_definitions: bool) -> None:
        self._with_definitions = with_definitions
        self.converted: dict[int, tuple[Any, dict[Any, Any]]] = {}

    def leaves(self, name: str, variable: Any) -> list[Leaf]:
        """Return the values in a variable."""
        try:
            return list(self._below(Leaf(name, variable, None, "")))
        except Exception:  # a proxy may raise anything when its attributes are read
            return []

    def _below(self, root: Leaf) -> Iterator[Leaf]:
        # An object under two names has its values under both, so only the depth ends a cycle.
        walk = Walk([(root, _DEPTH)])
        for entry, depth in walk:
            value = _ordinary(entry.value)
            if all(type(each) in _PLAIN for each in items_of(value)):
                yield entry
                continue
            if type(value) is dict:
                if value is not entry.value:
                    value = self.converted.setdefault(id(entry.value), (entry.value, value))[1]
                members, depth = value, depth - 1
            else:
                members, depth = self._members(entry), depth - _OF_OBJECT
            if depth > 0:
                visible = [key for key in members if is_visible(key)]
                walk.add((Leaf(f"{entry.name}.{key}", members[key], value, key), depth) for key in visible)

    def _members(self, entry: Leaf) -> Mapping[Any, Any]:
        value, kind = entry.value, type(entry.value)  # `isinstance` would see through a proxy
        if issubclass(kind, type):
            if self._with_definitions and is_users(value):
                return dict(vars(value))
            return {}
        if kind in _FUNCTIONS:
            # Not those in a registry, whose content depends on the modules that a process has imported.
            is_defined_here = entry.holder is None or isinstance(entry.holder, type)
            function = inspect.unwrap(value)
            if self._with_definitions and is_defined_here and type(function) is FunctionType and is_users(function):
                return defaults_of(function)
            return {}
        if is_output(value):
            return {}
        return parts_of(value)


def items_of(value: Any) -> Sequence[Any]:
    """Return the items of a list or a tuple; otherwise the value alone."""
    if type(value) in (list, tuple):
        return value  # type: ignore[no-any-return]
    return [value]


def recorded(name: str, leaves: Sequence[Leaf], folder: str | None) -> dict[str, str]:
    """Return the values of a variable as a run stores them. ``folder`` is that of its file."""
    found = {each.name: as_text(each.value, folder) for each in leaves if not is_clock_reading(each.value)}
    if len(found) > _MOST_VALUES:
        return {name: f"{len(found)} values ({values_sha256(found)[:16]})"}
    return found


def as_text(given: Any, folder: str | None) -> str:
    """Return the hash of a string, or the text of a number. That of a long list ends with the hash of all items."""
    value = _ordinary(given)
    if any(isinstance(each, str) for each in items_of(value)):
        return text_hash(value, folder)
    text = reprlib.repr(value)
    if "..." in text:
        return f"{text} ({values_sha256({'': value})[:16]})"
    return text


def _ordinary(value: Any) -> Any:
    """Return a mapping, a list, a number or a string in place of the other forms that configurations have."""
    kind = type(value)
    if issubclass(kind, _TEXTS):
        return str(value)
    if kind in (list, tuple):
        return kind(str(each) if issubclass(type(each), _TEXTS) else each for each in value)
    if issubclass(kind, tuple) and hasattr(kind, "_asdict"):
        return value._asdict()
    if issubclass(kind, np.generic):
        return value.item()
    if (omegaconf := sys.modules.get("omegaconf")) and issubclass(kind, omegaconf.Container):
        return omegaconf.OmegaConf.to_container(value)  # without resolving it, which would run resolvers
    return value
