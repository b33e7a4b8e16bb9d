"""Checks that inputs survive their conversion to floats, and have magnitudes from which a model can learn."""

from __future__ import annotations

import torch
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.preprocessing.encoding import Encoding

MAXIMUM_RATIO = 100
"""If the largest values of two features differ by more than this factor, a warning is logged, because no learning rate
suits both features."""


def check_exact(where: str, before: Tensor, after: Tensor) -> None:
    """Reject a conversion to floats that has changed whole numbers; ``where`` is the name of the array in the error."""
    if before.dtype == after.dtype:
        return
    limits = torch.finfo(after.dtype)
    # float32 and float64 represent all whole numbers up to 2 / eps. Users of half precision expect rounding, so only
    # numbers beyond its range are rejected.
    allowed = 2 / limits.eps if limits.bits >= 32 else limits.max
    low, high = (float(each) for each in torch.aminmax(before))
    if max(-low, high) <= allowed:
        return
    is_changed = (before.abs().double() > allowed) & (after.to(before.dtype) != before)
    changed = before[is_changed & (before.remainder(1) == 0)]
    if len(changed):
        value, kind = changed[0].item(), str(after.dtype).removeprefix("torch.")
        raise ConfigError(
            f"{where} holds {value:.17g}, which {kind} cannot hold; scale it down, as data.scaling=features does, or "
            "take a model of float64 parameters, or one that takes whole numbers (an embedding)"
        )


def warn_of_magnitudes(name: str, train: Tensor, fitted: Encoding | None) -> None:
    """Warn of images or series with values above 255, and of features that differ by more than ``MAXIMUM_RATIO``."""
    if train.ndim > 2:
        low, high = torch.aminmax(train)
        largest = max(-low.item(), high.item())
        if largest > 255:
            warn_once(f"{name}: values reach {largest:g}; models learn from values near 1, so scale them down")
        return
    if fitted is not None and fitted.scaling == "features":  # a rare flag is large, and rightly so
        return
    largest_of_features = torch.maximum(train.amax(dim=0), -train.amin(dim=0))  # abs() would copy the data
    nonzero = largest_of_features[largest_of_features > 0]
    if len(nonzero) and nonzero.max() > MAXIMUM_RATIO * nonzero.min():
        warn_once(
            f"{name}: some features are {MAXIMUM_RATIO} times larger than others; data.scaling=features "
            "makes them alike"
        )
