"""The numbers that a strategy adds to a run's tables: its metrics, and the values of ``fed.record``."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Mapping
from itertools import islice
from numbers import Real
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.records.log import EVENT_COLUMNS, Log, Row


def one_number(value: Any, name: str) -> float | None:
    """Return a number, a truth value, or an array with one element as an int or a float. None stays.

    Raises:
        SimulationError: for any other value; the message begins with ``name``.
    """
    if isinstance(value, Tensor | np.ndarray | np.generic):
        if math.prod(value.shape) != 1:
            raise SimulationError(f"{name}: has the shape {list(value.shape)}, must be one number, such as its mean")
        value = value.item()
    if value is None:
        return None
    if not isinstance(value, float | int | Real):
        raise SimulationError(f"{name}: is {reprlib.repr(value)}, must be one number")
    return int(value) if isinstance(value, int) else float(value)


def recorded_numbers(events: Log, values: Mapping[str, Any]) -> dict[str, float | None]:
    """Check the values of a call of ``fed.record``, add their columns to ``events``, and return them as numbers."""
    numbers = {}
    for name, value in values.items():
        if name in EVENT_COLUMNS:
            raise ConfigError(f"fed.record({name}=...): events has a built-in column of this name; choose another")
        number = one_number(value, f"fed.record({name}=...)")
        numbers[name] = None if number is None else float(number)
    events.add_columns(numbers)
    return numbers


def with_recorded(events: Log, row: Row, numbers: Mapping[str, float | None]) -> Row:
    """Return a task's row of built-in columns, followed by its recorded numbers."""
    return *row, *map(numbers.get, islice(events.columns, len(row), None))
