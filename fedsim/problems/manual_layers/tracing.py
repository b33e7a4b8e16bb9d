"""Traces a user's class with ``torch.fx`` into manual layers, so that it is trained like a sequence of these layers.

``restricted.py`` ensures that ``forward`` has no side effects. It is traced in training and in
evaluation, which may only differ by dropout, and a trial step of the layers must agree with autograd.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx, nn
from torch.func import functional_call
from torch.nn import functional
from typing_extensions import override

from fedsim.core.errors import error_text
from fedsim.core.randomness import torch_seeded
from fedsim.core.vectors import Layout
from fedsim.problems.manual_layers.conversion import _manual_layer, fault_of_norm, is_altered, running_statistics
from fedsim.problems.manual_layers.layers import (
    GradientWriter,
    ManualLayer,
    Normalisation,
    _ChannelDropout,
    _Dropout,
    _Flatten,
    _LogSoftmax,
    _MaxPool2d,
    _Reshape,
    is_relu,
    to_channels_last,
)
from fedsim.problems.manual_layers.restricted import Restricted, Size, UntraceableError, refuse

TRIAL_EXAMPLES = 3

TRIAL_TOLERANCE = 0.01
"""Largest relative difference from autograd. Rounding stays far below it, so all processors decide alike."""


class Trace(NamedTuple):
    """The layers of a module in training. Those of evaluation lack dropout, and use the running statistics."""

    layers: list[ManualLayer]
    output_shape: tuple[int, ...] = ()
    """Shape of the output for one example; empty if it is not known."""

    def makes_cross_entropy(self, loss: Any) -> bool:
        """Return whether ``loss`` is a loss of torch that gives the plain cross-entropy of these layers' outputs."""
        if type(loss) in (nn.CrossEntropyLoss, nn.NLLLoss):
            is_plain = loss.weight is None and loss.ignore_index < 0 and not getattr(loss, "label_smoothing", 0)
            if not is_plain or loss.reduction == "sum" or is_altered(loss):
                return False
        if loss is functional.nll_loss or type(loss) is nn.NLLLoss:
            return isinstance(self.layers[-1], _LogSoftmax)
        return loss is functional.cross_entropy or type(loss) is nn.CrossEntropyLoss


def trace(module: nn.Module, layout: Layout, shape: tuple[int, ...]) -> Trace:
    """Return the layers of a module in training mode, which stays as it is.

    Args:
        module: a module from examples of floats to outputs.
        layout: names and shapes of its trained parameters and running statistics.
        shape: shape of one example.

    Raises:
        UntraceableError: if the module must be trained by autograd.
    """
    # The data have no part in the decision, so it is the same for all clients of a deployment.
    inputs = torch.randn(TRIAL_EXAMPLES, *shape, dtype=layout.dtype, generator=torch.Generator().manual_seed(0))
    try:
        found, evaluated = (_Tracer(module, layout, training).trace(inputs[:1]) for training in (True, False))
        if _settings([each for each in found.layers if not isinstance(each, _Dropout)]) != _settings(evaluated.layers):
            refuse("training and evaluation differ in more than dropout")
        if not _agrees_with_autograd(module, layout, found.layers, inputs):
            refuse("a trial step differs from that of autograd")
    except UntraceableError:
        raise
    except Exception as error:  # the stand-ins lack most of what tensors and numbers can do
        reason = error_text(error).partition("\n")[0]
        refuse(f"forward cannot be traced ({reason})")
    return found


def _settings(layers: list[ManualLayer]) -> list[Any]:
    return [(type(each), vars(each) | {"in_place": None}) for each in layers]


def _agrees_with_autograd(module: nn.Module, layout: Layout, layers: list[ManualLayer], inputs: Tensor) -> bool:
    """Return whether the layers have the module's outputs, and its gradient of a random linear function of these."""
    buffers = {name: each.clone() for name, each in module.named_buffers()}  # both passes change running statistics
    parameters = {name: module.get_parameter(name) for name in layout.names if name not in buffers}
    views = {name: each.clone() for name, each in buffers.items()} | parameters
    with torch_seeded(0), torch.enable_grad():
        expected = functional_call(module, buffers, inputs.clone())
        factors = torch.randn_like(expected)
        # With `grad_outputs` in place of the sum, torch would take a second to import sympy.
        gradients = torch.autograd.grad((expected * factors).sum(), list(parameters.values()))
    with torch.no_grad():
        generator, saved = torch.Generator().manual_seed(0), []
        output = to_channels_last(inputs) if inputs.ndim == 4 else inputs
        for layer in layers:
            output, for_backward = layer.forward(views, output, generator)
            saved.append(for_backward)
        written = inputs.new_empty(layout.size)
        writer = GradientWriter(layout.split(written), 0.0, 1.0)
        for position, layer in reversed(list(enumerate(layers))):
            factors = layer.backward(views, saved.pop(), factors, writer, needed=position > 0)
        flat = torch.cat([*(each.flatten() for each in gradients), inputs.new_zeros(layout.statistics)])
        pairs = (output, expected), (written, flat)
        return all(a.shape == b.shape and (a - b).norm() <= TRIAL_TOLERANCE * b.norm() for a, b in pairs)


class _Value(fx.Proxy):  # type: ignore[misc]
    """The stand-in for a batch. Its sizes are numbers, except for that of the batch, so loops over them are traced."""

    def __init__(self, tracer: _Tracer, node: fx.Node, example: Tensor) -> None:
        super().__init__(node, tracer)
        self._example, self.shape, self.ndim = example, (Size(None), *example.shape[1:]), example.ndim

    def size(self, dim: int | None = None) -> Any:
        return self.shape if dim is None else self.shape[dim]

    def dim(self) -> int:
        return self.ndim

    @override
    def __getattr__(self, name: str) -> Any:
        if name not in _OPERATIONS:
            refuse(f"forward uses {name} of a tensor")
        return super().__getattr__(name)


class _Tracer(Restricted, fx.proxy.TracerBase):  # type: ignore[misc]
    """Converts each operation to a layer when ``forward`` calls it, because the next line may need the shape."""

    def __init__(self, module: nn.Module, layout: Layout, training: bool) -> None:
        Restricted.__init__(self, module, training)
        self.graph, self.module = fx.Graph(), module
        self.parameters: dict[str, Tensor] = dict(module.named_parameters())
        self.unused = list(layout.names)
        self.layers: list[ManualLayer] = []

    def trace(self, example: Tensor) -> Trace:
        """Return the layers, given a batch of one example."""
        self.latest = _Value(self, self.graph.placeholder("examples"), example)
        try:
            with torch.no_grad():
                output = self.call_module(self.module, self.latest)
            self._check_latest(output)
        finally:
            del self.latest  # it refers to this object, and the cycle would keep the module after its run
        if self.unused:
            refuse(f"the parameter {self.unused[0]} is not used")
        if output.ndim > 2:
            refuse("the output for an example is no vector")
        return Trace(self.layers, tuple(output.shape[1:]))

    @override
    def call_layer(self, layer: nn.Module, inputs: Any) -> Any:
        self._check_latest(inputs)
        path = self.names[id(layer)]
        prefix = f"{path}." if path else ""
        if fault := fault_of_norm(layer):
            refuse(f"the layer {self.name_of(layer)} {fault}")
        for kind in ("weight", "bias"):
            name, parameter = prefix + kind, getattr(layer, kind)
            if parameter is None:
                continue
            if name not in self.unused or type(parameter) is not nn.Parameter:
                refuse(f"{name} is {'shared or no plain parameter' if parameter.requires_grad else 'frozen'}")
            self.unused.remove(name)
        for name in running_statistics(prefix, layer):
            if name not in self.unused:
                refuse(f"{name} is shared, or training does not change it")
            self.unused.remove(name)
        return self._append("call_module", path, self._converted(_with_numeric_padding(layer), prefix))

    @override
    def call_function(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self.create_proxy("call_function", function, args, kwargs)

    @override
    def create_proxy(self, kind: str, target: Any, args: Any, kwargs: Any, *_: Any, **__: Any) -> Any:
        name = target if isinstance(target, str) else target.__name__
        if name not in _OPERATIONS:
            refuse(f"forward uses {name}")
        self._check_latest(args[0])
        layer = _OPERATIONS[name](args[0]._example, *args[1:], **kwargs)
        if layer is None:
            return args[0]
        return self._append(kind, target, layer if isinstance(layer, ManualLayer) else self._converted(layer, ""))

    def _check_latest(self, value: Any) -> None:
        if value is not self.latest:
            refuse("forward is no chain, in which each operation takes the result of the previous one")

    def _converted(self, part: nn.Module, prefix: str) -> ManualLayer:
        previous = self.layers[-1] if self.layers else None
        if (layer := _manual_layer(prefix, part, self.latest.ndim - 1, previous)) is None:
            refuse(f"there is no code for {part} with inputs of shape {list(self.latest.shape[1:])}")
        return layer

    def _append(self, kind: str, target: Any, layer: ManualLayer) -> _Value:
        last = self.layers[-1] if self.layers else None
        if isinstance(last, _LogSoftmax):
            refuse("log_softmax is not the last operation")
        # Dropout of whole channels gives the same after ReLU and pooling, which can then be fused with the convolution.
        commutes = isinstance(layer, _MaxPool2d) or is_relu(layer)
        self.layers.insert(len(self.layers) - (commutes and isinstance(last, _ChannelDropout)), layer)
        example = self.latest._example
        if not isinstance(layer, Normalisation):  # which keeps the shape, and would change the module's statistics
            example = layer.forward(self.parameters, example, torch.Generator())[0]
        self.latest = _Value(self, self.graph.create_node(kind, target, (self.latest.node,)), example)
        return self.latest


def _with_numeric_padding(layer: nn.Module) -> nn.Module:
    """Return a convolution with numbers in place of ``same`` or ``valid``, if both sides get the same padding."""
    if isinstance(layer, nn.Conv2d) and isinstance(layer.padding, str):
        left, right, top, bottom = layer._reversed_padding_repeated_twice
        if (left, top) == (right, bottom):
            layer = copy.copy(layer)
            layer.padding = top, left
    return layer


# ---- Operations ---------------------------------------------------------------------------------------
# Each takes a batch of one example and the further arguments of torch's function or method. It returns a manual layer,
# a layer of torch, or None if the operation has no effect.


def _max_pool(
    x: Tensor, kernel_size: Any, stride: Any = None, padding: Any = 0, dilation: Any = 1, ceil_mode: bool = False,
    return_indices: bool = False,
) -> nn.Module:  # fmt: skip
    return nn.MaxPool2d(kernel_size, stride or None, padding, dilation, return_indices, ceil_mode)


def _dropout(
    x: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False, train: bool = True
) -> ManualLayer | None:
    return _Dropout(p) if p and training and train else None


def _dropout2d(x: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> ManualLayer | None:
    if x.ndim != 4:
        refuse("dropout2d gets no images")
    return _ChannelDropout(p) if p and training else None


def _log_softmax(x: Tensor, dim: int | None = None, _stacklevel: int = 0) -> ManualLayer:
    if x.ndim != 2 or dim not in (1, -1, None):
        refuse("log_softmax is not over the classes")
    return _LogSoftmax()


def _reshape(x: Tensor, *sizes: Any, shape: Any = ()) -> ManualLayer | None:
    sizes = sizes or shape
    given = sizes[0] if isinstance(sizes[0], (tuple, list)) else sizes
    numbers: list[Any] = [each.value if isinstance(each, Size) else each for each in given]
    batch, *rest = numbers
    if batch not in (None, -1) or None in rest or x.reshape(batch or 1, *rest).shape[0] != 1:
        refuse("a view or reshape does not keep the examples apart")
    return _to_shape(x, x.reshape(1, *rest))


def _flatten(x: Tensor, start_dim: int = 0, end_dim: int = -1) -> ManualLayer | None:
    return _to_shape(x, x.flatten(_inner(start_dim, x.ndim), end_dim))


def _inner(dim: int, dimensions: int) -> int:
    """Return a dimension, which must not be that of the batch."""
    if dim % dimensions == 0:
        refuse("forward changes the dimension of the batch")
    return dim


def _to_shape(x: Tensor, result: Tensor) -> ManualLayer | None:
    if result.shape == x.shape:
        return None
    return _Flatten() if result.ndim == 2 and x.ndim > 2 else _Reshape(tuple(result.shape[1:]))


_OPERATIONS: dict[str, Callable[..., ManualLayer | nn.Module | None]] = {
    "relu": lambda x, inplace=False: nn.ReLU(),
    "relu_": lambda x: nn.ReLU(),
    "tanh": lambda x: nn.Tanh(),
    "max_pool2d": _max_pool,
    "dropout": _dropout,
    "dropout2d": _dropout2d,
    "log_softmax": _log_softmax,
    "view": _reshape,
    "reshape": _reshape,
    "flatten": _flatten,
    "squeeze": lambda x, dim=0: _to_shape(x, x.squeeze(_inner(dim, x.ndim))),
    "unsqueeze": lambda x, dim: _to_shape(x, x.unsqueeze(_inner(dim, x.ndim + 1))),
    "contiguous": lambda x: None,
    "float": lambda x: None if x.dtype is torch.float32 else refuse("forward converts a tensor"),
}
"""The functions of torch and the methods of tensors that can be traced, by name."""
