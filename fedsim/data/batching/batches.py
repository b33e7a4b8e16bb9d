"""Divides examples into inputs and targets, and joins examples to batches.

A *batch* is a pair ``(inputs, targets)``. The inputs are one tensor, or :class:`Inputs` if a module takes several.
"""

from __future__ import annotations

import copy
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import register_pytree_node, tree_iter, tree_map

from fedsim.core.errors import ConfigError
from fedsim.core.tensors import device_copies
from fedsim.core.vectors import ALIGNED
from fedsim.data.preprocessing.arrays import CHANNELS, _as_numbers

LABEL_COLUMNS = ("label", "labels", "target", "y")
"""Default names of the column with the labels in a table, and of the label in an example that is a mapping."""


@dataclass(frozen=True)
class Inputs:
    """Several inputs of a module, which is called as ``module(*args, **kwargs)``. Index it by position or by name."""

    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)

    def __getitem__(self, key: int | str) -> Any:
        return self.kwargs[key] if isinstance(key, str) else self.args[key]

    def to(self, device: torch.device) -> Inputs:
        """Return the inputs with all tensors on ``device``."""
        inputs: Inputs = moved(self, device)
        return inputs


register_pytree_node(Inputs, lambda inputs: ([inputs.args, dict(inputs.kwargs)], None), lambda parts, _: Inputs(*parts))

# The functions below leave the containers to torch's pytree. It enters only the exact classes that are registered, so
# they pass it the content of other mappings, such as a user's subclass of dict.


def moved(value: Any, device: torch.device) -> Any:
    """Return the inputs of a module on a device: tensors, objects with a method ``to``, and containers of these.

    Copies to a GPU do not wait for it, so that the next batch is read while the GPU computes.
    """

    def move(leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            return device_copies.moved(leaf, device)
        if isinstance(leaf, dict):
            return moved(dict(leaf), device)
        if not _moves_itself(leaf):
            return leaf
        other = copy.copy(leaf)  # BatchEncoding and graphs move themselves in place, and the data may keep them
        result = other.to(device)
        return other if result is None else result

    if isinstance(value, Tensor):
        return device_copies.moved(value, device)
    return tree_map(move, value, is_leaf=_moves_itself)


def _moves_itself(value: Any) -> bool:
    """A ``PackedSequence`` is a named tuple, but its own ``to`` leaves the lengths in main memory."""
    return callable(getattr(value, "to", None)) and not isinstance(value, Inputs)


def map_tensors(value: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return ``value`` with each tensor changed, also within :class:`Inputs`, dictionaries, lists and tuples."""

    def change_leaf(leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            return change(leaf)
        if isinstance(leaf, dict):
            return map_tensors(dict(leaf), change)
        return leaf

    if isinstance(value, Tensor):
        return change(value)
    # A named tuple stays whole: the tensors of a PackedSequence, for example, must fit each other.
    return tree_map(change_leaf, value, is_leaf=lambda each: type(each) not in (Inputs, dict, list, tuple))


def copied(value: Any) -> Any:
    """Return a copy of inputs or targets, for user code that may change them in place."""
    if isinstance(value, Tensor):
        return _copy(value)
    return tree_map(_copied_leaf, value, is_leaf=_is_own_mapping)


def _is_own_mapping(value: Any) -> bool:
    """Return whether a value is a mapping that may have attributes beside its items, as ``BatchEncoding`` does."""
    return isinstance(value, (dict, UserDict)) and type(value) is not dict


def _copied_leaf(leaf: Any) -> Any:
    if isinstance(leaf, Tensor):
        return _copy(leaf)
    if _is_own_mapping(leaf):
        other = copy.copy(leaf)
        other.update(copied(dict(leaf)))
        return other
    if callable(getattr(leaf, "clone", None)):  # graphs have this method
        return leaf.clone()
    return leaf


def _copy(tensor: Tensor) -> Tensor:
    # A slice of stored examples keeps its alignment in memory, on which the last bits of torch's products depend.
    is_plain = tensor.is_cpu and tensor.layout is torch.strided and tensor.is_contiguous()
    if is_plain and (skipped := tensor.data_ptr() % ALIGNED // tensor.itemsize):
        return tensor.new_empty(skipped + tensor.numel())[skipped:].view(tensor.shape).copy_(tensor)
    return tensor.clone()


def plain(tensor: Tensor) -> Tensor:
    """Return a tensor without its subclass, such as MONAI's, which all results of it would inherit."""
    return tensor if type(tensor) is Tensor else tensor.as_subclass(Tensor)


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in a value, also those within :class:`Inputs`, mappings, lists and tuples."""
    for leaf in tree_iter(value):
        if isinstance(leaf, Tensor):
            yield leaf
        elif isinstance(leaf, Mapping):
            yield from tensors_in(list(leaf.values()))
        elif isinstance(leaf, (list, tuple)):
            yield from tensors_in(list(leaf))


def inputs_and_target(item: Any, label: str | None = None) -> tuple[Inputs, Any]:
    """Divide an example or a collated batch into its inputs and its target; the target is None if there is none.

    Args:
        item: a mapping; a tuple of inputs, which may be one mapping or tuple, followed by the target; or one input.
        label: key of the target in a mapping, in preference to ``LABEL_COLUMNS``.
    """
    if isinstance(item, Mapping):
        key = next((each for each in (label, *LABEL_COLUMNS) if each in item), None)
        return Inputs((), {name: item[name] for name in item if name != key}), None if key is None else item[key]
    if not isinstance(item, (tuple, list)) or len(item) < 2:
        return Inputs((item,)), None
    *inputs, target = item
    if len(inputs) == 1 and isinstance(inputs[0], Mapping):
        return Inputs((), dict(inputs[0])), target
    if len(inputs) == 1 and type(inputs[0]) is tuple and not all(np.isscalar(each) for each in inputs[0]):
        return Inputs(inputs[0]), target
    return Inputs(tuple(inputs)), target


def stacked_inputs(examples: Sequence[Inputs]) -> Inputs:
    """Join the inputs of examples by :func:`stacked`. Images of bytes become floats in 0 to 1, with channels first."""

    def join(values: list[Any]) -> Any:
        batch = stacked(values, 0)
        if not isinstance(batch, Tensor) or batch.dtype is not torch.uint8:
            return batch
        if batch.ndim < 3:
            return batch.long()
        if batch.ndim == 4 and batch.shape[-1] in CHANNELS and batch.shape[1] not in CHANNELS:
            batch = batch.movedim(-1, 1).contiguous()
        return (batch.unsqueeze(1) if batch.ndim == 3 else batch) / 255

    args = tuple(join(list(values)) for values in zip(*(each.args for each in examples), strict=True))
    return Inputs(args, {name: join([each[name] for each in examples]) for name in examples[0].kwargs})


def stacked(values: list[Any], padding: int | None) -> Any:
    """Stack numbers or arrays to a tensor ``[n, ...]``; other values, such as texts, remain a list.

    Args:
        values: one value of each example.
        padding: what is appended to arrays that are shorter than others, along any axis; None rejects such arrays.
    """
    if not all(isinstance(each, Tensor) for each in values):
        arrays = [np.asarray(each) for each in values]
        if any(each.dtype.kind not in "fiub" for each in arrays):
            return values
        values = _of_one_dtype(arrays)
    if all(each.shape == values[0].shape for each in values):
        return torch.stack(values)
    return _padded(values, padding)


def _of_one_dtype(arrays: list[Any]) -> list[Tensor]:
    # An empty list has the dtype float64, which would make floats of all tokens.
    dtype = np.result_type(*{each.dtype for each in arrays if each.size} or {np.dtype(np.int64)})
    arrays = [each.astype(dtype, copy=False) for each in arrays]
    if dtype.kind == "b":
        return [torch.tensor(each) for each in arrays]
    return [_as_numbers("an example", each).reshape(each.shape) for each in arrays]


def _padded(tensors: list[Tensor], padding: int | None) -> Tensor:
    """Stack tensors of different shapes, as :func:`stacked` describes."""
    if padding is None or len({each.ndim for each in tensors}) > 1:
        shapes = sorted({tuple(each.shape) for each in tensors})
        raise ConfigError(f"examples have the shapes {list(shapes[0])} and {list(shapes[-1])}; bring them to one")
    shape = [max(sizes) for sizes in zip(*(each.shape for each in tensors), strict=True)]
    batch = tensors[0].new_full((len(tensors), *shape), padding, dtype=torch.int64 if padding < 0 else None)
    for row, each in zip(batch, tensors, strict=True):
        row[tuple(slice(size) for size in each.shape)] = each
    return batch
