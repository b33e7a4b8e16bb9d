"""Pairs of equal tensors in main memory and on a GPU, which spare uploads and waits.

Tasks share the upload of their start model, see :class:`Uploads`.

A step depends on the values of its labels, for example on whether some are ignored. Reading them from a GPU would wait
for all its earlier work. So labels, and the indices that select them, have a **mirror** in main memory.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

KEPT_BYTES = 2**28
"""The most memory of a GPU that :class:`Uploads` keeps, unless one model is larger."""


class _Copies:
    """Maps tensors to their copies, until the tensor is freed or one of the two is changed in place."""

    def __init__(self) -> None:
        self._entries: Any = WeakIdKeyDictionary()

    def add(self, tensor: Tensor, copy: Tensor) -> None:
        if copy is not tensor and not tensor.is_inference() and not copy.is_inference():  # these have no version
            self._entries[tensor] = copy, (tensor._version, copy._version)

    def get(self, tensor: Tensor) -> Tensor | None:
        copy, versions = self._entries.get(tensor, (None, None))
        return copy if copy is not None and versions == (tensor._version, copy._version) else None

    def keep_latest(self, count: int) -> None:
        while len(self._entries) > count:
            self._entries.pop(next(iter(self._entries)))


class Uploads:
    """Copies models of one size to a device, once for all tasks that start from the same tensor."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._copies = device, _Copies()

    def __call__(self, model: Tensor) -> Tensor:
        """Return a model on the device, which must not be changed."""
        copy = self._copies.get(model)
        if copy is None:
            self._copies.keep_latest(max(KEPT_BYTES // max(model.nbytes, 1) - 1, 0))
            copy = model.to(self._device)
            self._copies.add(model, copy)
        return copy


_MIRRORS = _Copies()


def with_mirror(copy: Tensor, original: Tensor) -> Tensor:
    """Return the copy of a tensor on a device. If it may have labels or indices, the original becomes its mirror."""
    if not copy.is_cpu and original.is_cpu and original.dtype is torch.int64:
        _MIRRORS.add(copy, original)
    return copy


def moved(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor of a step on a device. A copy to a GPU does not wait for it."""
    if tensor.is_cpu and device.type == "cuda" and tensor.layout is torch.strided and torch.cuda.is_available():
        # Torch reuses the pinned memory only after the GPU has read it.
        return with_mirror(tensor.contiguous().pin_memory().to(device, non_blocking=True), tensor)
    return with_mirror(tensor.to(device), tensor)


def mirrored(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:
    """Return ``function(*tensors)``, with a mirror if all tensors have one."""
    result = function(*tensors)
    if not result.is_cpu:
        mirrors = [_MIRRORS.get(each) for each in tensors]
        if all(each is not None for each in mirrors):
            _MIRRORS.add(result, function(*mirrors))
    return result


def readable(tensor: Tensor) -> Tensor:
    """Return the mirror of a tensor, whose values can be read without a wait; the tensor itself if it has none."""
    mirror = None if tensor.is_cpu else _MIRRORS.get(tensor)
    return tensor if mirror is None else mirror
