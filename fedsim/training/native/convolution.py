"""Convolutions with ReLU and max-pooling in C."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.problems.manual_layers.layers import GradientWriter, PooledConvolution, Views, to_channels_last
from fedsim.training.native.loading import compiled, instruction_sets

REGISTER = 8
"""C writes the channels of a pixel in groups of this size."""

MAX_CHANNELS = 64
"""With more input channels, C takes over 0.8 of torch's time, and torch can gain more from AVX-512 and threads."""

MAX_NUMBERS = 2**28
"""The largest image or kernel for C, which has offsets of 32 bits."""


class _Saved(NamedTuple):
    """What C needs for the backward pass. ``call`` has the addresses of ``pooled`` and ``winner``."""

    call: tuple[Any, ...]
    inputs: Tensor
    pooled: Tensor
    winner: Tensor


class NativeConvolution(PooledConvolution):
    """The layer in C, whose backward pass skips the pixels that pooling and ReLU have discarded.

    Torch computes the layer if it is faster, and if tensors are on a GPU or not in single precision.
    """

    @override
    def arranged(self, examples: Tensor) -> Tensor:
        return examples  # C copies each image into its own order

    @override
    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        weight = views[self.weight]
        outputs, _, *kernel = weight.shape
        sides = zip(inputs.shape[2:], self.padding, kernel, strict=True)
        rows, columns = ((side + 2 * padding - extent + 1) // 2 for side, padding, extent in sides)
        if min(rows, columns) < 1 or not _suits_c(weight, inputs, rows * columns):
            return super().forward(views, to_channels_last(inputs), generator)
        pooled = inputs.new_empty(inputs.shape[0], rows, columns, outputs + -outputs % REGISTER)
        winner = torch.empty_like(pooled, dtype=torch.int32)
        call = inputs.shape, (outputs, *kernel), self.padding, weight.data_ptr(), pooled.data_ptr(), winner.data_ptr()
        bias = 0 if self.bias is None else views[self.bias].data_ptr()
        compiled().convolution_forward(instruction_sets()[0], call, _images(inputs), bias)
        return pooled.permute(0, 3, 1, 2)[:, :outputs], _Saved(call, inputs, pooled, winner)

    @override
    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        if not isinstance(saved, _Saved):
            return super().backward(views, saved, gradient, writer, needed)
        if gradient.dtype != saved.inputs.dtype:
            raise TypeError(f"the gradient must be {saved.inputs.dtype}, is {gradient.dtype}")
        # C can write a plain gradient into its vector, which saves two copies.
        is_direct = (type(writer), writer.keep, writer.factor) == (GradientWriter, 0, 1)
        weight = writer.views[self.weight] if is_direct else torch.empty_like(views[self.weight])
        bias = writer.views[self.bias] if is_direct and self.bias is not None else weight.new_empty(weight.shape[0])
        below = torch.empty_like(saved.inputs, memory_format=torch.channels_last) if needed else None
        compiled().convolution_backward(
            saved.call, _images(saved.inputs), _images(gradient), _images(below), weight.data_ptr(), bias.data_ptr()
        )
        if not is_direct:
            writer.write(self.weight, weight)
            if self.bias is not None:
                writer.write(self.bias, bias)
        return gradient if below is None else below


def _suits_c(weight: Tensor, inputs: Tensor, windows: int) -> bool:
    """Return whether C computes the layer. It checks no sizes, so torch gets the wrong ones, and raises an error."""
    single = weight.dtype == inputs.dtype == torch.float32 and weight.is_cpu and inputs.is_cpu
    fits = weight.is_contiguous() and weight.shape[1] == inputs.shape[1] and min(weight.numel(), inputs.numel()) > 0
    is_small = (
        weight.shape[1] <= MAX_CHANNELS and max(weight.numel(), 4 * windows * max(weight.shape[:2])) < MAX_NUMBERS
    )
    return single and fits and is_small


def _images(images: Tensor | None) -> tuple[int, ...]:
    """Return the address and the strides of images ``[n, channels, height, width]``; zeros for None."""
    return (0,) * 5 if images is None else (images.data_ptr(), *images.stride())
