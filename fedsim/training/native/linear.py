"""Linear layers in C, for models that are no chains."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.problems.manual_layers.layers import GradientWriter, LinearLayer, Views
from fedsim.training.native.loading import compiled, instruction_sets, is_faster_than_torch

LANES, ITEM_BYTES = 16, 4
"""C computes ``LANES`` numbers at a time, and writes the outputs of a layer in such groups. A number has ``ITEM_BYTES``
bytes."""


class NativeLinear(LinearLayer):
    """The linear layer ``x W^T + b`` in C.

    Torch computes the layer if it is faster, and if tensors are on a GPU or not in single precision.

    Args:
        weight: name of ``W [outputs, inputs]`` among the model's parameters.
        bias: name of ``b [outputs]``; None for a layer without bias.
        instruction_set: one of :func:`instruction_sets`, which all give the same bits; None takes the fastest.
    """

    def __init__(self, weight: str, bias: str | None, instruction_set: str | None = None) -> None:
        super().__init__(weight, bias)
        self._instruction_set = instruction_set

    @override
    def forward(self, views: Views, x: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        outputs = views[self.weight].shape[0]  # len() of a tensor is slow
        if not self._uses_c(views, x):
            return super().forward(views, x, generator)
        x = _with_dense_rows(x)
        # Space for an odd number of groups, or rows would replace each other in the processor's cache; as in `padded`
        # of chain.h.
        groups = math.ceil(outputs / LANES) | 1
        out = x.new_empty(x.shape[0], groups * LANES)
        compiled().forward(self._arguments(views, x), out.data_ptr())
        return out[:, :outputs], x

    @override
    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        if not self._uses_c(views, saved):
            return super().backward(views, saved, gradient, writer, needed)
        if gradient.dtype != saved.dtype:
            raise TypeError(f"the gradient must be {saved.dtype}, is {gradient.dtype}")
        gradient = _with_dense_rows(gradient)
        input_gradient = gradient.new_empty(saved.shape) if needed else None
        # C subtracts from old values, where `writer` would add, so the factor changes its sign.
        subtract, factor = (True, -writer.factor) if writer.keep else (False, writer.factor)
        compiled().backward(
            self._arguments(views, saved),
            (gradient.data_ptr(), gradient.stride(0)),
            0 if input_gradient is None else input_gradient.data_ptr(),
            (self._place(writer.views)[0], subtract, factor),
        )
        return gradient if input_gradient is None else input_gradient

    def _uses_c(self, views: Views, x: Tensor) -> bool:
        """Return whether C computes the layer for these tensors, which may have any type and device."""
        weight = views[self.weight]
        single = weight.dtype == x.dtype == torch.float32 and weight.is_cpu and x.is_cpu
        return single and weight.numel() > 0 and is_faster_than_torch(x.shape[0], weight.numel())

    def _arguments(self, views: Views, x: Tensor) -> tuple[Any, ...]:
        """Return the first argument of the C functions ``forward`` and ``backward``."""
        outputs, inputs = views[self.weight].shape
        address, weight, bias = self._place(views)
        instruction_set = self._instruction_set or instruction_sets()[0]
        return instruction_set, (inputs, outputs, weight, bias), x.shape[0], address, (x.data_ptr(), x.stride(0))

    def _place(self, views: Views) -> tuple[int, int, int]:
        """Return the address of the layer's parameters, and the offsets of ``W`` and ``b`` from it; -1 without bias."""
        weight = views[self.weight].data_ptr()
        if self.bias is None:
            return weight, 0, -1
        bias = views[self.bias].data_ptr()
        address = min(weight, bias)
        return address, (weight - address) // ITEM_BYTES, (bias - address) // ITEM_BYTES


def _with_dense_rows(x: Tensor) -> Tensor:
    """Return ``x [n, columns]``, or a copy if the numbers of a row are not next to each other in memory."""
    return x if x.stride(1) == 1 or x.shape[1] == 1 else x.contiguous()
