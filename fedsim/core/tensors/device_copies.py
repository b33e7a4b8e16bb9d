"""Copies tensors to a GPU without waiting for it, and only once where several tasks or steps need them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

KEPT_BYTES = 2**28
"""The most memory of a GPU that :class:`Uploads` keeps, unless one model is larger."""


class Uploads:
    """Copies models of one size to a device, once for all tasks that start from the same tensor."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._copies: Any = WeakIdKeyDictionary()
        """For each model that still exists its copy, and the versions of both, which a change in place raises."""

    def __call__(self, model: Tensor) -> Tensor:
        """Return a model on the device, which must not be changed."""
        copy: Tensor | None
        copy, versions = self._copies.get(model, (None, None))
        if copy is not None and versions == (model._version, copy._version):
            return copy
        others = max(KEPT_BYTES // max(model.nbytes, 1) - 1, 0)
        while len(self._copies) > others:
            self._copies.pop(next(iter(self._copies)))
        copy = model.to(self._device)
        if copy is not model and not model.is_inference() and not copy.is_inference():  # these have no version
            self._copies[model] = copy, (model._version, copy._version)
        return copy


def moved(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor of a step on a device. A copy to a GPU does not wait for it."""
    if tensor.is_cpu and device.type == "cuda" and tensor.layout is torch.strided and torch.cuda.is_available():
        # Torch reuses the pinned memory only after the GPU has read it.
        return tensor.contiguous().pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def constants(values: Sequence[float], device: torch.device, dtype: torch.dtype | None = None) -> Tensor:
    """Return a few numbers that a loss needs in every step, such as weights of classes. They must not be changed.

    A GPU gets them once, and keeps them: a CUDA graph would repeat the copy from an address that is no longer valid.
    """
    tensor = torch.tensor(values, dtype=dtype)
    if device.type == "cpu":
        return tensor
    return _kept_constants(tuple(values), device, tensor.dtype)


@cache
def _kept_constants(values: tuple[float, ...], device: torch.device, dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False):  # an evaluation may come first, and training must be able to save the tensor
        return torch.tensor(values, dtype=dtype).to(device)
