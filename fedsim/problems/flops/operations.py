"""Counts the FLOPs of any code in torch, and names the products for which there is no formula."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from typing_extensions import override

from fedsim.data.batching.batches import tensors_in

_PRODUCT = re.compile(
    r"mm|matmul|conv(olution)?(\dd)?(_|$)|linear(_|$)|rnn|lstm|gru|attention|[cp_]dist|dot|addr|fft|solve"
)
"""Found in the names of torch's operations that compute sums of products."""

_NO_PRODUCT = re.compile(r"gamma|cumm|upsample|resolve")


def _convolution_backward(output: Any, inputs: Any, weight: Any, *more: Any, **_: Any) -> int:
    """Each gradient costs a forward pass. torch's formula ignores groups, which multiplies that of depthwise layers."""
    is_transposed, wanted = more[4], more[7]
    return int(2 * math.prod(inputs if is_transposed else output) * math.prod(weight[1:]) * sum(wanted[:2]))


def _trilinear(*arguments: Any, **_: Any) -> int:
    """``nn.Bilinear`` and its gradients: a product for each item of three tensors that are expanded to one shape."""
    expanded = []
    for shape, added in zip(arguments[:3], arguments[3:6], strict=True):
        sizes = iter(shape)
        expanded.append([1 if axis in added else next(sizes) for axis in range(len(shape) + len(added))])
    return 2 * math.prod(map(max, *expanded))


def _grouped(a: Any, b: Any, *_: Any, **__: Any) -> int:
    """The product of experts. Unless both factors have an axis for the groups, each row belongs to one group."""
    return int(2 * math.prod(a if len(a) == len(b) else a[-2:]) * b[-1])


def _added_product(_: Any, a: Any, b: Any, *__: Any, **___: Any) -> int:
    return int(2 * math.prod(a) * b[-1])


FORMULAS: dict[str, Any] = {
    **dict.fromkeys(("aten.dot", "aten.vdot", "aten.mv"), lambda a, *_, **__: 2 * math.prod(a)),
    "aten.addmv": lambda _, a, *__, **___: 2 * math.prod(a),
    "aten.convolution_backward": _convolution_backward,
    "aten._trilinear": _trilinear,
    **dict.fromkeys(("aten.addbmm", "aten.addbmm_", "aten.addmm_", "aten.baddbmm_"), _added_product),
    **dict.fromkeys(("aten._grouped_mm", "transformers.grouped_mm_fallback"), _grouped),
    "transformers.grouped_mm_fallback_backward": lambda a, b, *_, **__: 2 * _grouped(a, b),
}
"""What torch's counter lacks: the FLOPs of an operation, given its arguments with shapes in place of tensors."""


@contextmanager
def counting(formulas: Mapping[str, Any] = FORMULAS) -> Iterator[Any]:
    """Context with a counter, and without fused kernels, for which it would count 0."""
    from torch.utils.flop_counter import FlopCounterMode

    names = {tuple(name.split(".")): formula for name, formula in formulas.items()}
    known = {getattr(getattr(torch.ops, space), name, None): formula for (space, name), formula in names.items()}
    known.pop(None, None)  # the operations of a library that is not loaded
    with unfused(), FlopCounterMode(display=False, custom_mapping=known) as counter:
        yield counter


@contextmanager
def unfused() -> Iterator[None]:
    """Context without the fused kernels of LSTMs and attention."""
    from torch.nn.attention import SDPBackend, sdpa_kernel

    backends: Any = torch.backends
    before = backends.mkldnn.enabled, backends.mha.get_fastpath_enabled()
    backends.mkldnn.enabled = False
    backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        backends.mkldnn.enabled = before[0]
        backends.mha.set_fastpath_enabled(before[1])


class Uncounted(TorchDispatchMode):
    """A context around :func:`counting` that collects the :meth:`names` of the products that it leaves out.

    These are products of torch without a formula, all operations of other libraries, and elementwise operations that
    combine each item of an input with many weights.

    Args:
        weights: the parameters of the model.
    """

    supports_higher_order_operators = True

    def __init__(self, weights: Iterable[Tensor]) -> None:
        from torch.utils.flop_counter import flop_registry

        super().__init__()  # type: ignore[no-untyped-call]
        self._at_least: dict[str, float] = defaultdict(float)
        """The FLOPs by operation; infinite if they are unknown."""
        self._counted = {*FORMULAS, *map(str, flop_registry)}
        self._weights = {id(each) for each in weights}
        self._views: list[Tensor] = []
        """Keeps the views of weights alive, so that no other tensor gets their ids."""

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name, tensors = str(getattr(func, "overloadpacket", "")), list(tensors_in(args))
        if not (name and tensors) or name in self._counted or name.startswith(("prim.", "profiler.")):
            return result
        if not name.startswith("aten.") or (_PRODUCT.search(name) and not _NO_PRODUCT.search(name)):
            self._at_least[name] = math.inf
        elif isinstance(result, Tensor) and any(id(each) in self._weights for each in tensors):
            if func.is_view:
                self._views.append(result)
                self._weights.add(id(result))
            elif torch.Tag.pointwise in func.tags and result.numel() > max(each.numel() for each in tensors):
                self._at_least[name] += 2 * result.numel()
        return result

    def names(self, counted: float) -> set[str]:
        """Return the operations that may cost more than 2 % of the ``counted`` FLOPs."""
        return {name for name, flops in self._at_least.items() if flops > 0.02 * counted}
