"""Narrower copies of a problem's model, and the places of their numbers in the whole model.

Each linear layer or convolution but the last makes a **hidden layer** of units or channels. Layers whose outputs are
added, as in a residual block, make the same hidden layer, so that they keep the same units. A copy with the rate ``r``
has ``ceil(r W)`` of the ``W`` units of each hidden layer. It is a small module, which all engines train as any other.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any, NoReturn

import torch
from torch import Tensor, fx, nn

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.vectors import Layout
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.manual_layers.conversion import damages_memory, is_altered, sequence
from fedsim.problems.manual_layers.layers import (
    LinearLayer,
    ManualLayer,
    _Conv2d,
    _Dropout,
    _MaxPool2d,
    _Reshape,
    _Scale,
    is_relu,
    normalises,
)
from fedsim.problems.manual_layers.restricted import UntraceableError
from fedsim.problems.manual_layers.tracing import Trace, trace
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode

_WEIGHTED = (nn.Linear, nn.Conv1d, nn.Conv2d)
_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.GroupNorm, nn.LayerNorm)
_BY_UNIT = (
    nn.Identity, nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid, nn.Dropout,
    nn.Dropout1d, nn.Dropout2d, nn.MaxPool1d, nn.MaxPool2d, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool1d,
    nn.AdaptiveAvgPool2d, nn.AdaptiveMaxPool1d, nn.AdaptiveMaxPool2d, nn.Flatten, nn.Softmax, nn.LogSoftmax,
)  # fmt: skip
"""Layers without parameters that take any number of units, and keep their order."""
_FUNCTIONS_BY_UNIT = (
    "relu", "relu6", "leaky_relu", "elu", "gelu", "silu", "tanh", "sigmoid", "dropout", "dropout1d", "dropout2d",
    "max_pool1d", "max_pool2d", "avg_pool1d", "avg_pool2d", "adaptive_avg_pool1d", "adaptive_avg_pool2d",
    "adaptive_max_pool1d", "adaptive_max_pool2d", "flatten", "softmax", "log_softmax", "mean", "squeeze", "contiguous",
    "view", "reshape", "add", "mul", "truediv",
)  # fmt: skip
"""The same for functions and methods in the ``forward`` of a class."""

_Axes = tuple[int | None, int | None]
"""The hidden layers whose units are along the first and the second dimension of a tensor; None for all others."""


def _refuse(reason: str, remedy: str = "take mlp, cnn, lenet, resnet18_gn, or a module of such layers") -> NoReturn:
    raise ConfigError(f"model: cannot be made narrower, {reason}; {remedy}")


class Narrowing:
    """The model of a prepared problem at one rate.

    Attributes:
        widths: number of units of each hidden layer in the whole model.
        counts: the same in the narrow model.
        gradients: the narrow model, of which trainers make copies.
        work: the FLOPs of a step as a share of the whole model's, counting matrix products and convolutions.

    Args:
        whole: the whole model, without private parameters.
        example: the inputs of one example, ``[1, ...]``.
        rate: the share of units that is kept, in (0, 1].
        scaled: whether the outputs of hidden layers are divided by ``rate``, unless a norm follows and undoes this.

    Raises:
        ConfigError: if the model has no hidden layer, or other layers than those of fedsim's MLP and CNNs.
    """

    def __init__(self, whole: Gradients, example: Tensor, rate: float, scaled: bool) -> None:
        self._whole = whole.flat.layout
        self.widths: list[int] = []
        self._axes: dict[str, _Axes] = {}
        """By the name of a layer."""
        module = copy_module(whole.flat.module, share_frozen=True)
        for name, part in module.named_modules():
            if is_altered(part):
                _refuse(f"{name or type(part).__name__} has a hook, a parametrisation or an assigned forward")
        traced = _traced(whole, example)
        layers = self._find_layers(module, traced)
        self.counts = [math.ceil(round(rate * width, 9)) or 1 for width in self.widths]
        whole_work = _multiplications(module, example)
        for name, axes in self._axes.items():
            self._shrink(name, module.get_submodule(name), axes)
        normalised = {name for (name, _), (_, after) in pairwise(layers) if isinstance(after, _NORMS)}
        hidden = [name for name, part in layers if isinstance(part, _WEIGHTED) and self._axes[name][0] is not None]
        divided = [name for name in hidden if name not in normalised] if scaled and rate < 1 else []
        for name in divided:
            module.get_submodule(name).register_forward_hook(partial(_multiplied, 1 / rate))
        module = module if traced is None else _Traced(module, traced.layers)
        self.work = _multiplications(module, example) / whole_work
        self.gradients = _with_module(whole, module, dict.fromkeys(divided, 1 / rate))
        self.layout: Layout = self.gradients.flat.layout

    def positions(self, units: Sequence[Tensor]) -> Tensor:
        """Return where the numbers of the narrow model are in the whole one, given the units of each hidden layer."""
        parts, start, first = [], 0, torch.zeros(1, dtype=torch.int64)
        for name, shape in zip(self._whole.names, self._whole.shapes, strict=True):
            of_rows, of_columns = self._axes.get(name.rpartition(".")[0], (None, None))
            rows, height = (torch.arange(shape[0]), shape[0]) if of_rows is None else self._of(units, of_rows)
            is_whole = of_columns is None or len(shape) == 1
            columns, width = (first, 1) if is_whole else self._of(units, of_columns)
            block = math.prod(shape) // (height * width)  # a kernel, or the pixels of a flattened channel
            firsts = start + block * (width * rows[:, None] + columns)
            parts.append((firsts[:, :, None] + torch.arange(block)).flatten())
            start += math.prod(shape)
        return torch.cat(parts)

    def _of(self, units: Sequence[Tensor], layer: Any) -> tuple[Tensor, int]:
        return units[layer], self.widths[layer]

    def _find_layers(self, module: nn.Module, traced: Trace | None) -> list[tuple[str, nn.Module]]:
        """Set ``widths`` and ``_axes``, and return the layers with their names, in the order of their calls."""
        layers: list[tuple[str, nn.Module]] = []
        if traced is None:
            last = self._follow(sequence(module), None, layers)
        else:
            weighted = [position for position, each in enumerate(traced.layers) if _name_of(each)]
            if any(isinstance(each, _Reshape) for each in traced.layers[weighted[0] : weighted[-1]]):
                _refuse("forward reshapes the units of a hidden layer")
            names = [_name_of(traced.layers[position]) for position in weighted]
            last = self._follow([(name, module.get_submodule(name)) for name in names], None, layers)
        if last is not None:
            self._replace(self._units(last), None)  # the outputs stay
        if not self.widths:
            _refuse("it has no hidden layer")
        return layers

    def _units(self, source: str | None) -> Any:
        """Return the hidden layer that the layer with this name makes; None for the model's input."""
        return None if source is None else self._axes[source][0]

    def _follow(self, parts: Any, source: str | None, layers: list[tuple[str, nn.Module]]) -> str | None:
        """Add named layers to ``layers``. Their input has the units of ``source``; return the same for their output."""
        for name, part in parts:
            if source is None and not list(part.parameters()):
                continue
            if _is_own(part):
                source = self._follow_class(name, part, source, layers)
                continue
            layers.append((name, part))
            if name in self._axes:
                _refuse(f"the layer {name} is called twice")
            if isinstance(part, _WEIGHTED):
                if getattr(part, "groups", 1) != 1:
                    _refuse(f"the convolution {name} has groups")
                self._axes[name], source = (len(self.widths), self._units(source)), name
                self.widths.append(len(part.weight))
            elif isinstance(part, _NORMS):
                self._axes[name] = self._units(source), None
            elif type(part) not in _BY_UNIT:
                _refuse(f"the layer {name} is a {type(part).__name__}")
        return source

    def _follow_class(self, name: str, part: nn.Module, source: str | None, layers: Any) -> str | None:
        """Do as :meth:`_follow` for the calls in the ``forward`` of a class, which then trains the narrow layers."""
        where, sources = f"{type(part).__name__}.forward", dict[fx.Node, str | None]()
        try:
            *nodes, output = fx.Tracer().trace(copy_module(part, share_frozen=True).train()).nodes
        except Exception as error:  # of the user's code, which gets no real tensors here
            _refuse(f"{where} cannot be traced ({error_text(error).splitlines()[0]})")
        for node in nodes:
            hidden = list(filter(None, map(sources.get, node.all_input_nodes)))
            call: Any = getattr(node.target, "__name__", node.target)
            sources[node] = next(iter(hidden), None)
            if node is nodes[0]:  # the input
                sources[node] = source
            elif node.op == "call_module":
                layer = f"{name}.{call}".lstrip("."), part.get_submodule(call)
                sources[node] = self._follow([layer], sources[node], layers)
            elif node.op == "get_attr" and call in dict(part.named_parameters()):
                _refuse(f"{where} uses the parameter {call} outside a layer")
            elif not hidden or call in ("size", "dim") or node.args[1:] == ("shape",):
                sources[node] = None
            elif call == "add" and len(hidden) == 2:
                self._join(*hidden)
            elif call not in _FUNCTIONS_BY_UNIT or len(hidden) > 1:
                _refuse(f"{where} uses {call}")
            elif call in ("view", "reshape") and not _flattens(node):
                _refuse(f"{where} states a width or a shape in {call}", "use x.flatten(1) there")
        if not isinstance(output.args[0], fx.Node):
            _refuse(f"{where} returns more than a tensor")
        return sources[output.args[0]]

    def _join(self, one: str, other: str) -> None:
        """Give two layers the same hidden layer, because their outputs are added."""
        kept, gone = sorted((self._units(one), self._units(other)))
        if self.widths[kept] != self.widths[gone]:
            _refuse(f"the outputs of {one} and {other} are added, and have different widths")
        if kept != gone:
            self._replace(gone, kept)

    def _replace(self, gone: int, by: int | None) -> None:
        """Remove a hidden layer, and put an earlier one in its place, or None for units that all stay."""
        new = {each: each - (each > gone) for each in range(len(self.widths))} | {gone: by, None: None}
        self._axes = {name: (new[rows], new[columns]) for name, (rows, columns) in self._axes.items()}
        del self.widths[gone]

    def _shrink(self, name: str, layer: Any, axes: _Axes) -> None:
        """Give a layer the shapes of the narrow model. Its values do not matter: each task brings its own."""

        def narrowed(size: int, units: int | None) -> int:
            return size if units is None else size // self.widths[units] * self.counts[units]

        if axes == (None, None):
            return
        for key, tensor in [*layer.named_parameters(), *layer.named_buffers()]:
            if tensor.is_floating_point():
                if f"{name}.{key}" not in self._whole.names:
                    _refuse(f"{name}.{key} is frozen, or shared with another layer")
                sizes = zip(tensor.shape, axes, strict=False)
                tensor.data = tensor.data[tuple(slice(narrowed(*each)) for each in sizes)].clone()
        if isinstance(layer, nn.GroupNorm):
            layer.num_channels = narrowed(layer.num_channels, axes[0])
            layer.num_groups = math.gcd(layer.num_groups, layer.num_channels)
        elif isinstance(layer, nn.LayerNorm):
            layer.normalized_shape = narrowed(layer.normalized_shape[0], axes[0]), *layer.normalized_shape[1:]


def _is_own(module: nn.Module) -> bool:
    """Return whether a module's class is none of torch's."""
    return not type(module).__module__.startswith("torch.")


def _flattens(node: fx.Node) -> bool:
    """Return whether a call of ``view`` or ``reshape`` has the shape ``(n, -1)``."""
    shape: Any = node.args[1] if len(node.args) == 2 else node.args[1:]
    return isinstance(shape, (tuple, list)) and list(shape[1:]) == [-1]


def _traced(whole: Gradients, example: Tensor) -> Trace | None:
    """Return the manual layers of a class that has some. Unlike its ``forward``, they state no widths."""
    module, found = whole.flat.module, whole.trace
    if found is None and any(_is_own(part) and list(part.parameters()) for _, part in sequence(module)):
        with suppress(UntraceableError):
            found = trace(module, whole.flat.layout, tuple(example.shape[1:]))
    return None if found is None or normalises(found.layers) else found  # norms are narrowed as modules of torch


def _name_of(layer: ManualLayer) -> str:
    """Return the name of the module whose weight a manual layer uses; empty if it has none."""
    return layer.weight.rpartition(".")[0] if isinstance(layer, (LinearLayer, _Conv2d)) else ""


def _multiplied(factor: float, layer: nn.Module, inputs: Any, output: Tensor) -> Tensor:
    return output * factor


def _multiplications(module: nn.Module, example: Tensor) -> int:
    """Return those of a forward and a backward pass, in which the first layer needs no gradient of its input."""
    counts: list[int] = []

    def count(layer: Any, inputs: Any, output: Tensor) -> None:
        if isinstance(layer, nn.Linear) != (inputs[0].ndim == 2):
            _refuse(f"{layer} gets inputs of shape {list(inputs[0].shape[1:])}")
        counts.append(layer.weight[0].numel() * output.numel())

    hooks = [each.register_forward_hook(count) for each in module.modules() if isinstance(each, _WEIGHTED)]
    try:
        with evaluation_mode(module):
            module(torch.cat([example, example]))  # BatchNorm may need two
    except ConfigError:
        raise
    except (RuntimeError, ValueError, TypeError) as error:
        _refuse(f"its layers would not fit together ({error_text(error).splitlines()[0]})")
    for hook in hooks:
        hook.remove()
    return 3 * sum(counts) - counts[0]


class _Traced(nn.Module):
    """The layers of a user's class in the order of its trace. Its own ``forward`` may state the old widths."""

    def __init__(self, module: nn.Module, layers: Sequence[ManualLayer]) -> None:
        super().__init__()
        self._modules.update(module._modules)
        self._traced_layers = layers

    def forward(self, x: Tensor) -> Tensor:
        for layer in self._traced_layers:
            if name := _name_of(layer):
                x = self.get_submodule(name)(x)
            elif self.training or not isinstance(layer, _Dropout):
                x = layer.forward({}, x, None)[0]
        return x


def _with_module(whole: Gradients, module: nn.Module, factors: dict[str, float]) -> Gradients:
    """Return the gradients of a narrow module; ``factors`` multiply the outputs of its layers."""
    layers = whole.layers()
    is_unsafe = any(isinstance(x, nn.Conv2d) and damages_memory(x.weight, x.stride) for x in module.modules())
    if layers is None or is_unsafe or normalises(layers):  # a narrow GroupNorm may have other groups
        return whole.with_module(module, None)
    return whole.with_module(module, Trace(_with_factors(layers, factors)))


def _with_factors(layers: Sequence[ManualLayer], factors: dict[str, float]) -> list[ManualLayer]:
    """Insert the factors. They come after ReLU and pooling, which gives the same, so that C can fuse these."""
    result: list[ManualLayer] = []
    for layer in layers:
        commutes = isinstance(layer, _MaxPool2d) or is_relu(layer)
        if commutes and result and isinstance(result[-1], _Scale):
            result.insert(-1, layer)
        else:
            result.append(layer)
        if _name_of(layer) in factors:
            result.append(_Scale(factors[_name_of(layer)]))
    return result
