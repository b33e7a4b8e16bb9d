"""The shapes and the dtype that a user's examples had before they were converted."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from fedsim.data.preprocessing.arrays import CHANNELS, as_array

FLOATS = "floats"
"""Stands for all dtypes of floats. Labels get the precision of the model."""

FORMS = "tensor_forms"
"""The key in ``Encoding.inputs`` with the form in which each function of the user gets its tensors."""


class AsGiven(NamedTuple):
    """One example as the user has given it."""

    input_shape: tuple[int, ...] = ()
    """Empty if the axes of the inputs cannot have changed."""
    label_shape: tuple[int, ...] = ()
    label_dtype: str = ""
    """``FLOATS`` or the name of a dtype; empty if the labels are no numbers."""

    @classmethod
    def of(cls, input_shape: Any, labels: Any) -> AsGiven:
        """Describe examples with the ``labels [n, ...]``, which have been checked."""
        array = as_array("labels", labels[:1] if isinstance(labels, list) else labels)
        dtype = {"f": FLOATS, **dict.fromkeys("iub", array.dtype.name)}.get(array.dtype.kind, "")
        return cls(tuple(input_shape), array.shape[1:], dtype)

    def changed_axis(self, shape: tuple[int, ...]) -> str:
        """Say which axis was added or moved to give inputs this ``shape``, and how to avoid that; empty if none was."""
        given = self.input_shape
        if len(given) == 2 and len(shape) == 3:
            return (
                f"an axis of channels was added, as for images, so {list(given)} became {[1, *given]}; "
                'scaling="none" avoids that for arrays'
            )
        if len(given) == 3 and given[-1] in CHANNELS and given[0] not in CHANNELS:
            return (
                f"the last axis was moved to the front, as for colours, so {list(given)} became "
                f"{[given[-1], *given[:-1]]}; Dataset.from_examples keeps the axes of floats"
            )
        return ""


def example_shape(inputs: Any) -> tuple[int, ...]:
    """Return the shape of one example in an array or a list, without converting the others."""
    if isinstance(inputs, (list, tuple)):
        return np.shape(inputs[0])
    return tuple(inputs.shape[1:]) if isinstance(inputs, Tensor) else np.shape(inputs)[1:]
