"""Reads *evidence*: the plain values inside a user's objects, such as a namespace, a configuration or a closure.

Such a value may be a hyperparameter, or the folder of a run. So it can tell runs apart, but is no setting.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType
from typing import Any

from torch import nn

from fedsim.core.descriptions import LONGEST, SCALARS, dotted_name, is_dict, is_list, scalar, short_hash, shortened
from fedsim.core.introspection import attributes_of, global_names, is_output

DEEPEST, MOST = 5, 1000
"""The levels of objects, and the number of values, that one call reads."""

_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_UNREAD = (sys.stdlib_module_names - {"argparse", "types", "collections"}) | {"fedsim", "torch", "numpy", "pandas"}
"""Packages whose objects have data or a state, and no options of the user."""


def evidence_in(roots: Mapping[str, Any], skipped: Iterable[Any] = ()) -> dict[str, Any]:
    """Return the plain values in and below ``roots`` by dotted key, the nearest first. Each object is read once."""
    found: dict[str, Any] = {}
    seen = {id(each): each for each in skipped}
    waiting, room = deque((key, each, 0) for key, each in roots.items()), MOST
    while waiting:
        key, value, depth = waiting.popleft()
        with contextlib.suppress(Exception):  # a user's object may raise anything, and must still be usable
            if isinstance(value, (*SCALARS, PurePath)):
                found[key] = shortened(scalar(value))
            elif is_list(value) and len(value) <= MOST and all(isinstance(each, SCALARS) for each in value):
                found[key] = shortened(list(map(scalar, value)))
            elif isinstance(value, type) or (inspect.isroutine(value) and depth and "<" not in value.__qualname__):
                found[key] = dotted_name(value)
            elif id(value) not in seen and depth < DEEPEST:
                seen[id(value)] = value
                entries = list(islice(_entries(value).items(), room))
                room -= len(entries)
                waiting += [(f"{key}.{name}", each, depth + 1) for name, each in entries if isinstance(name, SCALARS)]
    return found


def _entries(value: Any) -> Mapping[Any, Any]:
    if is_dict(value):
        entries = {}
        for name in list(value) if len(value) <= MOST else ():
            with contextlib.suppress(Exception):  # a value of OmegaConf may be missing
                entries[name] = value[name]
        return entries
    if is_list(value):
        return dict(zip(getattr(value, "_fields", range(LONGEST)), value, strict=False))
    if isinstance(value, MethodType):
        return {"self": value.__self__}
    if isinstance(value, functools.partial):
        return {"function": value.func, "args": value.args, **value.keywords}
    if isinstance(value, nn.Module):
        layers = {name: each for name, each in value.named_modules() if not type(each).__module__.startswith("torch.")}
        return {name: each for name, each in vars(value).items() if name not in _OF_EVERY_MODULE} | layers
    if dotted_name(value).partition(".")[0] in _UNREAD or is_output(value):
        return {}
    if isinstance(value, FunctionType):
        return _captured(value)
    return {name: each for name, each in attributes_of(value).items() if not name.startswith("_fedsim")}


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
        constants = [each for each in code.co_consts if not isinstance(each, (CodeType, frozenset))]
        found["code"] = short_hash([code.co_code, constants, code.co_names])
    return found
