"""Lets the fields of a problem's :class:`ClientExamples` be read and assigned as attributes of the problem."""

from __future__ import annotations

import inspect
from dataclasses import replace
from typing import Any, Generic, TypeVar, cast

from fedsim.problems.examples.client_examples import UNSET

_Value = TypeVar("_Value")


class FieldOfExamples(Generic[_Value]):
    """An attribute whose value is the field of the same name in the examples that the attribute ``holder`` has.

    A user's subclass may assign ``self.train_x`` after the preparation. That replaces the examples of this one problem,
    and not those of its copies.
    """

    def __init__(self, holder: str, name: str = "", default: Any = UNSET) -> None:
        self.holder, self._name, self._default = holder, name, default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: Any = None) -> _Value:
        value: Any = UNSET
        if instance is not None:
            value = getattr(getattr(instance, self.holder), self._name)
        if value is UNSET:
            value = self._default
        if value is UNSET and instance is None:  # it is read from the class
            value = self
        if value is UNSET:
            raise AttributeError(f"'{type(instance).__name__}' object has no attribute '{self._name}'")
        return cast("_Value", value)

    def __set__(self, instance: object, value: _Value) -> None:
        setattr(instance, self.holder, replace(getattr(instance, self.holder), **{self._name: value}))

    def __delete__(self, instance: object) -> None:
        self.__set__(instance, UNSET)


def keep_forwarding(subclass: type, base: type) -> None:
    """Turn plain values of a subclass, as in ``train_x = None``, into defaults of the fields that they would hide."""
    for name, field in vars(base).items():
        if not isinstance(field, FieldOfExamples):
            continue
        value = inspect.getattr_static(subclass, name)
        if not hasattr(type(value), "__get__"):
            setattr(subclass, name, FieldOfExamples(field.holder, name, default=value))
