"""Gradients of common layers without autograd, because autograd takes much of the time for small models.

If a torch module is a sequence of common layers, :func:`manual_layers` converts each of them to a :class:`ManualLayer`,
which has its own code for the forward and the backward pass. :class:`ManualSequential` runs these layers for one client
at a time. :mod:`fedsim.problems.gradients.tracing` finds such layers in a user's class.

If the module has only linear layers and activations, it is also described by a :class:`Chain`. This has no code, only
the sizes of the layers, the loss and the examples, with which :mod:`fedsim.training` trains many clients at once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import prod
from typing import Any, TypeGuard, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedsim.core import step_losses
from fedsim.core.vectors import Layout
from fedsim.problems.torch_modules.modules import global_hooks

Kind = TypeVar("Kind", bound=nn.Module)

Views = dict[str, Tensor]
"""The parameters and running statistics, or their gradients, by name; each tensor is a view of one flat vector."""

NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.GroupNorm)
"""The layers of torch that a :class:`Normalisation` computes."""


# ---- Layers with a forward and a backward pass --------------------------------------------------------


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
            output = to_channels_last(inputs) if inputs.ndim == 4 else inputs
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
            first = next((at for at, layer in enumerate(self.layers) if not isinstance(layer, _Flatten)), 0)
            for position in reversed(range(first, len(self.layers))):
                gradient = self.layers[position].backward(views, saved.pop(), gradient, writer, needed=position > first)


# ---- Layers of a torch module -------------------------------------------------------------------------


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


# ---- Chains of linear layers --------------------------------------------------------------------------


@dataclass(frozen=True)
class ChainLayer:
    """The sizes of a linear layer, the places of its parameters in a flat vector, and its activation."""

    in_features: int
    """Number of inputs."""
    out_features: int
    """Number of outputs."""
    weight_start: int
    """Position in the vector at which the weights ``[out_features, in_features]`` begin."""
    bias_start: int | None
    """Position in the vector at which the biases ``[out_features]`` begin; None for a layer without bias."""
    activation: str | None = None
    """``relu``, ``tanh`` or None."""
    factor: float = 1.0
    """Multiplies ``W a + b`` before the activation."""


@dataclass(frozen=True)
class Chain:
    """A chain of linear layers with its loss and the examples of all clients.

    Client ``i`` minimises ``f_i(x) = loss_factor * mean of loss(output, target) + l2 / 2 ||x||^2``. The mean is over
    its training examples, and ``output`` is what the layers with parameters ``x`` compute for an example.
    """

    layers: tuple[ChainLayer, ...]
    loss: str
    """``cross_entropy`` (targets are classes), ``binary`` (cross-entropy of one output after a sigmoid, targets 0 or 1)
    or ``squared`` (half the squared distance)."""
    inputs: Tensor
    """All examples ``[n, layers[0].in_features]``, of the parameters' dtype."""
    targets: Tensor
    """The target of each example, ``[n]``."""
    examples_of: Callable[[NDArray[np.int64]], Tensor]
    """Returns the rows of ``inputs`` that are the training examples of the given clients: first all rows of the first
    client, then those of the second, and so on."""
    l2: float = 0.0
    loss_factor: float = 1.0

    @property
    def parameter_count(self) -> int:
        """Number of parameters of all layers."""
        return sum(each.out_features * (each.in_features + (each.bias_start is not None)) for each in self.layers)


def begins_with_weights(layers: Sequence[ManualLayer]) -> bool:
    """Return whether only a linear layer or a convolution reads the inputs, so that their module cannot change them."""
    return isinstance(next((each for each in layers if not isinstance(each, _Flatten)), None), (LinearLayer, _Conv2d))


def chain_layers(layers: Sequence[ManualLayer], layout: Layout) -> tuple[ChainLayer, ...] | None:
    """Convert linear layers, each followed by at most one activation; return None if there are other layers."""
    starts = accumulate((prod(shape) for shape in layout.shapes), initial=0)
    offsets = dict(zip(layout.names, starts, strict=False))  # not strict: the last start is the end of the vector
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    chain: list[ChainLayer] = []
    for each in layers:
        if isinstance(each, LinearLayer):
            out_features, in_features = shapes[each.weight]
            bias_start = None if each.bias is None else offsets[each.bias]
            chain.append(ChainLayer(in_features, out_features, offsets[each.weight], bias_start))
        elif isinstance(each, _Activation) and chain and chain[-1].activation is None:
            chain[-1] = replace(chain[-1], activation=each.name)
        elif isinstance(each, _Scale) and chain and chain[-1].activation != "tanh":  # it commutes with ReLU
            chain[-1] = replace(chain[-1], factor=each.factor)
        elif not isinstance(each, _Flatten):  # which has no effect, because the examples of a chain are flat
            return None
    return tuple(chain) or None
