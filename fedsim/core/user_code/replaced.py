"""Lets the layers of one module compute other functions for a while. Their classes and all other modules stay."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import nn


class Replaced:
    """Context in which layers have other functions as their ``forward``, or as another ``attribute``."""

    def __init__(self, functions: Mapping[nn.Module, Callable[..., Any]], attribute: str = "forward") -> None:
        self._attribute = attribute
        self.before = [(vars(part), vars(part).get(attribute)) for part in functions]
        for part, function in functions.items():
            vars(part)[attribute] = function

    def __enter__(self) -> Replaced:
        return self

    def restore(self, *_: Any) -> None:
        """Give the layers their own functions again."""
        for attributes, function in self.before:
            attributes[self._attribute] = function
            if function is None:
                del attributes[self._attribute]
        self.before = []

    __exit__ = restore
