"""Lets the fields of a problem's :class:`ClientExamples` be read and assigned as attributes of the problem."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Generic, TypeVar

from fedsim.problems.examples.client_examples import UNSET

_Value = TypeVar("_Value")


class FieldOfExamples(Generic[_Value]):
    """An attribute whose value is the field of the same name in the examples that the attribute ``holder`` has.

    A user's subclass may assign ``self.train_x`` after the preparation. That replaces the examples of this one problem,
    and not those of its copies.
    """

    def __init__(self, holder: str) -> None:
        self._holder = holder

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: Any = None) -> _Value:
        if instance is None:  # it is read from the class
            return self  # type: ignore[return-value]
        value: _Value = getattr(getattr(instance, self._holder), self._name)
        if value is UNSET:
            raise AttributeError(f"'{type(instance).__name__}' object has no attribute '{self._name}'")
        return value

    def __set__(self, instance: object, value: _Value) -> None:
        setattr(instance, self._holder, replace(getattr(instance, self._holder), **{self._name: value}))

    def __delete__(self, instance: object) -> None:
        self.__set__(instance, UNSET)
