"""Hands those convolutions of a module to the kernel for which Winograd's algorithm is faster than torch.

The module keeps its layers of ``torch.nn``, so it is plain PyTorch outside these calls.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.problems.gradients.channels_last import _ChannelsLast, _ChannelsLastCall

# The last bits of results depend on these limits.
FEWEST_CHANNELS = 64
"""With fewer, the transforms take most of the time that the products save."""

FEWEST_PIXELS = 128
"""The same for the pixels of a whole batch, and the transforms of the filters."""

MANY_CHANNELS = 256
"""With so many, the algorithm gains even if only a quarter of the pixels of its tiles lie inside the image."""

Convolve = Callable[[Tensor, Tensor, Tensor | None, tuple[int, int]], Tensor | None]
"""Takes images, weight, bias and padding, and returns the outputs; None if torch must compute them."""


class LayerShape(NamedTuple):
    """The channels of a 3x3 convolution, and the size of its output."""

    outputs: int
    inputs: int
    height: int
    width: int
    is_same_size: bool
    """Whether the input has this size, too."""

    @property
    def multiplications(self) -> int:
        """Those of torch's convolution, for one example."""
        return 9 * self.outputs * self.inputs * self.height * self.width

    def gains(self, examples: int) -> bool:
        """Return whether the kernel computes the layer for a batch of this size."""
        channels, pixels = min(self.inputs, self.outputs), self.height * self.width
        if channels < FEWEST_CHANNELS:
            return False
        if pixels == 1 and self.is_same_size:  # only the middle weight is multiplied
            return examples > 1
        tiles = ceil(self.height / 4) * ceil(self.width / 4)
        needed_per_tile = 4 if channels >= MANY_CHANNELS else 8
        return examples * pixels >= FEWEST_PIXELS and pixels >= needed_per_tile * tiles


def is_plain_3x3(kernel: Sequence[int], stride: Any, dilation: Any, groups: int) -> bool:
    """Return whether Winograd's algorithm applies to a convolution."""
    return tuple(kernel) == (3, 3) and groups == 1 and _pair(stride) == _pair(dilation) == (1, 1)


def _pair(value: Any) -> tuple[int, int]:
    first, second = np.broadcast_to(value, 2).tolist()
    return first, second


@dataclass(frozen=True, kw_only=True)
class WinogradCall(_ChannelsLastCall):
    """Calls a module with some of its convolutions in the kernel, whose outputs have the channels last.

    Attributes:
        convolve: the kernel's function.
        converts_all: whether the other convolutions get this format, too.
    """

    convolve: Convolve
    converts_all: bool

    @override
    def computing(self) -> _ChannelsLast:
        return _WithWinograd(self)


class _WithWinograd(_ChannelsLast):
    def __init__(self, call: WinogradCall) -> None:
        super().__init__()
        self._call = call

    @override
    def _convolve(
        self, function: Callable[..., Tensor], input: Tensor, weight: Tensor, *args: Any, **kwargs: Any
    ) -> Tensor:
        if function is torch.conv2d and (outputs := self._by_kernel(input, weight, *args, **kwargs)) is not None:
            self.has_converted = True
            return outputs
        # Torch needs both in one format, and it is faster to convert the smaller one.
        if self._call.converts_all or (self.has_converted and weight.numel() <= input.numel()):
            return super()._convolve(function, input, weight, *args, **kwargs)
        return function(input.contiguous() if self.has_converted else input, weight, *args, **kwargs)

    def _by_kernel(
        self, images: Tensor, weight: Tensor, bias: Any = None, stride: Any = 1, padding: Any = 0, dilation: Any = 1,
        groups: int = 1,
    ) -> Tensor | None:  # fmt: skip
        """Return the result of ``conv2d``; None if torch computes it."""
        if images.ndim != 4 or min(weight.shape[:2]) < FEWEST_CHANNELS:
            return None
        if not is_plain_3x3(weight.shape[2:], stride, dilation, groups):
            return None
        top, left = _pair({"valid": 0, "same": 1}[padding] if isinstance(padding, str) else padding)
        examples, channels, height, width = images.shape
        shape = LayerShape(len(weight), channels, height + 2 * top - 2, width + 2 * left - 2, top == left == 1)
        if shape.gains(examples):
            return self._call.convolve(images, weight, bias, (top, left))
        return None
