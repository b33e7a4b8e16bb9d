"""Copies a module with its references, also those in functions, which ``copy.deepcopy`` shares with the original."""

from __future__ import annotations

import copy
import weakref
from argparse import Namespace
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any

from torch import Tensor, nn

from fedsim.core.checks import is_omegaconf
from fedsim.core.user_code.object_parts import PLAIN, Found, SharedDict, parts_of, put, reachable

_REBUILT = (tuple, partial, MethodType, BuiltinMethodType, weakref.ref)
"""Objects whose parts cannot be assigned."""
_DICTS = (dict, defaultdict, OrderedDict)


def _leading_to(targets: Iterable[int], through: Found) -> set[int]:
    """Return the ids ``targets``, and those of the objects in ``through`` that lead to one of them."""
    holders = defaultdict(list)
    for key, (_, parts) in through.items():
        for part in parts.values():
            holders[id(part)].append(key)
    waiting = list(targets)
    for key in waiting:
        waiting += holders.pop(key, ())
    return set(waiting)


def deep_copy(module: nn.Module, memo: dict[int, Any], outside: Any = None, stands_in: bool = False) -> tuple[Any, Any]:
    """Return a deep copy in which functions and weak references refer to the copy instead of the original.

    Closures, default arguments, the global variables that a function names, and containers in them are followed. Those
    that do not lead back to ``module``, such as a list in which a hook records, stay shared.

    Args:
        module: what is copied.
        memo: as for ``copy.deepcopy``.
        outside: functions, or containers of them, that may refer to ``module``. Their versions for the copy are the
            second result.
        stands_in: whether the copy runs in place of the original, and not beside it.
    """
    found = reachable([module, outside])
    layers = {id(each) for each in (*module.modules(), *module.parameters(), *module.buffers())}
    memo = _shared_variables(found, layers, stands_in) | memo
    other = copy.deepcopy(module, memo)
    return other, _Redirection(found, memo, layers).translated(outside)


def _keys(value: Any) -> set[int]:
    return set(map(id, value)) if type(value) in (*_DICTS, set) else set()


def _shared_variables(found: Found, layers: set[int], stands_in: bool) -> dict[int, Any]:
    """Return the program's settings and the variables of functions, which are shared even if they are attributes."""
    functions = [each for each, _ in found.values() if type(each) in (FunctionType, partial)]
    named = reachable(functions, lambda each: {} if id(each) in layers else found[id(each)][1])
    shared = {key: each for key, (each, _) in found.items() if type(each) is Namespace or is_omegaconf(each)}
    for key, (each, parts) in named.items():
        # Modules that run beside each other need their own place for activations, which is empty or has tensors.
        is_empty = all(part is None for part in parts.values())
        if not callable(each) and (not is_empty or (stands_in and type(each) in (*_DICTS, list, deque, set))):
            shared[key] = each
    own = [key for key, (each, _) in named.items() if _keys(each) & layers]
    own += [key for key, (each, _) in named.items() if issubclass(type(each), Tensor) and not stands_in]
    return {key: shared[key] for key in shared.keys() - _leading_to([*layers, *own], found)} if shared else {}


class _Globals(dict[str, Any]):
    """The global variables of a copied function: some of its own, and otherwise the present ones of the original."""

    def __init__(self, original: dict[str, Any]) -> None:
        super().__init__({name: each for name, each in original.items() if name.startswith("__")})
        self._original = original

    def __missing__(self, name: str) -> Any:
        return self._original[name]

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or name in self._original


class _Redirection:
    """Completes a deep copy: replaces all that it shares with the original, and that leads to a part of the original.

    Args:
        found: the result of :func:`reachable` for the original.
        memo: the copies of its parts, by their ids.
        layers: the ids of its layers, parameters and buffers.
    """

    def __init__(self, found: Found, memo: dict[int, Any], layers: set[int]) -> None:
        self._found = found
        copied = {key: memo[key] for key, (each, _) in found.items() if memo.get(key, each) is not each}
        self._copies = {key: each for key, each in copied.items() if not isinstance(each, _REBUILT)}
        holders = dict(self._copies)
        self._layers = [found[key][0] for key in layers & holders.keys()]
        self._stale = _stale_objects(found, set(holders), layers)
        for key, holder in holders.items():
            for name, part in found[key][1].items():
                # A class may have made the part anew in `__setstate__`, or left it out.
                if id(part) in self._stale and parts_of(holder).get(name) is copied.get(id(part), part):
                    put(holder, name, self.translated(part))

    def translated(self, value: Any) -> Any:
        """Return the object that the copy has in place of ``value``."""
        if id(value) in self._copies or id(value) not in self._stale:
            return self._copies.get(id(value), value)
        parts = self._found[id(value)][1]
        if isinstance(value, FunctionType):
            return self._function(value, parts)
        if isinstance(value, _REBUILT):
            return self._copies.setdefault(id(value), _rebuilt(value, [*map(self.translated, parts.values())]))
        if type(value) in _DICTS:
            originals = self._layers + [each for each in parts.values() if type(each) not in PLAIN]
            view = self._copies[id(value)] = SharedDict(value, originals, [])
            view.copies += map(self.translated, originals)
            return view
        other = self._copies[id(value)] = CellType() if isinstance(value, CellType) else copy.copy(value)
        if other is not value:
            for name, part in parts.items():
                put(other, name, self.translated(part))
        return other

    def _function(self, function: FunctionType, parts: dict[Any, Any]) -> FunctionType:
        names = [name for name in parts if isinstance(name, str)]
        own = [name for name in names if id(parts[name]) in self._stale or id(parts[name]) in self._copies]
        variables = _Globals(function.__globals__) if own else function.__globals__
        closure = self.translated(function.__closure__)
        if id(function) in self._copies:  # its closure has led back to it
            return self._copies[id(function)]  # type: ignore[no-any-return]
        other = self._copies[id(function)] = FunctionType(
            function.__code__, variables, function.__name__, None, closure
        )
        other.__module__, other.__qualname__ = function.__module__, function.__qualname__
        other.__defaults__ = self.translated(parts[1])
        other.__kwdefaults__, other.__dict__ = (dict(self.translated(parts[at]) or {}) for at in (2, 3))
        variables.update({name: self.translated(parts[name]) for name in own})
        return other


def _stale_objects(found: Found, copied: set[int], layers: set[int]) -> set[int]:
    """Return the ids of the objects that a copy shares with the original, and that must be replaced in the copy."""
    others = {key: each for key, each in found.items() if key not in copied}
    followed = {key: each for key, each in others.items() if _is_followed(each[0])}
    records = {key for key, (each, _) in followed.items() if _keys(each) & layers}
    attributes = {id(part) for key in copied for part in found[key][1].values()}
    for key, variables in _functions_with_layers(others, layers):  # they may record by these layers
        records |= {id(one) for one in variables if type(one) in _DICTS and not one} - attributes
        objects = [one for one in variables if id(one) in others and id(one) not in followed]
        if _any_has_keys(objects, layers & set(map(id, variables))):
            del followed[key]  # it needs the original layers as keys, because these objects stay as they are
    return _leading_to([*copied, *records], followed) - copied


def _is_followed(value: Any) -> bool:
    # Another object, such as an experiment that has the model, stays shared: its settings may change.
    return callable(value) or isinstance(value, (dict, list, tuple, deque, CellType, SharedDict))


def _functions_with_layers(found: Found, layers: set[int]) -> Iterator[tuple[int, list[Any]]]:
    """Yield the id and the variables of each function that has one of the layers in a variable."""
    for key, (each, parts) in found.items():
        if type(each) is FunctionType:
            variables = _variables_of(parts)
            if layers & set(map(id, variables)):
                yield key, variables


def _any_has_keys(objects: list[Any], keys: set[int]) -> bool:
    """Return whether one of the objects, or a part of it, has keys with all these ids."""
    return any(keys <= _keys(part) for one in objects for part in (one, *parts_of(one).values()))


def _variables_of(parts: dict[Any, Any]) -> list[Any]:
    """Return the values that a function with these parts has in its closure, its defaults and global variables."""
    cells = [each for cell in parts[0] or () for each in parts_of(cell).values()]
    return [*cells, *(parts[1] or ()), *(parts[2] or {}).values(), *(parts[at] for at in parts if isinstance(at, str))]


def _rebuilt(value: Any, parts: list[Any]) -> Any:
    """Return an object like ``value``, one of ``_REBUILT``, with other parts."""
    if isinstance(value, tuple):
        return tuple.__new__(type(value), parts)
    if isinstance(value, partial):
        other = partial(parts[0], *parts[1], **parts[2])
        vars(other).update(parts[3])
        return other
    return getattr(parts[1], value.__name__) if isinstance(value, BuiltinMethodType) else type(value)(*parts)
