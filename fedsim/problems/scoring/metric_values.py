"""Turns what a metric returns into columns with one number each."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.records.log import METRIC_COLUMNS


def is_reserved(column: str) -> bool:
    """Return whether fedsim needs a name for a column of its own."""
    return column in ("loss", *METRIC_COLUMNS) or column.startswith(("val_", "client_", "own_"))


def values_by_column(metric: str, returned: Any, taken: Collection[str] = ()) -> dict[str, Any]:
    """Return the entries of a mapping by the names of their columns, or any other result under the metric's name.

    Raises:
        ConfigError: if a column has a reserved name, or one of those ``taken`` by other metrics.
    """
    if not isinstance(returned, Mapping):
        return {metric: returned}
    values: dict[str, Any] = {}
    for key, value in _entries(returned):
        column = key if re.match("[A-Za-z]", key) else f"{metric}_{key}"
        if is_reserved(column) or column in values or column in taken:
            raise ConfigError(f"its entry '{column}' has the name of another column; give it another key")
        values[column] = value
    return values


def _entries(mapping: Mapping[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Yield keys of letters, digits and ``_``, and their values. The keys of nested mappings are joined."""
    for key, value in mapping.items():
        name = re.sub(r"\W+", "_", str(key.item() if isinstance(key, Tensor) else key))
        if isinstance(value, Mapping):
            yield from ((f"{name}_{inner}", each) for inner, each in _entries(value))
        else:
            yield name, value


def has_length(value: Any, examples: int) -> bool:
    """Return whether the first axis of a value is as long as the number of examples."""
    return len(value) == examples if isinstance(value, tuple) else as_numbers(value).shape[:1] == (examples,)


def number_of(column: str, value: Any, is_of_examples: bool) -> float:
    """Return the number for a column: the mean of a value. An array that is not of the examples gets a warning.

    Raises:
        ConfigError: for a tuple that is not of the examples.
    """
    if isinstance(value, tuple) and len(value) > 1 and not is_of_examples:
        raise ConfigError(
            f"'{column}' is a tuple of {len(value)} values, whose mean has no meaning; return a mapping, such as "
            '{"precision": precision, "recall": recall}, whose entries become columns'
        )
    values = as_numbers(value)
    if values.size > 1 and not is_of_examples:
        kind = "matrix" if values.ndim > 1 else "vector"
        warn_once(
            f"problem.metrics: '{column}' is a {kind}, but not of the examples, and only its mean is recorded; return "
            f'this mean, or a mapping such as {{"{column}_0": values[0], "{column}_1": values[1]}}, whose entries '
            "become columns"
        )
    return float(np.mean(values)) if values.size else np.nan


def as_numbers(value: Any) -> NDArray[np.float64]:
    """Return what a metric has returned as an array."""
    if value is None:  # NumPy would convert it to NaN
        raise TypeError("it returns None, must return a number")
    if isinstance(value, Tensor):
        value = value.detach().cpu().double()  # NumPy has no bfloat16
    return np.asarray(value, dtype=np.float64)
