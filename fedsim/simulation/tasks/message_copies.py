"""Copies the tensors that a strategy sends with its tasks."""

from __future__ import annotations

from torch import Tensor

from fedsim.core.vectors import same_bits


class MessageCopies:
    """The copies for the tasks that start in one instant, which share equal ones."""

    def __init__(self) -> None:
        self._in_main_memory: dict[int | str, Tensor] = {}
        """The latest copy for each ``id()`` and each name of a tensor."""
        self._on_gpu: dict[str, tuple[Tensor, int, Tensor]] = {}
        """For each name the latest tensor, its version, and its copy."""

    def of(self, name: str, tensor: Tensor) -> Tensor:
        """Return a copy of one tensor of a message, which must not be changed."""
        if tensor.is_cpu:
            return self._by_values(name, tensor)
        return self._by_version(name, tensor)

    def _by_values(self, name: str, tensor: Tensor) -> Tensor:
        """Share a copy also if the strategy computes its message anew for each task."""
        copies = self._in_main_memory
        # A tensor may have changed since it was copied, and a new one may have the id of an old one.
        keys = id(tensor), name
        copy = next((copies[key] for key in keys if key in copies and same_bits(copies[key], tensor)), None)
        copies[id(tensor)] = copies[name] = tensor.detach().clone() if copy is None else copy
        return copies[name]

    def _by_version(self, name: str, tensor: Tensor) -> Tensor:
        """Share only the copy of one unchanged tensor, because a comparison of values would wait for the GPU."""
        if tensor.is_inference():  # it has no version
            return tensor.clone()
        latest = self._on_gpu.get(name)
        if latest is None or latest[0] is not tensor or latest[1] != tensor._version:
            latest = self._on_gpu[name] = tensor, tensor._version, tensor.detach().clone()
        return latest[2]
