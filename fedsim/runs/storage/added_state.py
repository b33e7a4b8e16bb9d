"""Adds to the state from a checkpoint the attributes that its classes have gained since it was saved."""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Collection
from typing import Any

from fedsim.core.user_code.introspection import argument_defaults, attributes_of, slots_of
from fedsim.core.user_code.walking import Walk, each_once

PLAIN = (bool, int, float, str, type(None), tuple, list, dict, set)


def complete_state(saved: dict[str, Any], new: dict[str, Any], shared: Collection[Any]) -> None:
    """Add the missing attributes to a restored state.

    An object that a new run has, too, gets the values from there: the new run has the settings of the stored one, so
    these values give the old behaviour. Other objects, such as tasks, get the defaults of their constructors.

    Args:
        saved: a snapshot of a simulation, from a checkpoint.
        new: the snapshot of the same simulation before its start.
        shared: the objects of the simulation to which ``saved`` refers by name. They stay as they are.
    """
    for name in ("strategy", "selection", "availability"):  # a snapshot has their attributes, not the objects
        saved[name] = new[name] | saved[name]
    walk = Walk([(saved, new)], nearest_first=True, skipped=shared)
    for old, fresh in walk:
        if walk.has_entered(old) or type(old) is not type(fresh):
            continue
        old_items, fresh_items = _items(old), _items(fresh)
        walk.enter(old, [(each, fresh_items[name]) for name, each in old_items.items() if name in fresh_items])
        if _is_object(old):
            _add(old, fresh_items)
    for value in list(each_once([saved], lambda each: _items(each).values(), skipped=shared)):
        if _is_object(value):
            _add(value, _defaults(type(value)))


def _is_object(value: Any) -> bool:
    """Return whether a value of a state is an object with attributes, and no container, array or plain value."""
    package = type(value).__module__.partition(".")[0]
    return package not in ("builtins", "collections", "torch", "numpy") and not isinstance(value, (tuple, enum.Enum))


def _items(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return value
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    return attributes_of(value) if _is_object(value) else {}


def _add(value: Any, attributes: dict[str, Any]) -> None:
    cls: Any = type(value)
    for name in attributes.keys() - attributes_of(value).keys():
        if name in slots_of(cls) or (not hasattr(cls, name) and hasattr(value, "__dict__")):
            object.__setattr__(value, name, attributes[name])


def _defaults(cls: type) -> dict[str, Any]:
    """Return the plain defaults of the arguments of a class. Others could keep the next checkpoint from being saved."""
    return {name: each for name, each in argument_defaults(cls).items() if isinstance(each, PLAIN)}
