"""Converts a sequence of torch's common layers to those of :mod:`fedsim.problems.manual_layers.layers`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, TypeGuard, TypeVar

from torch import Tensor, nn

from fedsim.core.vectors import Layout
from fedsim.problems.manual_layers.layers import (
    LinearLayer,
    ManualLayer,
    Normalisation,
    _Activation,
    _Conv2d,
    _Dropout,
    _Flatten,
    _MaxPool2d,
)
from fedsim.problems.torch_modules.modules import global_hooks

Kind = TypeVar("Kind", bound=nn.Module)

NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.GroupNorm)
"""The layers of torch that a :class:`Normalisation` computes."""


def manual_layers(module: nn.Module, layout: Layout, shape: tuple[int, ...]) -> list[ManualLayer] | None:
    """Convert a torch module to manual layers.

    The module must be a sequence of ``Conv2d``, ``MaxPool2d``, ``Linear``, ``ReLU``, ``Tanh``, ``Dropout``,
    ``Flatten`` and the ``NORMS``. For other modules, the result is None.

    Args:
        module: a module from examples to logits.
        layout: names and shapes of the parameters and running statistics in a flat vector. The result is None if the
            layout lacks one of the module's, or if two layers share one.
        shape: shape of one example.
    """
    unused_names, dimensions = set(layout.names), len(shape)
    layers: list[ManualLayer] = []
    for name, part in sequence(module):
        prefix = f"{name}." if name else ""
        names = {prefix + each for each, _ in part.named_parameters(recurse=False)}
        names.update(running_statistics(prefix, part))
        if is_altered(part) or not names <= unused_names:
            return None
        unused_names -= names
        if type(part) is nn.Identity:
            continue
        layer = _manual_layer(prefix, part, dimensions, layers[-1] if layers else None)
        if layer is None:
            return None
        layers.append(layer)
        dimensions = 1 if isinstance(layer, _Flatten) else dimensions
    return layers if not unused_names and dimensions == 1 else None


def sequence(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the names and layers of nested ``Sequential`` modules in order. Any other module counts as one layer."""
    if type(module) is not nn.Sequential or is_altered(module):
        yield prefix, module
        return
    for name, child in module._modules.items():  # named_children() would omit a module that occurs a second time
        assert child is not None
        yield from sequence(child, f"{prefix}.{name}" if prefix else name)


def is_altered(module: nn.Module) -> bool:
    """Whether hooks, parametrisations or an assigned ``forward`` change what a module computes."""
    module_hooks = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
    parameter_hooks = ("_backward_hooks", "_post_accumulate_grad_hooks")
    parameters = list(module.parameters(recurse=False))
    return (
        "forward" in vars(module)
        or bool(global_hooks())
        or hasattr(module, "parametrizations")
        or any(getattr(module, name, None) for name in module_hooks)
        or any(getattr(each, name, None) for each in parameters for name in parameter_hooks)
    )


def _manual_layer(prefix: str, part: nn.Module, dimensions: int, previous: ManualLayer | None) -> ManualLayer | None:
    """Convert one torch layer to a manual layer; return None if there is no code for it.

    Args:
        prefix: beginning of the names of the layer's parameters, such as ``0.``.
        part: the torch layer.
        dimensions: number of dimensions of the layer's input for one example.
        previous: the manual layer before this one; None for the first layer.
    """
    bias = f"{prefix}bias" if getattr(part, "bias", None) is not None else None
    if _is_exactly(part, nn.Linear) and dimensions == 1:
        return LinearLayer(f"{prefix}weight", bias)
    if _is_exactly(part, nn.Conv2d) and dimensions == 3:
        if part.padding_mode != "zeros" or isinstance(part.padding, str) or damages_memory(part.weight, part.stride):
            return None
        return _Conv2d(f"{prefix}weight", bias, part)
    if type(part) in NORMS and not fault_of_norm(part):
        return _normalisation(prefix, part, bias)
    if _is_exactly(part, nn.MaxPool2d) and dimensions == 3 and not part.return_indices:
        return _MaxPool2d(part)
    if _is_exactly(part, nn.Flatten) and (part.start_dim, part.end_dim) == (1, -1):
        return _Flatten()
    if _is_exactly(part, nn.Dropout) and part.training:
        return _Dropout(part.p)
    if _is_exactly(part, nn.ReLU):
        # ReLU may overwrite its input if the previous layer does not need its output in the backward pass.
        return _Activation("relu", in_place=isinstance(previous, (LinearLayer, _Conv2d, Normalisation)))
    return _Activation("tanh") if _is_exactly(part, nn.Tanh) else None


def _normalisation(prefix: str, part: Any, bias: str | None) -> Normalisation:
    weight = None if part.weight is None else f"{prefix}weight"
    if isinstance(part, nn.GroupNorm):
        return Normalisation(weight, bias, part.eps, part.num_groups)
    return Normalisation(weight, bias, part.eps, None, running_statistics(prefix, part), part.momentum)


def running_statistics(prefix: str, part: nn.Module) -> tuple[str, ...]:
    """Return the names of BatchNorm's running mean and variance; nothing for other layers."""
    if isinstance(part, (nn.BatchNorm1d, nn.BatchNorm2d)):
        return f"{prefix}running_mean", f"{prefix}running_var"
    return ()


def fault_of_norm(part: nn.Module) -> str:
    """Return why a layer of the ``NORMS`` needs autograd, as a predicate for its name; empty if it does not."""
    if not isinstance(part, (nn.BatchNorm1d, nn.BatchNorm2d)):
        return ""
    if not part.track_running_stats:
        return "has no running statistics"
    if not part.training:
        return "is in evaluation mode during training"
    return "has momentum=None" if part.momentum is None else ""


def damages_memory(weight: Tensor, strides: Iterable[int]) -> bool:
    """Whether torch may write beyond a buffer if a convolution gets images with the channels last.

    Torch 2.13 does so for a 1x1 kernel with a stride in any direction, if a pixel has fewer input channels than a
    vector register has floats. This was seen with up to 7 channels on AVX2; the registers of AVX-512 have 16 floats.
    """
    return weight.shape[2:] == (1, 1) and weight.shape[1] < 16 and any(stride > 1 for stride in strides)


def _is_exactly(part: nn.Module, kind: type[Kind]) -> TypeGuard[Kind]:
    """Whether a module is an instance of this class, and not of a subclass, which may compute something else."""
    return type(part) is kind
