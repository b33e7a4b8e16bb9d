"""3x3 convolutions by Winograd's algorithm, as a function of autograd. ``winograd.h`` has the formulas."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.nn import functional

from fedsim.training.native.loading import compiled, instruction_sets

Padding = tuple[int, int]


def convolve(images: Tensor, weight: Tensor, bias: Tensor | None, padding: Padding) -> Tensor | None:
    """Return the result of ``conv2d`` with stride 1, with the channels last; None if torch must compute it.

    C checks no sizes, so torch gets the wrong ones, and raises its usual error.
    """
    if not _suits_c(images, weight, bias) or images.ndim != 4 or weight.shape[1:] != (images.shape[1], 3, 3):
        return None
    if bias is not None and bias.shape != weight.shape[:1]:
        return None
    if min(padding) < 0 or min(*images.shape, *_output_shape(images, len(weight), padding)) < 1:
        return None
    outputs: Tensor = _Winograd.apply(images, weight, bias, padding)  # type: ignore[no-untyped-call]
    return outputs


def _suits_c(*tensors: Tensor | None) -> bool:
    """Return whether these are plain tensors, and nothing but autograd records or changes their operations."""
    is_traced = torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
    if is_traced or torch.compiler.is_compiling() or torch.is_autocast_enabled("cpu"):
        return False
    if torch._C._are_functorch_transforms_active() or torch._C._len_torch_dispatch_stack():  # vmap, FLOP counts
        return False
    return bool(instruction_sets()) and all(_is_plain(each) for each in tensors if each is not None)


def _is_plain(tensor: Tensor) -> bool:
    if type(tensor) not in (Tensor, nn.Parameter) or not torch._C._has_storage(tensor):
        return False
    tangent = forward_ad.unpack_dual(tensor).tangent  # type: ignore[no-untyped-call]
    return tensor.is_cpu and tensor.dtype is torch.float32 and tangent is None


class _Winograd(torch.autograd.Function):
    """Saves the same tensors as torch's convolution, and transforms them again in the backward pass."""

    @staticmethod
    def forward(ctx: Any, images: Tensor, weight: Tensor, bias: Tensor | None, padding: Padding) -> Tensor:
        ctx.save_for_backward(images, weight)
        ctx.padding = padding
        return _outputs(images, weight, bias, padding)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        (images, weight), (top, left), needed = ctx.saved_tensors, ctx.padding, ctx.needs_input_grad[:3]
        if torch.is_grad_enabled() or not _suits_c(gradient, images, weight):  # as for second derivatives
            settings = [len(weight)], [1, 1], ctx.padding, [1, 1], False, [0, 0], 1, needed
            return *torch.ops.aten.convolution_backward(gradient, images, weight, *settings), None
        gradient = gradient.contiguous(memory_format=torch.channels_last)
        of_images = of_weight = of_bias = None
        if needed[0]:
            of_images = _outputs(gradient, weight, None, (2 - top, 2 - left), mirrored=True)
        if needed[1]:
            of_weight = _weight_gradient(images, gradient, ctx.padding)
        if needed[2]:
            of_bias = gradient.sum((0, 2, 3))
        return of_images, of_weight, of_bias, None


def _output_shape(images: Tensor, channels: int, padding: Padding) -> tuple[int, int, int, int]:
    examples, _, height, width = images.shape
    return examples, channels, height + 2 * padding[0] - 2, width + 2 * padding[1] - 2


def _outputs(images: Tensor, weight: Tensor, bias: Tensor | None, padding: Padding, mirrored: bool = False) -> Tensor:
    """Return the convolution; if ``mirrored``, the transposed one, from the weight's outputs to its inputs."""
    shape = _output_shape(images, weight.shape[1 if mirrored else 0], padding)
    outputs = torch.empty(shape, dtype=images.dtype, device=images.device, memory_format=torch.channels_last)
    if images.shape[2:] == shape[2:] == (1, 1):  # only the middle weight meets the pixel
        middle = weight[:, :, 1, 1].contiguous()
        outputs[:, :, 0, 0] = functional.linear(images.flatten(1), middle.T if mirrored else middle, bias)
    else:
        _call(images, padding, outputs, weight.contiguous(), bias, mirrored=mirrored)
    return outputs


def _weight_gradient(images: Tensor, gradient: Tensor, padding: Padding) -> Tensor:
    result = images.new_empty(gradient.shape[1], images.shape[1], 3, 3)
    if images.shape[2:] == gradient.shape[2:] == (1, 1):
        result.zero_()[:, :, 1, 1] = gradient.flatten(1).T @ images.flatten(1)
    else:
        _call(images, padding, gradient, result, None, writes_weight=True)
    return result


def _call(
    images: Tensor, padding: Padding, outputs: Tensor, weight: Tensor, bias: Tensor | None, mirrored: bool = False,
    writes_weight: bool = False,
) -> None:  # fmt: skip
    """Call C. It writes ``outputs``, which must have the channels last, or ``weight``, which must be contiguous."""
    images = images.contiguous(memory_format=torch.channels_last)
    bias = None if bias is None else bias.contiguous()
    compiled().winograd(
        instruction_sets()[0], len(images), (images.data_ptr(), images.shape[1:], padding),
        (outputs.data_ptr(), outputs.shape[1:], (0, 0)), weight.data_ptr(), 0 if bias is None else bias.data_ptr(),
        mirrored, writes_weight,
    )  # fmt: skip
