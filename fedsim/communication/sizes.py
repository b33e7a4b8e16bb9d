"""The size of a message, computed from shapes and dtypes."""

from __future__ import annotations

from collections.abc import Iterable
from math import prod

import torch

from fedsim.client import TensorSpec
from fedsim.core.vectors import Layout


def message_bytes(specs: Iterable[TensorSpec], layout: Layout) -> int:
    """Return the number of bytes of a message that consists of tensors with these shapes and dtypes.

    Args:
        specs: shapes and dtypes of the tensors.
        layout: layout of the model.
    """
    return sum(tensor_bytes(spec, layout) for spec in specs)


def tensor_bytes(spec: TensorSpec, layout: Layout) -> int:
    """Return the size of one tensor of a message."""
    # In a simulation without training, models are empty. The layout then has the size of the models they represent.
    if spec.dtype == layout.dtype and spec.shape[-1:] == (layout.size,):
        return prod(spec.shape[:-1]) * layout.nbytes
    return prod(spec.shape) * torch.empty((), dtype=spec.dtype).element_size()
