"""Lets checkpoints refer to the objects that a program has given to its strategy, such as ``args`` or a lambda.

The program makes these objects again when it resumes the run, and its model or its own code may share them. So a
checkpoint has only their names and what the run has changed in them, and a resume makes the same changes.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import hashlib
import inspect
import operator
import pickle
import weakref
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from pathlib import PurePath
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.core.checks import is_omegaconf
from fedsim.core.descriptions import SCALARS, array_items, dotted_name
from fedsim.core.errors import warn_once
from fedsim.core.evidence import variables_of
from fedsim.core.introspection import attributes_of, is_output
from fedsim.runs.storage.serialization import CheckpointError

MOST = 100_000
"""The number of values that the objects may have in all. With more, checkpoints must contain copies."""

_CONSTANT = (PurePath, torch.device, torch.dtype, inspect.Signature)


class GivenObjects:
    """The objects in and below ``roots``, as they are before the run starts.

    Args:
        roots: objects by name.
        shared: objects that checkpoints name in any case.
    """

    def __init__(self, roots: Mapping[str, Any], shared: Iterable[Any]) -> None:
        self.named: dict[str, Any] = {}
        self._before: dict[str, Any] = {}
        """A copy of each object's entries; for an object without entries, a hash of its state."""
        seen, waiting, count = set(map(id, shared)) - set(map(id, roots.values())), deque(roots.items()), 0
        while waiting:
            name, value = waiting.popleft()
            if (count := count + 1) > MOST:
                self.named.clear()
                break
            if not isinstance(value, SCALARS) and id(value) not in seen:
                seen.add(id(value))
                self.named[name], entries = value, _entries(value)
                self._before[name] = _state(value) if entries is None else entries
                waiting.append((f"{name}.__class__", type(value)))
                for index, (key, each) in enumerate((entries or {}).items()):
                    place = key if isinstance(key, SCALARS) else index
                    waiting.append((f"{name}.{key}" if isinstance(key, str) else f"{name}[{place}]", each))

    def changes(self) -> dict[str, Any]:
        """Return what has changed in each object, or raise a :class:`CheckpointError` if that cannot be repeated."""
        found: dict[str, Any] = {}
        for name, value in self.named.items():
            before, now = self._before[name], _entries(value)
            if now is not None:
                changed = {key: each for key, each in now.items() if key not in before or before[key] is not each}
                removed = [key for key in before if key not in now]
                if isinstance(value, list) and (changed or removed):
                    found[name] = (start := min([*changed, *removed])), value[start:]
                elif list(now) != [key for key in before | now if key in now]:  # the order has changed
                    found[name] = now, list(before)
                elif changed or removed:
                    found[name] = changed, removed
            elif before is None or _state(value) != before:
                if not isinstance(value, (Tensor, np.ndarray, set, deque)):
                    raise CheckpointError(f"contains a {dotted_name(value)} in {name}, whose changes cannot be saved")
                found[name] = value.detach().cpu().clone() if isinstance(value, Tensor) else copy.copy(value)
        return found

    def apply(self, changes: Mapping[str, Any]) -> None:
        """Make the changes of a checkpoint. They stay changes, also if a notebook's objects have them already."""
        for name, change in changes.items():
            owner, _, key = name.rpartition(".")
            if isinstance(results := self.named.get(owner), defaultdict) and key not in results:
                self.named[name], self._before[name] = results[key], {}  # an earlier run of the program had made it
            if name not in self.named:
                warn_once(f"{name}: does not exist as at the run's start, so the run's changes to it are not restored")
                continue
            value, before = self.named[name], self._before[name]
            if isinstance(value, (Tensor, np.ndarray)):
                (value.data if isinstance(value, Tensor) else value)[...], self._before[name] = change, None
            elif isinstance(value, (set, deque)):
                value.clear()
                (value.update if isinstance(value, set) else value.extend)(change)
                self._before[name] = None
            elif isinstance(value, list):
                start = min(change[0], len(value))
                value[start:], before[start] = change[1], ...
            elif isinstance(value, CellType):
                value.cell_contents, before["value"] = change[0]["value"], ...
            else:
                put, remove = _writers(value)
                for key in (_entries(value) or {}).keys() & set(change[1]):
                    remove(value, key)
                for key, each in change[0].items():
                    put(value, key, each)
                before.update(dict.fromkeys([*change[0], *change[1]], ...))


def _writers(value: Any) -> tuple[Any, Any]:
    """Return the functions that set and that remove an entry. They pass by a class's own checks of attributes."""
    if isinstance(value, dict):
        return operator.setitem, operator.delitem
    return (setattr, delattr) if isinstance(value, (type, ModuleType)) else (object.__setattr__, object.__delattr__)


def _entries(value: Any) -> dict[Any, Any] | None:
    """Return all that an object refers to; None if it also has a state of another kind."""
    if isinstance(value, _CONSTANT) or is_output(value):
        return {}
    if isinstance(value, (type, ModuleType)):
        return variables_of(value)
    if isinstance(value, LocalSGD):  # each start prepares its private attributes again
        return {name: each for name, each in vars(value).items() if not name.startswith("_")}
    if isinstance(value, weakref.ref):
        return {"target": value()}
    if isinstance(value, (dict, list, tuple)):
        return dict(value.items() if isinstance(value, dict) else enumerate(value))
    if isinstance(value, FunctionType):
        cells = dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        return cells | {"__defaults__": value.__defaults__}
    if isinstance(value, CellType):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            return {"value": value.cell_contents}
        return {}
    if isinstance(value, (MethodType, BuiltinFunctionType)):
        return {"self": value.__self__}
    if isinstance(value, functools.partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    is_in_c = any(isinstance(vars(each).get("__new__"), BuiltinFunctionType) for each in type(value).__mro__[:-1])
    has_attributes = hasattr(value, "__dict__") or hasattr(value, "__slots__")
    has_caches = is_omegaconf(value) or hasattr(type(value), "__array__")  # such as a data frame
    is_plain = type(value) is SimpleNamespace or (has_attributes and not is_in_c and not has_caches)
    return attributes_of(value) if is_plain else None


def _state(value: Any) -> bytes | None:
    """Return a hash of an object's state; None if it cannot be read."""
    with contextlib.suppress(Exception):  # a user's object may raise anything
        value = repr(value) if is_omegaconf(value) else value  # it caches what it resolves
        content = array_items(value) if isinstance(value, (Tensor, np.ndarray)) else value
        return hashlib.sha256(pickle.dumps(content)).digest()
    return None
