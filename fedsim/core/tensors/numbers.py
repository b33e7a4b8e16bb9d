"""Converts a value that a user's code records to a plain number."""

from __future__ import annotations

import math
import reprlib
from numbers import Real
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.core.errors import SimulationError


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
