"""Tells which objects an object refers to, also through closures, default arguments and global variables."""

from __future__ import annotations

import weakref
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from contextlib import suppress
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from fedsim.core.user_code.introspection import attributes_of, global_names, is_user_code, is_users
from fedsim.core.user_code.walking import Walk

PLAIN = frozenset({type(None), bool, int, float, str, bytes})
"""Types whose values refer to nothing."""

Found = dict[int, tuple[Any, dict[Any, Any]]]
"""Objects by their ids, each with its parts."""


def parts_of(value: Any) -> dict[Any, Any]:
    """Return what an object refers to, by keys for :func:`put`. A library's object has parts only if it is callable."""
    kind = type(value)  # `isinstance` would see through a proxy
    if issubclass(kind, (dict, list, tuple, deque)):
        return dict(dict.items(value) if issubclass(kind, dict) else enumerate(value))
    if kind is FunctionType:
        names = global_names(value.__code__) if is_user_code(value.__code__.co_filename) else ()
        parts: dict[Any, Any] = {name: value.__globals__[name] for name in names if name in value.__globals__}
        return parts | dict(enumerate((value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value))))
    if kind is CellType:
        with suppress(ValueError):  # it is empty
            return {"cell_contents": value.cell_contents}
    if kind is partial:
        return dict(enumerate((value.func, value.args, value.keywords, vars(value))))
    if kind in (MethodType, BuiltinMethodType):
        return {0: getattr(value, "__func__", None), 1: value.__self__}
    if kind is SharedDict:
        return {"copies": value.copies}
    if kind is weakref.ref:
        return {0: value()}
    if issubclass(kind, (type, ModuleType, *weakref.ProxyTypes)):
        return {}
    return attributes_of(value) if callable(value) or kind in (SimpleNamespace, Namespace) or is_users(kind) else {}


def put(holder: Any, key: Any, part: Any) -> None:
    """Replace one of the :func:`parts_of` a container, a cell or an object with attributes."""
    if isinstance(holder, (dict, list, deque)):
        holder[key] = part
    else:
        object.__setattr__(holder, key, part)


def reachable(roots: Iterable[Any], parts: Callable[[Any], dict[Any, Any]] = parts_of) -> Found:
    """Return all objects that can be reached from ``roots`` by their ids, each with its ``parts``."""
    found: Found = {}
    walk = Walk(each for each in roots if type(each) not in PLAIN)
    for value in walk:
        if not walk.has_entered(value):
            own = parts(value)
            found[id(value)] = value, own
            walk.enter(value, [each for each in own.values() if type(each) not in PLAIN])
    return found


class SharedDict(MutableMapping[Any, Any]):
    """The user's dictionary as a copy's functions read and write it: with ``copies`` in place of ``originals``."""

    def __init__(self, shared: Any, originals: list[Any], copies: list[Any]) -> None:
        self.shared, self.originals, self.copies = shared, originals, copies

    def _original(self, value: Any) -> Any:
        return next((self.originals[at] for at, each in enumerate(self.copies) if each is value), value)

    def _copy(self, value: Any) -> Any:
        return next((self.copies[at] for at, each in enumerate(self.originals) if each is value), value)

    def __getitem__(self, key: Any) -> Any:
        return self._copy(self.shared[self._original(key)])

    def __setitem__(self, key: Any, value: Any) -> None:
        self.shared[self._original(key)] = self._original(value)

    def __delitem__(self, key: Any) -> None:
        del self.shared[self._original(key)]

    def __contains__(self, key: Any) -> bool:
        return self._original(key) in self.shared

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the copy of a value. The inherited method would fill a defaultdict."""
        return self._copy(self.shared.get(self._original(key), default))

    def __iter__(self) -> Iterator[Any]:
        return map(self._copy, self.shared)

    def __len__(self) -> int:
        return len(self.shared)

    def copy(self) -> dict[Any, Any]:
        """Return a plain dictionary of the copies."""
        return dict(self)

    def __copy__(self) -> SharedDict:
        return SharedDict(self.shared, self.originals, self.copies)

    def __reduce__(self) -> Any:  # another process gets the entries, without the original module
        return defaultdict, (getattr(self.shared, "default_factory", None),), None, None, iter(self.items())
