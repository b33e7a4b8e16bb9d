"""The numbers that a strategy adds to a run's tables: its metrics, and the values of ``fed.record``."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.records.log import EVENT_COLUMNS, Log, Row
from fedsim.core.tensors.numbers import one_number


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
