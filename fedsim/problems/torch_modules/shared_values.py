"""Finds the variables outside a module or a loss that the user's code reads in a step.

A CUDA graph keeps the value that such a variable had at its capture, but any code may assign it at any time. These are
global variables, variables of an enclosing function, and attributes of classes. Unlike :mod:`side_effects`, this search
also goes through code that the user has vouched for. It follows only the user's own code, and errs on the safe side:
the name of an attribute counts for every object that has it.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

from torch import nn

from fedsim.core.user_code.introspection import attributes_of, is_user_code, is_users
from fedsim.problems.torch_modules.instructions import uses_of, variables_of
from fedsim.problems.torch_modules.modules import parameter_hooks

_CALLED_WITHOUT_NAME = (
    "forward", "backward", "setup_context", "__call__", "_forward_hooks", "_forward_pre_hooks", "_backward_hooks",
    "_backward_pre_hooks",
)  # fmt: skip
"""The attributes through which torch calls a layer, a function of autograd, or another object."""


def shared_value_read_by(module: nn.Module, loss: Any) -> str:
    """Describe such a read, as in ``Net.forward reads the variable SCALE``; empty if there is none."""
    search = _Search()
    for each in (*module.modules(), parameter_hooks(module), loss):
        search.add(each)
    try:
        return next(search.reads(), "")
    except Exception as error:  # objects of user code may raise anything when they are inspected
        return f"a step may read a variable that cannot be checked ({type(error).__name__})"


class _Search:
    """Collects the user's functions that a call can reach, and the objects whose attributes they can read."""

    def __init__(self) -> None:
        self._values: dict[int, Any] = {}
        self._names = set(_CALLED_WITHOUT_NAME)

    def add(self, value: Any) -> None:
        """Add a value that the code can reach, or the parts of a container or a wrapped function."""
        if isinstance(value, (int, float, str, type(None))) or id(value) in self._values:
            return
        self._values[id(value)] = value
        for each in _parts_of(value):
            self.add(each)

    def reads(self) -> Iterator[str]:
        """Yield a description of each read. New values bring new names, so the search repeats until neither grows."""
        size = None
        while size != (len(self._values), len(self._names)):
            size = len(self._values), len(self._names)
            for value in list(self._values.values()):
                if isinstance(value, FunctionType):
                    yield from self._in_function(value)
                else:
                    yield from self._in_attributes(value)

    def _in_function(self, function: FunctionType) -> Iterator[str]:
        code = function.__code__
        if not is_user_code(code.co_filename):
            return
        uses = uses_of(code)
        self._names |= uses.attributes
        for path, holder, value in variables_of(function, uses):
            if holder is not None and not is_users(holder):  # such as math.pi
                continue
            is_own_layer = isinstance(value, nn.Module) and id(value) in self._values  # as `self` in a lambda
            if _is_definition(value) or is_own_layer:
                self.add(value)
            else:
                yield f"{code.co_qualname} reads the variable {'.'.join(path)}"

    def _in_attributes(self, value: Any) -> Iterator[str]:
        is_class = isinstance(value, type)
        own = {} if is_class else attributes_of(value)
        for name in self._names & own.keys():
            self.add(own[name])
        for kind in filter(is_users, (value if is_class else type(value)).__mro__):
            for name in sorted((self._names & vars(kind).keys()) - own.keys()):
                found = vars(kind)[name]
                if _is_definition(found) or inspect.isdatadescriptor(found):
                    self.add(found)
                else:
                    yield f"a step may read the class attribute {kind.__name__}.{name}"


def _is_definition(value: Any) -> bool:
    """Return whether a value is code without a state: a function, a class or a Python module."""
    return inspect.isroutine(value) or isinstance(value, (type, ModuleType))


def _parts_of(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    if isinstance(value, (list, tuple)):
        return list(value)
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, FunctionType):
        return [getattr(value, "__wrapped__", None), value.__defaults__, value.__kwdefaults__]
    if isinstance(value, (staticmethod, classmethod)):
        return [value.__func__]
    return []
