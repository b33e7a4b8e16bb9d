"""Checks the arrays of users, converts them to inputs for training, and splits off test examples.

In the error messages of this package, ``name`` is the name of the data, and ``where`` says which part of them is wrong,
such as ``data: x_train``.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import all_finite

CHANNELS = (1, 3, 4)
"""Possible numbers of channels of an image: 1 (grey), 3 (red, green, blue), 4 (red, green, blue, opacity)."""


def as_inputs(where: str, x: Any) -> Tensor:
    """Convert the inputs of a model to a contiguous tensor ``[n, ...]``: finite float32 or float64, int64, or uint8.

    Half-precision floats become float32. If images have their channels in the last dimension, these are moved to the
    first one after ``n``.

    Args:
        where: name of the array in error messages.
        x: a tensor, or anything that numpy can convert to an array.

    Raises:
        ConfigError: for values that are not finite numbers, and for an array without examples or features.
    """
    tensor = _as_numbers(where, x)
    if tensor.ndim < 2 or tensor.numel() == 0:
        kind = "is empty" if tensor.numel() == 0 else "must be [examples, ...]"
        raise ConfigError(f"{where} {kind}: its shape is {tuple(tensor.shape)}")
    if tensor.ndim == 4:
        has_channels_last = tensor.shape[-1] in CHANNELS and tensor.shape[1] not in CHANNELS
        tensor = tensor.movedim(-1, 1) if has_channels_last else tensor
    tensor = tensor.contiguous()
    if not all_finite(tensor):
        bad = tensor.numel() - int(tensor.isfinite().sum())
        raise ConfigError(f"{where} has {bad} values that are not finite; fill them in, or leave these examples out")
    return tensor


def _as_numbers(where: str, x: Any) -> Tensor:
    """Convert ``x`` to a tensor of float32, float64, int64 or uint8, with the same shape."""
    if isinstance(x, Tensor):
        tensor = x.detach().to("cpu")
        if tensor.layout is not torch.strided or tensor.is_complex():
            kind = "complex numbers" if tensor.is_complex() else "a sparse tensor; give to_dense() of it"
            raise ConfigError(f"{where} holds {kind}")
    else:
        array = as_array(where, x)
        if array.dtype.kind not in "fiub":
            raise ConfigError(f"{where} holds {item_type(array)} items, not numbers")
        if array.dtype.kind == "u" and array.size and int(array.max()) >= 2**63:
            raise ConfigError(f"{where} has whole numbers of 2^63 or more")
        dtype = array.dtype.newbyteorder("=")
        if array.dtype.kind == "u" and array.dtype.itemsize > 1:  # torch cannot compute with uint16 to uint64
            dtype = np.dtype(np.int64)
        elif array.dtype.kind == "f" and array.dtype.itemsize > 8:  # torch has no such type
            dtype = np.dtype(np.float64)
        # torch warns about read-only arrays, such as those of pandas, so require a writable one ("W").
        tensor = torch.from_numpy(np.require(array, dtype, ["C", "W"]))
    if tensor.is_floating_point():
        return tensor if tensor.dtype in (torch.float32, torch.float64) else tensor.float()
    return tensor if tensor.dtype is torch.uint8 else tensor.long()


def as_array(where: str, x: Any) -> NDArray[Any]:
    """Convert ``x`` to a numpy array.

    Raises:
        ConfigError: if ``x`` is sparse, or has masked or missing values, or items of several shapes.
    """
    if np.ma.is_masked(x):
        raise ConfigError(f"{where} has masked values; fill them in, or leave these examples out")
    if hasattr(x, "toarray"):
        raise ConfigError(f"{where} is sparse; give toarray() of it")
    try:
        array = np.asarray(x.detach().cpu() if isinstance(x, Tensor) else x)
    except ValueError:
        raise ConfigError(f"{where} holds items of several shapes; bring them to one") from None
    if array.dtype != object:
        return array
    # pandas stores texts as objects, and also whole numbers in columns that allow missing values.
    items = array.reshape(-1).tolist()
    texts = sum(isinstance(each, str) for each in items)
    if 0 < texts < len(items):  # numpy would convert a missing value among texts to the text "None" or "nan"
        from pandas import isna  # imported here because it takes half a second

        if missing := int(isna(np.array(items, dtype=object)).sum()):
            raise ConfigError(f"{where} has {missing} missing values; fill them in, or leave these examples out")
    try:
        return np.asarray(array.tolist())
    except ValueError:
        raise ConfigError(f"{where} holds items of several shapes; bring them to one") from None


def item_type(array: NDArray[Any]) -> str:
    """Return the type of an array's items, as error messages name it."""
    return "text" if array.dtype.kind in "US" else str(array.dtype)


def fixed_split(labels: NDArray[Any]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Divide examples into training and test examples, and return the positions of both, in ascending order.

    A fifth of each class, rounded down, is for testing. The split does not depend on the seed of the run, so that runs
    with different seeds can be compared.

    Args:
        labels: class of each example, ``[n]``.
    """
    parts = []
    for label in np.unique(labels):
        positions = np.flatnonzero(labels == label)
        order = Randomness(0)("official split", label).permutation(len(positions))
        parts.append(positions[order[: len(positions) // 5]])
    test = np.sort(np.concatenate(parts))
    return np.setdiff1d(np.arange(len(labels)), test), test
