"""Leads the large matrix products of one thread to oneDNN.

Torch's dispatcher sees the products of any module and of its backward pass. Two of its unused keys are needed:

1. A thread switches on ``_THREAD_KEY`` for itself. It brings the products to :func:`_route`, and all other operators
   pass it within C++. A ``TorchDispatchMode`` would cost Python time for each of them, and a ``TorchFunctionMode``
   sees neither the backward pass nor the products within attention.
2. :func:`_route` adds ``_KERNEL_KEY`` to the call of a large product. This key lies just above that of the CPU, so
   autocast, ``vmap``, autograd, the FLOP counter and subclasses of tensors all handle the usual operator first.

One key is not enough. Of those below autograd, torch has begun to use ``Fake``, and the others stand for backends:
switched on for a thread, they would give many other operators a generic kernel.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from fedsim.core.process.onednn import product, suits

_THREAD_KEY, _KERNEL_KEY = "TESTING_ONLY_GenericMode", "CustomRNGKeyId"
"""Torch has no kernels for these keys, and none of its tensors have them."""


@cache
def register() -> tuple[Any, ...]:
    """Register the kernels, which stay as long as the result does. It is empty if torch does not take them.

    They have no effect outside of :func:`routing`.
    """
    library: Any = torch.library.Library
    aten = torch.ops.aten
    try:
        torch.ops.mkldnn._linear_pointwise  # noqa: B018
        thread_key, kernel_key = (torch._C.DispatchKeySet(_key(each)) for each in (_THREAD_KEY, _KERNEL_KEY))
        # torch.compile would otherwise compile these kernels, too, where it leaves a product to Python.
        frames: Any = torch._C._dynamo.eval_frame
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(_route.__code__, frames._FrameExecStrategy(skip, skip))
        others, products = library("_", "IMPL"), library("aten", "IMPL")
        others.fallback(torch.library.fallthrough_kernel, _THREAD_KEY)
        for operator, applies, kernel in (
            (aten.mm.default, suits, product),
            (aten.addmm.default, _suits_addmm, _addmm),
            (aten.addmm_.default, _suits_addmm_in_place, _addmm_in_place),
        ):
            route = partial(_route, operator, applies, thread_key, kernel_key)
            products.impl(operator, route, _THREAD_KEY, with_keyset=True)
            products.impl(operator, kernel, _KERNEL_KEY)
    except (RuntimeError, AttributeError, TypeError):  # a later release of torch, or another user of a key
        return ()
    return others, products


def routing() -> AbstractContextManager[None]:
    """Return a context in which oneDNN computes the large products of this thread; after :func:`register`."""
    guard: AbstractContextManager[None] = torch._C._IncludeDispatchKeyGuard(_key(_THREAD_KEY))
    return guard


def _key(name: str) -> Any:
    return torch._C._parse_dispatch_key(name)


def _route(
    operator: Any, applies: Any, thread_key: Any, kernel_key: Any, keys: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Pass a call on to the next of its ``keys``. These get ``kernel_key`` if oneDNN ``applies`` to the arguments."""
    keys = keys - thread_key
    # With this key, shapes may be symbols, and a comparison would make torch.compile specialise its code.
    if not keys.has(torch._C.DispatchKey.Python) and applies(*args, **kwargs):
        keys = keys | kernel_key
    return operator.redispatch(keys, *args, **kwargs)


def _suits_addmm(bias: Tensor, a: Tensor, b: Tensor, *, beta: Any = 1, alpha: Any = 1) -> bool:
    return suits(a, b) and beta == alpha == 1 and _is_like(bias, b.shape[1:])


def _addmm(bias: Tensor, a: Tensor, b: Tensor, **_: Any) -> Tensor:
    return product(a, b, bias.contiguous())


def _suits_addmm_in_place(total: Tensor, a: Tensor, b: Tensor, *, beta: Any = 1, alpha: Any = 1) -> bool:
    return suits(a, b) and beta in (0, 1) and _is_like(total, (a.shape[0], b.shape[1]))


def _addmm_in_place(total: Tensor, a: Tensor, b: Tensor, *, beta: Any = 1, alpha: Any = 1) -> Tensor:
    if beta == 0:  # `total` may be uninitialised
        return torch.mul(product(a, b), alpha, out=total)
    return total.add_(product(a, b), alpha=alpha)


def _is_like(x: Tensor, shape: tuple[int, ...]) -> bool:
    return x.shape == shape and x.dtype is torch.float32 and x.is_cpu
