"""A stand-in for a GPU on which whole runs work: tensors with values that claim another device.

They refuse to mix with tensors in main memory, as CUDA's do. Speed, memory and rounding are those of the CPU.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._mode_utils import no_dispatch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from fedsim.pool import InlinePool

DEVICE, CPU = torch.device("meta"), torch.device("cpu")
aten = torch.ops.aten
INDEXING = (aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_)
"""Their indices may be in main memory."""
READING = (
    aten._local_scalar_dense, aten.is_nonzero, aten.equal, aten.allclose, aten.nonzero, aten.masked_select,
    aten._unique2, aten.unique_dim, aten.unique_consecutive, aten.bincount, aten._linalg_check_errors,
)  # fmt: skip
"""On a GPU, the host waits for their result, or for its size."""


class Remote(Tensor):
    """A tensor on the device."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, held: Tensor) -> Remote:
        new = Tensor._make_wrapper_subclass(
            cls, held.shape, held.stride(), held.storage_offset(), dtype=held.dtype, device=DEVICE
        )
        new.held = held
        return new

    @classmethod
    def __torch_dispatch__(cls, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(operation, args, kwargs or {})

    def __repr__(self) -> str:
        return f"Remote({self.held})"

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        other = self.detach().clone().requires_grad_(self.requires_grad)
        vars(other).update(vars(self) | {"held": other.held})
        return other

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def data_ptr(self) -> int:
        return self.held.data_ptr()

    def untyped_storage(self) -> Any:
        return self.held.untyped_storage()


def compute(operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
    is_remote, target = any(isinstance(each, Remote) for each in tensors), kwargs.get("device")
    if not is_remote and target != DEVICE:
        return operation(*args, **kwargs)
    checked = [args[0], *args[2:3]] if operation.overloadpacket in INDEXING else tensors
    if is_remote and operation is not aten.copy_.default and any(x.ndim and not isinstance(x, Remote) for x in checked):
        raise RuntimeError(f"{operation} mixes main memory and the device")
    given = {id(getattr(each, "held", each)): each for each in tensors}
    if torch.Tag.inplace_view in operation.tags:  # such as unsqueeze_, which must also change the wrapper's shape
        with no_dispatch():
            operation(*args, **kwargs)
    args, kwargs = tree_map_only(Remote, lambda each: each.held, (args, kwargs))
    result = operation(*args, **(kwargs if target is None else kwargs | {"device": CPU}))
    if target not in (None, DEVICE):
        return result
    return tree_map_only(Tensor, lambda each: given[id(each)] if id(each) in given else Remote(each), result)


class Operations(TorchDispatchMode):
    """Computes on the device, and counts the calls of each operation by ``(name, is on the device)``."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: Counter[tuple[str, bool]] = Counter()

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.calls[operation.overloadpacket.__name__, bool(args) and isinstance(args[0], Remote)] += 1
        return compute(operation, args, kwargs or {})


class Traffic(TorchDispatchMode):
    """Within :func:`second_device`, notes where the host would wait for a GPU, and what it copies or computes."""

    def __init__(self) -> None:
        super().__init__()
        self.waits: Counter[str] = Counter()
        """By the function of fedsim that waits."""
        self.sizes: dict[str, list[int]] = {"up": [], "down": [], "host": []}
        """The number of items in each copy, and in the largest tensor of each operation in main memory."""

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kind, kwargs = operation.overloadpacket, kwargs or {}
        result = operation(*args, **kwargs)
        tensors = [each for each in tree_leaves((args, result)) if isinstance(each, Tensor)]
        places = {each.device for each in tensors}
        if places == {CPU}:
            if not operation.is_view and "empty" not in kind.__name__:
                self.sizes["host"].append(max(each.numel() for each in tensors))
        elif kind in (aten._to_copy, aten.copy_) and len(places) == 2 and result.numel():
            self.sizes["down" if result.is_cpu else "up"].append(result.numel())
            # `moved` only takes its path without a wait for CUDA.
            if result.is_cpu or not (kwargs.get("non_blocking") or _caller() == "moved"):
                self.waits[_caller()] += 1
        elif kind in READING or (kind in INDEXING and any(map(_makes_host_wait, args[1]))):
            self.waits[_caller()] += 1
        return result


def _makes_host_wait(index: Tensor | None) -> bool:
    return index is not None and (index.is_cpu or index.dtype is torch.bool)


def _caller() -> str:
    frame = sys._getframe()
    while frame.f_back and not frame.f_globals.get("__name__", "").startswith("fedsim."):
        frame = frame.f_back
    return frame.f_code.co_qualname


class Functions(TorchFunctionMode):
    """The functions that torch does not pass to the dispatcher."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(function, "__name__", "")
        is_remote = bool(args) and isinstance(args[0], Remote)
        if name in ("tensor", "as_tensor") and kwargs.get("device") == DEVICE:
            return function(*args, **kwargs | {"device": CPU}).to(DEVICE)
        if is_remote and name == "new_tensor":
            return args[0].held.new_tensor(*args[1:], **kwargs).to(DEVICE)
        if is_remote and name == "__set__" and function.__self__.__name__ == "data":
            args[0].held = args[1].held
            return None
        if is_remote and name == "_pack_padded_sequence":
            if isinstance(args[1], Remote):
                raise RuntimeError("'lengths' argument should be a 1D CPU int64 tensor")
            packed, sizes = function(args[0].cpu(), *args[1:])
            return packed.to(DEVICE), sizes
        return function(*args, **kwargs)


@contextmanager
def second_device() -> Iterator[Counter[tuple[str, bool]]]:
    """Context in which ``DEVICE`` has values. It returns the calls that :class:`Operations` counts."""
    from support.recorded_graphs import recorded_graphs  # which imports this module

    with recorded_graphs(), Functions(), Operations() as operations:
        yield operations.calls


def put_on_device(pool: InlinePool) -> InlinePool:
    """Let a pool use the stand-in, with graphs and with the server."""
    pool.device, pool.graphs, pool.server_on_gpu = str(DEVICE), True, True
    return pool


def pool_on_device() -> InlinePool:
    return put_on_device(InlinePool())
