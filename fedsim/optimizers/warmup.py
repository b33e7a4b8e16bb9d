"""Gives every schedule the keyword ``warmup``.

It is no field of ``Schedule``, which would reorder the arguments of a subclass that has such a field itself.
A user's class stays as it was written until one of its objects gets this keyword.

Then its constructor and ``__call__`` are wrapped. Direct calls include the warm-up, and calls through ``super()`` do
not repeat it.

- A class with an argument ``warmup`` of its own keeps that meaning, and gets no warm-up.
- A constructor with ``**kwargs`` gets the keyword there, and must pass it on to that of its base class.
- ``dataclasses.replace`` drops the warm-up, unless it is given again.
- With ``%autoreload``, edits of methods apply, and new objects have the warm-up again. After other edits, IPython may
  report that the reload has failed; then import the class again.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import FunctionType
from typing import Any, TypeVar, cast

from fedsim.core.checks import check_int
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import is_fedsim

_Class = TypeVar("_Class", bound=type[Any])
_Method = TypeVar("_Method", bound=Callable[..., float])


def warming_up(call: _Method) -> _Method:
    """Decorate the ``__call__`` of an included schedule, so that it applies the warm-up."""
    return cast(_Method, _wrapper(call, _warm_factor))


def with_warmup(cls: _Class) -> _Class:
    """Add the keyword to the constructor of an included schedule, and to its signature."""
    signature = inspect.signature(cls.__init__)
    added = inspect.Parameter("warmup", inspect.Parameter.KEYWORD_ONLY, default=0, annotation="int")
    cls.__init__ = _wrapper(cls.__init__, _construct)
    cls.__init__.__signature__ = signature.replace(parameters=[*signature.parameters.values(), added])
    return cls


def warmup_of(schedule: Any) -> int:
    """Return the rounds of warm-up. In a user's class, ``warmup`` may be an argument with a meaning of its own."""
    rounds: int = schedule.warmup if is_fedsim(type(schedule).__module__) else schedule._warmup_rounds
    return rounds


def accept_warmup(cls: type[Any]) -> None:
    """Add the keyword to the constructor of a user's schedule, unless it takes it already."""
    taken = inspect.signature(cls.__init__, follow_wrapped=False).parameters.values()
    if not any(each.name == "warmup" or each.kind is each.VAR_KEYWORD for each in taken):
        _wrap_method(cls, "__init__", _construct)


def enable_warmup(schedule: object) -> None:
    """Wrap the ``__call__`` of a user's schedule that has a warm-up, unless it is wrapped already."""
    if getattr(schedule, "_warmup_rounds", 0) and not _is_wrapper(type(schedule).__call__):
        _wrap_method(type(schedule), "__call__", _warm_factor)


def create_with_warmup(create: Callable[..., Any], args: tuple[Any, ...], warmup: int) -> Any:
    """Return the object ``create(*args)`` with a warm-up. Pickles of users' schedules name this function."""
    schedule = create(*args)
    vars(schedule)["_warmup_rounds"] = warmup
    enable_warmup(schedule)
    return schedule


def _warm_factor(wrapper: Any, schedule: Any, /, *args: Any, **kwargs: Any) -> Any:
    value = wrapper.__wrapped__.__get__(schedule, type(schedule))(*args, **kwargs)
    warmup = warmup_of(schedule)
    if not warmup or type(schedule).__call__ is not wrapper:  # a call by `super()` must not apply it again
        return value
    round = (*args, *kwargs.values())[0]
    return value * min(1, (round + 1) / warmup)


def _construct(wrapper: Any, schedule: Any, /, *args: Any, warmup: int = 0, **kwargs: Any) -> None:
    wrapper.__wrapped__(schedule, *args, **kwargs)
    warmup = check_int("warmup", warmup)
    if is_fedsim(type(schedule).__module__):
        schedule.warmup = warmup  # under no second name, so that `vars` returns arguments of the constructor
    elif warmup:
        schedule._warmup_rounds = warmup
        if not hasattr(schedule, "warmup"):
            schedule.warmup = warmup
        enable_warmup(schedule)


def _wrap_method(cls: type[Any], name: str, around: Callable[..., Any]) -> None:
    """Wrap a method where it is defined. A copy in a subclass would hide the methods of later base classes."""
    owner = next(each for each in cls.__mro__ if name in vars(each))
    method = vars(owner)[name]

    @functools.wraps(method)
    def inherited(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(super(cls, self), name)(*args, **kwargs)

    # The hash of a notebook's class has `_written_members` in place of the wrapper.
    if issubclass(owner, Recorded):
        wrapper = _wrapper(method, around)
        wrapper._written_members = [method]
        setattr(owner, name, wrapper)
    else:  # a mixin, such as `nn.Module`, also serves classes that are no schedules
        wrapper = _wrapper(inherited, around)
        wrapper._written_members = []
        setattr(cls, name, wrapper)


def _wrapper(method: Any, around: Callable[..., Any]) -> Any:
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return around(wrapper, self, *args, **kwargs)

    # `%autoreload` puts the edited code of a method into this function, so it needs the method's global variables.
    wrapper: Any = FunctionType(call.__code__, getattr(method, "__globals__", globals()), closure=call.__closure__)
    functools.update_wrapper(wrapper, method)
    wrapper._wrapper_code = wrapper.__code__
    return wrapper


def _is_wrapper(method: Any) -> bool:
    """Return whether a method is a result of :func:`_wrapper` that ``%autoreload`` has not overwritten."""
    return hasattr(method, "_wrapper_code") and method._wrapper_code is method.__code__
