"""Computes the 2-d convolutions of a module in torch's memory format ``channels_last``.

Each convolution gets a copy of its weight in this format. Torch then returns the output in it, and later layers keep
it. The module's own weights stay views of the flat vector, so nothing outside a forward pass has another layout.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.tensors.thread_generator import without_checkpoints
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.manual_layers.conversion import damages_memory
from fedsim.problems.torch_modules.calls import Forward, ModuleCall
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode
from fedsim.problems.torch_modules.scripted import is_scripted

_SETTING = "problem.channels_last=true"


class _Copy:
    """A copy of a tensor in the usual format, which stands for it where a view needs this format."""

    def __init__(self, source: Tensor) -> None:
        self.source, self.value = source, source.contiguous()
        self._versions = self._current_versions()

    def _current_versions(self) -> list[int]:
        return [0 if each.is_inference() else each._version for each in (self.source, self.value)]

    def repeat_writes(self) -> bool:
        """If one of the two tensors was changed in place, change the other one, too. Return whether one was."""
        versions = self._current_versions()
        if versions == self._versions:
            return False
        if versions[0] == self._versions[0]:
            self.source.copy_(self.value)
        else:
            self.value.copy_(self.source)
        self._versions = self._current_versions()
        return True


class _Together(torch.autograd.Function):
    """Returns its tensors. Autograd then computes the gradients of all of them if it needs one."""

    generate_vmap_rule = True

    @staticmethod
    def forward(*tensors: Tensor | None) -> tuple[Tensor | None, ...]:
        return tuple(None if each is None else each.view_as(each) for each in tensors)

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        pass

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        return gradients

    @staticmethod
    def jvp(ctx: Any, *tangents: Tensor | None) -> tuple[Tensor | None, ...]:
        return _Together.forward(*tangents)


def _group_norm(
    function: Callable[..., Tensor], input: Tensor, num_groups: int, weight: Any = None, bias: Any = None, *args: Any,
    **kwargs: Any,
) -> Tensor:  # fmt: skip
    """In this format, torch 2.13 crashes on a CPU if it computes the weight's gradient without the input's."""
    is_trained = torch.is_grad_enabled() and any(each is not None and each.requires_grad for each in (weight, bias))
    if is_trained and input.is_cpu and input.ndim == 4 and input.stride(1) == 1:
        input, weight, bias = _Together.apply(input, weight, bias)  # type: ignore[no-untyped-call]
    return function(input, num_groups, weight, bias, *args, **kwargs)


class _ChannelsLast(TorchFunctionMode):
    """Context for one thread. Unlike hooks, it also reaches layers that call ``functional.conv2d`` themselves."""

    def __init__(self) -> None:
        super().__init__()
        self.has_converted = False
        self._copies: list[_Copy] = []

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function is torch.conv2d or function is torch.conv_transpose2d:
            return self._convolve(function, *args, **kwargs)
        if function is functional.group_norm or function is torch.group_norm:
            return _group_norm(function, *args, **kwargs)
        if function is Tensor.view or function is Tensor.view_as:
            return self._view(function, *args, **kwargs)
        result = function(*args, **kwargs)
        while any(each.repeat_writes() for each in self._copies):  # a tensor may have several copies
            pass
        return result

    def _view(self, function: Callable[..., Tensor], tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        try:
            return function(tensor, *args, **kwargs)
        except RuntimeError:  # x.view(len(x), -1) needs the usual format
            if tensor.is_contiguous():
                raise
        self._copies.append(_Copy(tensor))
        return function(self._copies[-1].value, *args, **kwargs)

    def _convolve(
        self, function: Callable[..., Tensor], input: Tensor, weight: Tensor, bias: Any = None, stride: Any = 1,
        *args: Any, **kwargs: Any,
    ) -> Tensor:  # fmt: skip
        if damages_memory(weight, np.ravel(stride)):
            # With one channel, contiguous() would keep the strides by which torch chooses the format.
            input = input.clone(memory_format=torch.contiguous_format)
        else:
            weight, self.has_converted = weight.to(memory_format=torch.channels_last), True
        return function(input, weight, bias, stride, *args, **kwargs)


class _ChannelsLastCall(ModuleCall):
    """Calls a module with its convolutions in the format ``channels_last``."""

    @override
    def computing(self) -> _ChannelsLast:
        return _ChannelsLast()

    @override
    def without_gradients(self) -> AbstractContextManager[Any]:
        return torch.no_grad()  # in inference mode, tensors do not count their changes

    @override
    def __call__(self, module: Any, inputs: Any, targets: Tensor) -> Forward:
        with self.computing():
            forward = super().__call__(module, inputs, targets)
        if not isinstance(forward.outputs, Tensor):
            return forward
        return forward._replace(outputs=forward.outputs.contiguous())  # a user's loss or metric may call view()


def use_channels_last(gradients: Gradients, batch: Batch) -> tuple[str, ...]:
    """Try the module on a batch, and give it this format; or warn that this has no effect, and return the line.

    Raises:
        ConfigError: if the module fails in this format, or computes something else.
    """
    flat = gradients.flat
    call, name = _ChannelsLastCall(**vars(flat.call)), type(flat.module).__name__
    if gradients.manual is not None:
        return _without_effect("fedsim trains this model without autograd, and always in this format")
    try:
        with call.computing() as mode:
            outputs = _evaluated(flat, batch)
        if not mode.has_converted:
            return _without_effect("the model calls no 2-d convolution that can use it")
        _try_training(flat, call, batch)
    except Exception as error:  # user code may raise anything
        reason = error_text(error).partition("\n")[0]
        raise ConfigError(f"{_SETTING}: {name} cannot be trained in this format ({reason}); leave it out") from error
    expected = _evaluated(flat, batch)
    if (outputs - expected).norm() > max(1e-3, 8 * torch.finfo(flat.layout.dtype).eps) * expected.norm():
        raise ConfigError(
            f"{_SETTING}: {name} gives other outputs in this format, as it does if it writes into the result of "
            "reshape() or flatten(), or calls as_strided(); leave it out"
        )
    flat.call = call
    return ()


def _without_effect(reason: str) -> tuple[str]:
    line = f"{_SETTING}: has no effect, {reason}; leave it out"
    warn_once(line)
    return (line,)


def _evaluated(flat: FlatModule, batch: Batch) -> Tensor:
    """Return the outputs, or else the loss, of a copy of the module in evaluation mode."""
    module = copy_module(flat.module, share_frozen=True)
    with evaluation_mode(module):
        forward = batch.forward(module)
    result = forward.loss if forward.outputs is None else forward.outputs
    return torch.as_tensor(result, dtype=torch.float64)


def _try_training(flat: FlatModule, call: ModuleCall, batch: Batch) -> None:
    """Compute a gradient of a copy of the module, and raise an error if a part of it would escape the context."""
    if any(is_scripted(part) for part in flat.module.modules()):
        raise RuntimeError("a part of it is TorchScript")
    module = copy_module(flat.module, share_frozen=True)
    other = FlatModule(module, flat.precision, False, flat.loss, flat.changed_buffers, call)
    # A checkpoint repeats its forward pass outside the context. In another format, dropout would drop other numbers.
    with without_checkpoints("it uses gradient checkpointing"):
        other.gradient_parts(other.values, batch.inputs, batch.targets, seed=0)
