"""Counts the numbers that torch's operations write, as a measure of the memory traffic of a pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from typing_extensions import override

from fedsim.data.batching.batches import tensors_in
from fedsim.problems.flops.operations import unfused

_NOT_COUNTED = {
    f"aten.{name}"
    for name in (
        *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"),
        *("_unsafe_view", "unsafe_split", "unsafe_split_with_sizes"),
        *("clone", "copy_", "_to_copy"),
    )
}
"""Allocations and the views that torch does not mark as such write nothing. Copies depend on the memory layouts and
dtypes that torch chooses on the simulator's machine."""


class _Outputs(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Has the method of torch's ``FlopCounterMode``, so that it can take its place."""

    supports_higher_order_operators = True
    _total = 0

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        is_view = getattr(func, "is_view", False) or torch.Tag.inplace_view in getattr(func, "tags", ())
        if not is_view and str(getattr(func, "overloadpacket", "")) not in _NOT_COUNTED:
            # The size of a sparse tensor includes its zeros.
            self._total += sum(each.numel() for each in tensors_in(result) if each.layout is torch.strided)
        return result

    def get_total_flops(self) -> int:
        return self._total


@contextmanager
def counting_outputs() -> Iterator[Any]:
    """Context with a counter of outputs. Fused kernels would hide those within them, on some machines only."""
    with unfused(), _Outputs() as counter:  # type: ignore[no-untyped-call]
        yield counter
