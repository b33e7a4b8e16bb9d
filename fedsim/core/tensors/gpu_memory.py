"""How much memory of a GPU this process may use, and which lasting tensors stay there."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

LOOK_BYTES = 2**26
""":class:`DeviceShare` reads the free memory again after so many bytes, because this takes as long as a small task."""


class GpuMemory(NamedTuple):
    """The memory of a GPU, in bytes."""

    capacity: float
    """All of it, or the part that ``torch.cuda.set_per_process_memory_fraction`` allows."""
    held: float
    """What torch holds for this process. It includes torch's cache, from which the next steps take their memory."""
    free: float
    """What this process can get in addition."""


def gpu_memory(device: torch.device) -> GpuMemory:
    """Return the present memory of a device, which has no limit unless it is CUDA's. A GPU must have its number."""
    if device.type != "cuda":
        return GpuMemory(math.inf, 0, math.inf)
    free, total = torch.cuda.mem_get_info(device)
    capacity: float = total
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        capacity *= torch.cuda.get_per_process_memory_fraction(device)
    held = torch.cuda.memory_reserved(device)
    return GpuMemory(capacity, held, min(free, capacity - held))


class DeviceShare:
    """Admits tensors to a GPU that could also be in main memory, as long as the training keeps enough room.

    Later stacks may be larger than all before, and other processes may grow. So the free memory must stay larger than
    the admitted tensors together, and than a quarter of what this process could use.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.used = 0
        """Bytes of the admitted tensors that are not released."""
        self._free = self._margin = 0.0
        self._asked_since_look = math.inf

    def admit(self, size: int) -> bool:
        """Return whether a tensor of ``size`` bytes may be on the GPU, and count it if so."""
        self._asked_since_look += size
        if self._asked_since_look >= LOOK_BYTES:
            memory = gpu_memory(self.device)
            self._free, self._margin, self._asked_since_look = memory.free, (memory.held + memory.free) / 4, 0
        if self._free - size < max(self.used + size, self._margin):
            return False
        self._free -= size
        self.used += size
        return True

    def release(self, size: int) -> None:
        """Stop counting an admitted tensor."""
        self.used -= size
