"""Gives every schedule the keyword ``warmup``.

It is no field of ``Schedule``, which would reorder the arguments of a subclass that has such a field itself.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any, TypeVar

from fedsim.core.arguments import store_setting, stored_setting
from fedsim.core.checks import check_int
from fedsim.core.introspection import is_fedsim

__all__: list[str] = []

_Class = TypeVar("_Class", bound=type[Any])


def warming_up(call: Any) -> Callable[..., float]:
    """Return a schedule's ``__call__`` with the warm-up, which a call by ``super()`` does not apply again."""

    @functools.wraps(call)
    def factor(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        value = call.__get__(self, type(self))(*args, **kwargs)
        warmup = stored_setting(self, "warmup")
        if not warmup or type(self).__call__ is not factor:
            return value
        round = (*args, *kwargs.values())[0]
        return value * min(1, (round + 1) / warmup)

    return factor


def with_warmup(cls: _Class) -> _Class:
    """Add the keyword to the constructor of an included schedule, and to its signature."""
    signature = inspect.signature(cls.__init__)
    added = inspect.Parameter("warmup", inspect.Parameter.KEYWORD_ONLY, default=0, annotation="int")
    cls.__init__ = _taking_warmup(cls.__init__)
    cls.__init__.__signature__ = signature.replace(parameters=[*signature.parameters.values(), added])
    return cls


def accept_warmup(cls: type[Any]) -> None:
    """Add the keyword to the constructor of a user's schedule, unless it takes it already."""
    taken = inspect.signature(cls.__init__, follow_wrapped=False).parameters.values()
    if not any(each.name == "warmup" or each.kind is each.VAR_KEYWORD for each in taken):
        wrap_method(cls, "__init__", _taking_warmup)


def wrap_method(cls: type[Any], name: str, wrap: Callable[[Any], Any]) -> None:
    """Wrap a method of a class, which may be inherited. The hash of a notebook's class still has the user's code."""
    wrapper = wrap(inspect.getattr_static(cls, name))
    wrapper._fedsim_written = [vars(cls)[name]] if name in vars(cls) else []
    setattr(cls, name, wrapper)


def _taking_warmup(constructor: Callable[..., None]) -> Any:
    @functools.wraps(constructor)
    def construct(self: Any, /, *args: Any, warmup: int = 0, **kwargs: Any) -> None:
        constructor(self, *args, **kwargs)
        if check_int("warmup", warmup) or is_fedsim(type(self).__module__):
            store_setting(self, "warmup", int(warmup))

    return construct
