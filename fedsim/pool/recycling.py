"""Receives large results into the memory of earlier ones. New pages cost several times as much as a copy."""

from __future__ import annotations

import weakref
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.process.memory import LARGE_MODEL
from fedsim.pool.transport import new_bytes


class _Block(NamedTuple):
    memory: Tensor
    array: weakref.ref[NDArray[np.uint8]]
    """The array that was handed out. Every tensor, view and array that uses the memory keeps it alive."""

    def is_free(self) -> bool:
        return self.array() is None


class RecycledMemory:
    """The memory for the results of one run."""

    def __init__(self) -> None:
        self._blocks: list[_Block] = []

    def take(self, size: int) -> NDArray[np.uint8]:
        """Return an array of ``size`` bytes whose memory nothing else uses."""
        if size < LARGE_MODEL:
            return new_bytes(size)
        for position, block in enumerate(self._blocks):
            if block.is_free() and len(block.memory) == size:
                memory = self._blocks.pop(position).memory
                break
        else:
            self.release()  # otherwise blocks of other sizes would pile up
            memory = torch.empty(size, dtype=torch.uint8)
        array = memory.numpy()
        self._blocks.append(_Block(memory, weakref.ref(array)))
        return array

    def release(self) -> None:
        """Give up the free blocks, so that other work can use their memory."""
        self._blocks = [block for block in self._blocks if not block.is_free()]
