"""Copies a training set to a GPU once, or leaves it in main memory if it is too large. The results are the same."""

from __future__ import annotations

from collections.abc import Hashable

import torch
from torch import Tensor

from fedsim.core.errors import warn_once
from fedsim.core.tensors.gpu_errors import is_gpu_full
from fedsim.data.batching.batches import moved


class DeviceExamples:
    """The examples on a device, which all trainers and engines of a pool share."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._copies: dict[Hashable, tuple[Tensor, Tensor]] = {}
        """Each tensor with its copy. The first keeps the address in the key from being used again."""
        self._is_full = False

    def place(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        """Return all tensors on the device, or all as they are if they do not fit."""
        if self.device.type == "cpu" or not tensors[0].is_cpu:
            return tuple(each.to(self.device) for each in tensors)
        new = {_key(each): each for each in tensors if _key(each) not in self._copies}
        if new and (self._is_full or not self._copy(new)):
            self._is_full = True
            return tensors
        return tuple(self._copies[_key(each)][1].view(each.shape) for each in tensors)

    def _copy(self, tensors: dict[Hashable, Tensor]) -> bool:
        size = sum(each.nbytes for each in tensors.values())
        try:
            if self.device.type != "cuda" or 2 * size <= _free_bytes(self.device):  # the steps need memory, too
                self._copies |= {key: (each, each.to(self.device)) for key, each in tensors.items()}
                return True
        except RuntimeError as error:
            if not is_gpu_full(error):
                raise
        warn_once(
            f"pool.device={self.device}: the training set ({size / 1e6:,.0f} MB) is too large for the free memory of "
            "the GPU; it stays in main memory and is copied batch by batch, with the same results"
        )
        return False


def _key(tensor: Tensor) -> Hashable:
    """Return a value that is equal for a tensor and its flattened view."""
    form = tensor.numel() if tensor.is_contiguous() else (tensor.shape, tensor.stride())
    return tensor.data_ptr(), tensor.dtype, form


def _free_bytes(device: torch.device) -> int:
    cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return torch.cuda.mem_get_info(device)[0] + cached


def rows_on(device: torch.device, examples: Tensor, rows: Tensor) -> Tensor:
    """Return some rows of the examples on a device, wherever the examples are."""
    there: Tensor = moved(examples.index_select(0, moved(rows, examples.device)), device)
    return there
