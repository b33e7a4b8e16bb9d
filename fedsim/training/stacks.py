"""Builds stacks from the tensors of single tasks, and splits them again."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from fedsim.core.vectors import is_aligned
from fedsim.training.tasks import TaskInput

_CPU = torch.device("cpu")


def start_vectors(tasks: Sequence[TaskInput]) -> Tensor:
    """Return the parameters from which tasks start: ``[d]`` if they share one tensor, else ``[n, d]``."""
    starts = [task.start for task in tasks]
    return starts[0] if all(start is starts[0] for start in starts) else torch.stack(starts)


def split_rows(
    stacks: Any, what: str, count: int, copies: bool = True, device: torch.device = _CPU
) -> list[dict[str, Tensor]]:
    """Return the rows of named stacks ``[count, ...]``, as one dict of tensors for each task.

    The tensors of different tasks never share memory, except for those that :func:`on_device` must still copy.

    Args:
        stacks: the stacks that a local rule has returned.
        what: name of ``stacks`` in error messages.
        count: how many rows there must be.
        copies: False to return views of the stacks instead of copies, if their rows are aligned in memory. This is
            faster, but the whole stack stays in memory as long as one of its rows is used.
        device: where the results of the tasks belong. The rows of a stack on another device are views.

    Raises:
        TypeError: if ``stacks`` is no mapping from names to such tensors.
    """
    if not isinstance(stacks, Mapping):
        raise TypeError(f"{what} must be a dict of tensors, is a {type(stacks).__name__}")
    for name, tensor in stacks.items():
        if not isinstance(tensor, Tensor) or tensor.ndim == 0 or len(tensor) != count:
            shape = list(tensor.shape) if isinstance(tensor, Tensor) else type(tensor).__name__
            raise TypeError(f"{what} must hold tensors [n, ...] with n = {count} here, '{name}' is {shape}")
    if not copies:
        # There are fewer addresses than stacks if a stack is not aligned, or if two stacks share their memory.
        addresses = {
            stack.untyped_storage().data_ptr() for stack in stacks.values() if stack.ndim == 2 and is_aligned(stack)
        }
        copies = len(addresses) < len(stacks)
    rows: list[dict[str, Tensor]] = [{} for _ in range(count)]
    for name, stack in stacks.items():
        is_copied = copies and stack.device == device
        for tensors, row in zip(rows, stack.detach().unbind(), strict=True):
            tensors[str(name)] = torch.clone(row, memory_format=torch.contiguous_format) if is_copied else row
    return rows


def finite_rows(stacks: Iterable[Tensor], count: int) -> list[bool | None]:
    """Return for each row of stacks ``[count, ...]``: True if all its numbers are finite, None if uncertain.

    The sum of a row is finite only if all its numbers are. It may also overflow, so an infinite sum proves nothing.
    """
    is_finite: list[bool | None] = [True] * count
    for stack in stacks:
        if stack.is_floating_point() and stack.numel():
            for row, total in enumerate(stack.detach().reshape(count, -1).sum(1).tolist()):
                if not math.isfinite(total):
                    is_finite[row] = None
    return is_finite


def on_device(tensors: Any, device: torch.device | str) -> Any:
    """Return named tensors on a device, contiguous. Other values are returned unchanged."""
    if not isinstance(tensors, Mapping):
        return tensors
    return {name: each.contiguous().to(device) if isinstance(each, Tensor) else each for name, each in tensors.items()}


def stacked(rows: Sequence[Mapping[str, Tensor]], device: torch.device | None = None) -> dict[str, Tensor]:
    """Return the named tensors of ``n`` tasks as new named stacks ``[n, ...]``, optionally on another device."""
    if device is None or device.type == "cpu":
        return {name: torch.stack([row[name] for row in rows]) for name in rows[0]}
    return {name: _uploaded([row[name] for row in rows], device) for name in rows[0]}


def _uploaded(tensors: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return a stack on a GPU, without one in main memory. A tensor that several tasks share is uploaded once."""
    stack = torch.empty(len(tensors), *tensors[0].shape, dtype=tensors[0].dtype, device=device)
    there: dict[int, Tensor] = {}
    for row, tensor in zip(stack, tensors, strict=True):
        there[id(tensor)] = row.copy_(there.get(id(tensor), tensor))
    return stack
