"""BatchNorm and GroupNorm with ReLU and max-pooling in C."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.problems.manual_layers.layers import (
    FusedLayers,
    GradientWriter,
    ManualLayer,
    Normalisation,
    Views,
    halves_images,
    is_relu,
)
from fedsim.training.native.convolution import REGISTER, NativeConvolution
from fedsim.training.native.loading import compiled


class _Normalised(NamedTuple):
    """What C needs for the backward pass. ``call`` has the addresses of the tensors."""

    call: tuple[Any, ...]
    images: Tensor
    moments: Tensor
    outputs: Tensor


class NativeNormalisation(FusedLayers):
    """A normalisation, ReLU and perhaps 2x2 max-pooling as one layer in C, which reads the images far less often.

    Torch computes the parts unless they get images in single precision on a CPU, with a multiple of eight channels.

    Args:
        parts: the two or three layers, the normalisation first.
    """

    def __init__(self, parts: Sequence[ManualLayer]) -> None:
        assert isinstance(parts[0], Normalisation)
        super().__init__(parts)
        self.norm, self.window = parts[0], 2 if len(parts) == 3 else 1

    @classmethod
    def put_into(cls, layers: Sequence[ManualLayer]) -> list[ManualLayer]:
        """Return the layers with one of this class in the place of every two or three that it can compute."""
        result, remaining = list[ManualLayer](), list(layers)
        while remaining:
            count = _fused_count(*remaining[:3])
            result.append(cls(remaining[:count]) if count > 1 else remaining[0])
            del remaining[:count]
        return result

    @override
    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        norm = self.norm
        if not self._suits_c(views, inputs):
            return super().forward(views, inputs, generator)
        size, channels, height, width = inputs.shape
        examples, group = (size, 1) if norm.groups is None else (1, channels // norm.groups)
        images = inputs.permute(0, 2, 3, 1).contiguous()
        outputs = images.new_empty(size, height // self.window, width // self.window, channels)
        moments = images.new_empty(2, size // examples * channels)
        mean, variance = moments.unbind() if norm.training else (views[name] for name in norm.statistics)
        weight, bias = (views[name] for name in norm.names[:2])
        tensors = images, weight, bias, mean, variance, outputs
        call = inputs.shape, (examples, group, self.window), norm.eps, tuple(each.data_ptr() for each in tensors)
        compiled().normalisation_forward(call, norm.training)
        if norm.training and norm.statistics:
            running_mean, running_variance = (views[name] for name in norm.statistics)
            count = size * height * width
            running_mean.lerp_(mean, norm.momentum)
            running_variance.lerp_(variance * (count / (count - 1)), norm.momentum)  # torch keeps the unbiased one
        return outputs.permute(0, 3, 1, 2), _Normalised(call, images, moments, outputs)

    @override
    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        if not isinstance(saved, _Normalised):
            return super().backward(views, saved, gradient, writer, needed)
        gradient = gradient.permute(0, 2, 3, 1).contiguous()
        if (gradient.dtype, gradient.shape) != (saved.outputs.dtype, saved.outputs.shape):
            raise TypeError(f"the gradient must be like the layer's output, is {gradient.dtype} {list(gradient.shape)}")
        below, parameters = torch.empty_like(saved.images), gradient.new_empty(2, gradient.shape[3])
        compiled().normalisation_backward(saved.call, gradient.data_ptr(), below.data_ptr(), parameters.data_ptr())
        self.norm.write_gradients(writer, *parameters.unbind())
        return below.permute(0, 3, 1, 2)

    def _suits_c(self, views: Views, inputs: Tensor) -> bool:
        """Return whether C computes the layer. It checks no sizes, so wrong ones go to torch, which raises."""
        if inputs.ndim != 4 or inputs.dtype is not torch.float32 or not inputs.is_cpu:
            return False
        size, channels, height, width = inputs.shape
        if min(size, channels) < 1 or min(height, width) < self.window or size * height * width < 2:
            return False
        if channels % REGISTER or channels % (self.norm.groups or 1):
            return False
        vectors = [views[name] for name in self.norm.names]
        wanted = (channels,), (1,), inputs.dtype, inputs.device
        return all((each.shape, each.stride(), each.dtype, each.device) == wanted for each in vectors)


def _fused_count(first: ManualLayer, *others: ManualLayer) -> int:
    """Return how many of up to three layers C computes as one. The order of ReLU and pooling makes no difference."""
    if not isinstance(first, Normalisation) or first.weight is None or first.bias is None:
        return 1
    if any(map(is_relu, others)) and any(map(halves_images, others)):
        return 3
    return 2 if others and is_relu(others[0]) else 1


def with_fused_layers(layers: Sequence[ManualLayer]) -> list[ManualLayer]:
    """Return the layers with all convolutions and normalisations in C that it can compute."""
    return NativeNormalisation.put_into(NativeConvolution.put_into(layers))
