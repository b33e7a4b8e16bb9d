"""Lets a stored run replace single steps of reading its data, so that it gets the examples that it began with.

A sweep replaces the whole loading, so that its runs share their data.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar, cast

__all__: list[str] = []

_Step = TypeVar("_Step", bound=Callable[..., Any])

_READINGS: ContextVar[tuple[Reading, ...]] = ContextVar("readings", default=())


class Reading:
    """How data become examples. A subclass replaces a :func:`step` by a method of the same name."""

    goes_on = False
    """The argument of :func:`~fedsim.problems.torch_modules.causality.check_targets_unseen`."""

    orders_clients = True
    """Whether clients may take the order of their numbers in the data. A stored run says whether its own have."""

    def source(self, source: Any) -> Any:
        """Return what to load in place of a problem's source or data set."""
        return source

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Context in which the steps of this reading are used."""
        token = _READINGS.set((self, *_READINGS.get()))
        try:
            yield
        finally:
            _READINGS.reset(token)


def applied_readings() -> tuple[Reading, ...]:
    """Return the readings whose steps are used now."""
    return _READINGS.get()


def step(function: _Step) -> _Step:
    """Return a function that calls ``function``, or the method that replaces it in a :class:`Reading`.

    That method gets ``function`` as its first argument.
    """

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        own = next(filter(None, (getattr(each, function.__name__, None) for each in _READINGS.get())), None)
        return function(*args, **kwargs) if own is None else own(function, *args, **kwargs)

    return cast(_Step, call)
