"""Gradients of common layers without autograd, because autograd takes much of the time for small models.

Each :class:`ManualLayer` has its own code for the forward and the backward pass, and :class:`ManualSequential` runs
these layers for one client at a time. :mod:`fedsim.problems.manual_layers.conversion` makes them from a ``Sequential``,
and :mod:`fedsim.problems.manual_layers.tracing` from a user's class.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core.process.products import ONEDNN, library_of_thread
from fedsim.core.tensors import step_losses
from fedsim.core.vectors import Layout

Views = dict[str, Tensor]
"""The parameters and running statistics, or their gradients, by name; each tensor is a view of one flat vector."""


class GradientWriter:
    """Writes gradients of parameters to a flat vector: ``vector <- keep * vector + factor * gradient``.

    With ``keep=0, factor=1`` the vector becomes the gradient. If the vector contains the parameters, ``keep=1,
    factor=-lr`` is a step of SGD.

    Args:
        views: views of the vector, by names of parameters.
        keep: factor of the old values: 1, or 0 for a vector that is not initialised.
        factor: factor of the gradient.
    """

    def __init__(self, views: Views, keep: float, factor: float) -> None:
        self.views, self.keep, self.factor = views, keep, factor

    def write_product(self, name: str, left: Tensor, right: Tensor) -> None:
        """Write the gradient ``left @ right`` of parameter ``name``."""
        self.views[name].addmm_(left, right, beta=self.keep, alpha=self.factor)

    def write(self, name: str, gradient: Tensor) -> None:
        """Write the gradient of parameter ``name``, a tensor of the parameter's shape."""
        if self.keep:
            self.views[name].add_(gradient, alpha=self.factor)
        else:
            torch.mul(gradient, self.factor, out=self.views[name])


class ManualLayer(ABC):
    """One layer. It stores nothing about a batch: :meth:`forward` returns all values that :meth:`backward` needs."""

    def arranged(self, examples: Tensor) -> Tensor:
        """Return a batch in the order of memory that this layer needs, if it is the first of a model."""
        return to_channels_last(examples) if examples.ndim == 4 else examples

    @abstractmethod
    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        """Compute the layer's output, and values for :meth:`backward`.

        Args:
            views: the parameters by name.
            inputs: the layer's input ``[n, ...]``.
            generator: source of random numbers, for dropout; None if the model has no dropout.
        """

    @abstractmethod
    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        """Compute the gradient of the loss with respect to the layer's input.

        Args:
            views: the parameters by name, as in the forward pass.
            saved: the values that :meth:`forward` has returned for this method.
            gradient: gradient of the loss with respect to the layer's output; may be overwritten.
            writer: must be called with the gradients of the layer's parameters. In a step of SGD, this call changes the
                parameters in ``views``, so the layer must use their old values before it.
            needed: False if the result is not used, as for the first layer. Any tensor may be returned then.
        """


class LinearLayer(ManualLayer):
    """``inputs W^T + b``.

    Args:
        weight: name of the parameter ``W [outputs, inputs]``.
        bias: name of the parameter ``b [outputs]``; None if there is no ``b``.
    """

    def __init__(self, weight: str, bias: str | None) -> None:
        self.weight, self.bias = weight, bias

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        """Return the output ``[n, outputs]`` and the input."""
        if library_of_thread() == ONEDNN:  # it needs the examples in rows
            bias = None if self.bias is None else views[self.bias]
            return nn.functional.linear(inputs, views[self.weight], bias), inputs
        # Computed as (W inputs^T)^T, because inputs W^T would change the last bits of existing results.
        if self.bias is None:
            return torch.mm(views[self.weight], inputs.t()).t(), inputs
        return torch.addmm(views[self.bias].unsqueeze(1), views[self.weight], inputs.t()).t(), inputs

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        """Return the gradient ``[n, inputs]`` with respect to the input."""
        input_gradient = gradient @ views[self.weight] if needed else gradient
        writer.write_product(self.weight, gradient.t(), saved)
        if self.bias is not None:
            writer.write(self.bias, gradient.sum(0))
        return input_gradient


class _Conv2d(ManualLayer):
    def __init__(self, weight: str, bias: str | None, module: nn.Conv2d) -> None:
        self.weight, self.bias, self.groups = weight, bias, module.groups
        assert not isinstance(module.padding, str)
        self.settings = module.stride, module.padding, module.dilation

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        kernel = to_channels_last(views[self.weight])
        bias = None if self.bias is None else views[self.bias]
        return torch.conv2d(inputs, kernel, bias, *self.settings, self.groups), (inputs, kernel)

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        inputs, kernel = saved
        biases = None if self.bias is None else [len(kernel)]
        transposed, output_padding = False, [0, 0]  # only transposed convolutions have an output padding
        input_gradient, weight, bias = torch.ops.aten.convolution_backward(
            gradient, inputs, kernel, biases, *self.settings, transposed, output_padding, self.groups,
            [needed, True, biases is not None],
        )  # fmt: skip
        writer.write(self.weight, weight)
        if self.bias is not None:
            writer.write(self.bias, bias)
        return input_gradient if needed else gradient


class _MaxPool2d(ManualLayer):
    def __init__(self, module: nn.MaxPool2d) -> None:
        self.settings = module.kernel_size, module.stride, module.padding, module.dilation, bool(module.ceil_mode)

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        output, indices = torch.ops.aten.max_pool2d_with_indices(inputs, *self.settings)
        return output, (inputs, indices)

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        inputs, indices = saved
        gradient = to_channels_last(gradient)
        input_gradient: Tensor = torch.ops.aten.max_pool2d_with_indices_backward(
            gradient, inputs, *self.settings, indices
        )
        return input_gradient


class _Activation(ManualLayer):
    def __init__(self, name: str, in_place: bool = False) -> None:
        self.name, self.in_place = name, in_place

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        activation = torch.tanh if self.name == "tanh" else torch.relu_ if self.in_place else torch.relu
        output = activation(inputs)
        return output, output

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        if self.name == "tanh":
            torch.ops.aten.tanh_backward.grad_input(gradient, saved, grad_input=gradient)
        else:
            torch.ops.aten.threshold_backward.grad_input(gradient, saved, 0, grad_input=gradient)
        return gradient


class _Scale(ManualLayer):
    def __init__(self, factor: float) -> None:
        self.factor = factor

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        return inputs * self.factor, None

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        return gradient.mul_(self.factor)


class _Flatten(ManualLayer):
    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        return inputs.flatten(1), inputs.shape

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        return gradient.reshape(saved)


class _Reshape(_Flatten):
    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        output = inputs.reshape(len(inputs), *self.shape)
        return to_channels_last(output) if output.ndim == 4 else output, inputs.shape


class _LogSoftmax(ManualLayer):
    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        output = torch.log_softmax(inputs, 1)
        return output, output

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        return gradient.addcmul_(saved.exp(), gradient.sum(1, keepdim=True), value=-1)


class _Dropout(ManualLayer):
    def __init__(self, drop_probability: float) -> None:
        self.keep_probability = 1.0 - drop_probability

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        keep = self.keep_probability
        # Like torch's dropout, draw no random numbers if all or none of the values are kept.
        if keep == 1.0:
            return inputs, 1.0
        if keep == 0.0:
            return torch.zeros_like(inputs), 0.0
        # The random numbers are those of torch's dropout on a CPU, so that both give the same result for a seed.
        factors = inputs.new_empty(self._drawn(inputs)).bernoulli_(keep, generator=generator)
        factors.div_(keep)
        return inputs * factors, factors

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        return gradient.mul_(saved)

    def _drawn(self, inputs: Tensor) -> tuple[int, ...]:
        return inputs.shape


class _ChannelDropout(_Dropout):
    def _drawn(self, inputs: Tensor) -> tuple[int, ...]:
        return (*inputs.shape[:2], 1, 1)


@dataclass(eq=False)
class Normalisation(ManualLayer):
    """BatchNorm, or with ``groups`` GroupNorm. In training, a forward pass updates the statistics in its ``views``."""

    weight: str | None
    bias: str | None
    """Names of the parameters ``[channels]``; None for one that the layer lacks."""
    eps: float
    groups: int | None = None
    statistics: tuple[str, ...] = ()
    """Names of the running mean and variance; empty for GroupNorm."""
    momentum: float = 0.0
    training: bool = True
    """False to normalise by the running statistics. There is no backward pass then."""

    @property
    def names(self) -> list[str]:
        """Names of the parameters and running statistics."""
        return [name for name in (self.weight, self.bias, *self.statistics) if name is not None]

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        """Return the output ``[n, channels, ...]``, and the input with its means and reciprocal deviations."""
        weight, bias = (None if name is None else views[name] for name in (self.weight, self.bias))
        if self.groups is None:
            mean, variance = (views[name] for name in self.statistics)
            output, *moments = torch.native_batch_norm(
                inputs, weight, bias, mean, variance, self.training, self.momentum, self.eps
            )
            return output, (inputs, weight, moments)
        # With the channels last, torch would compute a variance from the mean of squares, which is less precise.
        rows = inputs.reshape(*inputs.shape[:2], -1).contiguous()
        size, channels, pixels = rows.shape
        output, *moments = torch.native_group_norm(rows, weight, bias, size, channels, pixels, self.groups, self.eps)
        output = output.view(inputs.shape)
        return to_channels_last(output) if output.ndim == 4 else output, (rows, weight, moments)

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        """Return the gradient with respect to the input."""
        inputs, weight, moments = saved
        wanted = [True, self.weight is not None, self.bias is not None]
        if self.groups is None:
            below, *of_parameters = torch.ops.aten.native_batch_norm_backward(
                gradient, inputs, weight, None, None, *moments, True, self.eps, wanted
            )
        else:
            rows = gradient.reshape(inputs.shape).contiguous()
            below, *of_parameters = torch.ops.aten.native_group_norm_backward(
                rows, inputs, *moments, weight, *inputs.shape, self.groups, wanted
            )
        self.write_gradients(writer, *of_parameters)
        input_gradient: Tensor = below.view(gradient.shape)
        return input_gradient

    def write_gradients(self, writer: GradientWriter, weight: Tensor, bias: Tensor) -> None:
        """Write the gradients of the parameters, and zeros as those of the running statistics."""
        if self.weight is not None:
            writer.write(self.weight, weight)
        if self.bias is not None:
            writer.write(self.bias, bias)
        if not writer.keep:
            for name in self.statistics:
                writer.views[name].zero_()


def normalises(layers: Iterable[ManualLayer]) -> bool:
    """Return whether there is a :class:`Normalisation` among layers that are not fused yet."""
    return any(isinstance(each, Normalisation) for each in layers)


def with_running_statistics(layers: Iterable[ManualLayer]) -> list[ManualLayer]:
    """Return layers that are not fused yet, with BatchNorm as it is in evaluation."""
    return [
        replace(each, training=False) if isinstance(each, Normalisation) and each.statistics else each
        for each in layers
    ]


class FusedLayers(ManualLayer):
    """Several layers as one, which other code can compute with less work."""

    def __init__(self, parts: Sequence[ManualLayer]) -> None:
        self.parts = parts

    def forward(self, views: Views, inputs: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Any]:
        """Return the output of the last part, and what the parts have saved."""
        saved = []
        for part in self.parts:
            inputs, for_backward = part.forward(views, inputs, generator)
            saved.append(for_backward)
        return inputs, saved

    def backward(self, views: Views, saved: Any, gradient: Tensor, writer: GradientWriter, needed: bool) -> Tensor:
        """Return the gradient with respect to the input of the first part."""
        for position, part in reversed(list(enumerate(self.parts))):
            gradient = part.backward(views, saved[position], gradient, writer, needed or position > 0)
        return gradient


class PooledConvolution(FusedLayers):
    """A convolution of stride 1, ReLU and 2x2 max-pooling.

    Args:
        parts: the three layers, the convolution first.
    """

    def __init__(self, parts: Sequence[ManualLayer]) -> None:
        assert isinstance(parts[0], _Conv2d)
        super().__init__(parts)
        self.weight, self.bias, self.padding = parts[0].weight, parts[0].bias, parts[0].settings[1]

    @classmethod
    def put_into(cls, layers: Sequence[ManualLayer]) -> list[ManualLayer]:
        """Return the layers with one of this class in the place of every three that it can compute."""
        result: list[ManualLayer] = []
        for layer in layers:
            result.append(layer)
            if len(result) >= 3 and _is_pooled_convolution(*result[-3:]):
                result[-3:] = [cls(result[-3:])]
        return result


def _is_pooled_convolution(first: ManualLayer, *others: ManualLayer) -> bool:
    """Whether three layers are a :class:`PooledConvolution`. The order of ReLU and pooling makes no difference."""
    if not (isinstance(first, _Conv2d) and first.groups == 1):
        return False
    stride, _, dilation = first.settings
    is_dense = {*np.ravel(stride), *np.ravel(dilation)} == {1}
    return is_dense and any(map(is_relu, others)) and any(map(halves_images, others))


def is_relu(layer: ManualLayer) -> bool:
    """Return whether a layer is ReLU."""
    return isinstance(layer, _Activation) and layer.name == "relu"


def halves_images(layer: ManualLayer) -> bool:
    """Return whether a layer is ``MaxPool2d(2)``."""
    if not isinstance(layer, _MaxPool2d):
        return False
    size, stride, padding, dilation, ceil_mode = layer.settings
    wanted = [(size, 2), (stride, 2), (padding, 0), (dilation, 1)]
    return not ceil_mode and all(set(np.ravel(sides)) == {number} for sides, number in wanted)


def to_channels_last(images: Tensor) -> Tensor:
    """Copy images or kernels ``[n, channels, h, w]`` so that the channels of a pixel are adjacent in memory.

    On CPUs, torch's pooling and most of its convolutions are faster with this order. Torch recognises the order by the
    strides of the tensor.
    """
    channels, height, width = images.shape[1:]
    if channels == 1:  # both orders are equal in memory, and only these strides select the faster code
        return images.contiguous().as_strided(images.shape, (height * width, 1, width, 1))
    return images.permute(0, 2, 3, 1).contiguous().permute(0, 3, 1, 2)


class ManualSequential:
    """Computes gradients and SGD steps of a sequence of layers, with the mean cross-entropy as loss.

    Args:
        layers: the layers in order, from examples to logits.
        layout: names and shapes of the parameters in a flat vector.
    """

    def __init__(self, layers: Sequence[ManualLayer], layout: Layout) -> None:
        self.layers, self.layout = list(layers), layout

    def gradient(self, parameters: Tensor, inputs: Tensor, labels: Tensor, seed: int | None) -> Tensor:
        """Compute the gradient ``[d]`` of the loss.

        Args:
            parameters: the parameters and running statistics ``[d]``; the latter are updated in place.
            inputs: the examples ``[n, ...]``.
            labels: their classes ``[n]``.
            seed: a seed for dropout; None if there is no dropout.
        """
        result = torch.empty_like(parameters)
        writer = GradientWriter(self.layout.split(result), 0.0, 1.0)
        self._run(self.layout.split(parameters), inputs, labels, seed, writer)
        return result

    def descend(self, parameters: Tensor, inputs: Tensor, labels: Tensor, lr: float, seed: int | None) -> None:
        """Subtract ``lr * gradient`` from the parameters, in place. Arguments are those of :meth:`gradient`."""
        views = self.layout.split(parameters)
        self._run(views, inputs, labels, seed, GradientWriter(views, 1.0, -lr))

    def _run(self, views: Views, inputs: Tensor, labels: Tensor, seed: int | None, writer: GradientWriter) -> None:
        generator = None if seed is None else torch.Generator(inputs.device).manual_seed(seed)
        with torch.no_grad():
            output = self.layers[0].arranged(inputs)
            saved: list[Any] = []
            for layer in self.layers:
                output, for_backward = layer.forward(views, output, generator)
                saved.append(for_backward)
            if collector := step_losses.wanted():
                collector.add_logits(output, labels)
            # The gradient of the mean cross-entropy with respect to the logits: (softmax - one-hot labels) / n.
            gradient = torch.softmax(output, 1)
            gradient.scatter_add_(1, labels.unsqueeze(1), gradient.new_full((len(labels), 1), -1.0))
            gradient.div_(len(labels))
            # Nothing uses the gradient of the examples, also if they are flattened first.
            first = _leading_flattens(self.layers)
            for position in reversed(range(first, len(self.layers))):
                gradient = self.layers[position].backward(views, saved.pop(), gradient, writer, needed=position > first)


def begins_with_weights(layers: Sequence[ManualLayer]) -> bool:
    """Return whether only a linear layer or a convolution reads the inputs, so that their module cannot change them."""
    others = layers[_leading_flattens(layers) :]
    return bool(others) and isinstance(others[0], (LinearLayer, _Conv2d))


def _leading_flattens(layers: Sequence[ManualLayer]) -> int:
    """Return the number of layers at the beginning that only change the shape of the examples."""
    for position, layer in enumerate(layers):
        if not isinstance(layer, _Flatten):
            return position
    return len(layers)
