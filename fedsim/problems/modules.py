"""Torch modules as models of federated learning.

The server and the clients exchange flat vectors, while a torch module has named parameters, and may have buffers and
random layers. When a run is prepared, :func:`check_module` rejects modules whose results would depend on the order in
which clients train. :class:`Sharing` selects the part of a model that clients send. :class:`FlatModule` computes
gradients for parameters in a flat vector.

Sizes in this module: a model has ``p`` trained parameters and ``b`` running statistics (of batch normalisation). Of
these ``p + b`` numbers, clients send ``d`` to the server, and keep ``q``.
"""

from __future__ import annotations

import copy
import os
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import accumulate, count
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.checks import ConfigError, error_text, warn_once
from fedsim.core.randomness import has_drawn, seeded, torch_seeded
from fedsim.core.vectors import ALIGNED, Layout, same_values
from fedsim.problems.head import head_names
from fedsim.problems.losses import CROSS_ENTROPY, Measure

PRECISIONS = ("float32", "bfloat16")
"""Precisions of forward passes in training. The dtype of parameters and gradients does not change."""


@dataclass(frozen=True)
class StackableModule:
    """What :class:`~fedsim.training.engines.Vmapped` needs to train the models of several clients in the same calls.

    The loss of a client is the mean of ``loss(module(example), target)`` over its examples. The module draws no random
    numbers.
    """

    module: nn.Module
    """The module from examples ``[n, ...]`` to outputs, in training mode; must not be changed."""
    layout: Layout
    """Names and shapes of the module's trainable parameters in a flat vector."""
    inputs: Tensor
    """All examples ``[n, ...]``."""
    targets: Tensor
    """The target of each example, ``[n, ...]``."""
    examples_of: Callable[[NDArray[np.int64]], Tensor]
    """Returns the rows ``[examples]`` of ``inputs`` on which clients ``[k]`` train, in the order of these clients."""
    precision: str = "float32"
    """Precision of forward passes, one of ``PRECISIONS``."""
    loss: Measure = CROSS_ENTROPY
    """The loss, which returns one number for each example."""


# ---- Checks of a user's module ------------------------------------------------------------------------


class SideEffects(NamedTuple):
    """Side effects of a forward pass in training."""

    draws: bool
    """Whether the forward pass draws random numbers."""
    changed_buffers: tuple[str, ...]
    """Names of the buffers that the forward pass changes: running statistics and counters."""


def check_module(module: nn.Module, x: Tensor, shape: tuple[int, ...] | None) -> SideEffects:
    """Reject a module that cannot be trained by many clients, and return the side effects of its forward passes.

    Args:
        module: the user's module, which is in training mode afterwards.
        x: some examples ``[n, ...]``.
        shape: the required shape of the output for one example; None for any shape.

    Raises:
        ConfigError: if the module cannot take the examples or does not return outputs ``[n, *shape]``; if it stores
            anything but buffers from one batch to the next; or if, in evaluation, its output for an example depends on
            the other examples of the batch.
    """
    name, original_x = type(module).__name__, x.clone()
    train_mode(module)
    with torch.no_grad():
        buffers = _initial_buffers(module, x, shape)
        with seeded(0):
            first = _checked_call(module, x)
            draws = has_drawn(0, x.device)
        with seeded(0):
            second = _checked_call(module, x)
        buffers_after = dict(module.named_buffers())
        if buffers_after.keys() != buffers.keys():
            raise ConfigError(f"model: {name} makes new buffers in a forward pass; make them in its constructor")
        changed_buffers = tuple(key for key, each in buffers_after.items() if not same_values(buffers[key], each))
        for key in changed_buffers:
            buffers_after[key].copy_(buffers[key])  # so that the check leaves no trace
    if not torch.equal(original_x.nan_to_num(), x.nan_to_num()):
        raise ConfigError(f"model: {name} changes the examples, which other clients need, too; change a copy instead")
    if not torch.equal(first.nan_to_num(), second.nan_to_num()):
        raise ConfigError(
            f"model: {name} returns different outputs for the same batch and seed: it stores values between batches, "
            "which would leak from client to client; reset them in forward()"
        )
    _check_evaluation(module, x)
    return SideEffects(draws, changed_buffers)


def _initial_buffers(module: nn.Module, x: Tensor, shape: tuple[int, ...] | None) -> dict[str, Tensor]:
    """Call a module for the first time, check the outputs, and return copies of its buffers as they were before.

    The call creates the weights and buffers of lazy layers. Arguments are those of :func:`check_module`.
    """
    before = {key: each.clone() for key, each in module.named_buffers() if not is_lazy(each)}
    statistics = ((part, getattr(part, "running_mean", None)) for part in module.modules())
    lazy_norms: list[Any] = [part for part, mean in statistics if isinstance(mean, Tensor) and is_lazy(mean)]
    _check_outputs(_checked_call(module, x), type(module).__name__, len(x), shape)
    for part in lazy_norms:
        part.reset_running_stats()  # the call has created the statistics, and already updated them
    # `before` has all buffers except those of lazy layers, which have their initial values again.
    return {key: each.clone() for key, each in module.named_buffers()} | before


def _check_outputs(outputs: Any, name: str, n: int, shape: tuple[int, ...] | None) -> None:
    """Reject outputs that are no floats ``[n, *shape]``. For a single output ``[n, 1]``, also allow ``[n]``."""
    output_shape = tuple(outputs.shape) if isinstance(outputs, Tensor) else ()
    is_wrong = shape is not None and (n, *shape) not in (output_shape, (*output_shape, 1))
    if output_shape[:1] != (n,) or is_wrong:
        result = list(output_shape) if isinstance(outputs, Tensor) else type(outputs).__name__
        wanted = str([n, *shape]) if shape is not None else f"[{n}, ...]"
        raise ConfigError(f"model: {name} must make outputs {wanted} of {n} examples, got {result}")
    if not outputs.is_floating_point():
        dtype = str(outputs.dtype).removeprefix("torch.")
        raise ConfigError(f"model: {name} must make outputs of floats, got {dtype}")


def _check_evaluation(module: nn.Module, x: Tensor) -> None:
    """Reject a module if, in evaluation, its output for an example depends on the other examples of the batch."""
    with evaluation_mode(module):
        together = _checked_call(module, x)
    alone = []
    for each in torch.split(x, 1):
        with evaluation_mode(module):
            alone.append(_checked_call(module, each))
    if alone[0].shape != together[:1].shape:
        raise ConfigError(
            f"model: {type(module).__name__} must make outputs {list(together[:1].shape)} of one example, got "
            f"{list(alone[0].shape)}; squeeze(-1) keeps the dimension of the batch"
        )
    tolerance = max(1e-4, 8 * torch.finfo(together.dtype).eps)
    if not torch.allclose(torch.cat(alone), together, rtol=tolerance, atol=tolerance, equal_nan=True):
        raise ConfigError(
            f"model: in evaluation {type(module).__name__} gives another output for an example alone than in a batch "
            "(as BatchNorm without running statistics, and layers with random numbers); metrics would depend on the "
            "order of the data"
        )


def _checked_call(module: nn.Module, x: Tensor) -> Any:
    """Call the module for examples ``x [n, ...]``, and convert any exception to a :class:`ConfigError`."""
    try:
        return module(x)
    except Exception as error:  # user code may raise anything
        reason = error_text(error).partition("\n")[0]
        name, shape, mode = type(module).__name__, list(x.shape[1:]), "training" if module.training else "evaluation"
        raise ConfigError(
            f"model: {name} cannot take examples of shape {shape}, {len(x)} at once in {mode} ({reason})"
        ) from error


def check_compiler() -> None:
    """Check that torch.compile finds a C++ compiler: the one in the environment variable CXX, or g++.

    Raises:
        ConfigError: if there is no such compiler.
    """
    compiler = os.environ.get("CXX", "g++")
    if shutil.which(compiler) is None:
        raise ConfigError(f"compile=true: needs a C++ compiler, and there is no {compiler} here; use false")


# ---- The part of a model that clients send -------------------------------------------------------------


def private_parameters(module: nn.Module, private: str, examples: Tensor | None = None) -> set[str]:
    """Return the names of the trained parameters that clients do not send.

    Args:
        module: the model.
        private: ``none``; ``head`` for the layer that makes the output; ``norms`` for all normalisation layers; or a
            pattern for the names of parameters or of modules, such as ``body.*``.
        examples: some examples ``[n, ...]``, to find the head. Without them, it is the layer that is declared last.

    Raises:
        ConfigError: if the pattern matches no parameter, or there are no such layers.
    """
    layer_of = {name: name.rpartition(".")[0] for name, each in module.named_parameters() if each.requires_grad}
    if private == "none":
        return set()
    if private == "head":
        names = _head(module, examples) & layer_of.keys()
    elif private == "norms":
        names = {
            name for name, layer in layer_of.items() if "norm" in type(module.get_submodule(layer)).__name__.lower()
        }
    else:
        names = {name for name in layer_of if fnmatchcase(name, private) or fnmatchcase(name, f"{private}.*")}
    if not names:
        raise ConfigError(f"problem.private={private}: matches no parameter, the model trains {', '.join(layer_of)}")
    return names


def _head(module: nn.Module, examples: Tensor | None) -> set[str]:
    """Return the names of the parameters of the head, including frozen ones."""
    if examples is not None:
        with evaluation_mode(module):
            if names := head_names(module, examples):
                return names
    layer_of = {name: name.rpartition(".")[0] for name, _ in module.named_parameters()}
    last_layer = list(layer_of.values())[-1]
    if examples is not None:
        warn_once(
            f"problem.private=head: cannot follow the forward pass of {type(module).__name__}, and takes the layer "
            f"that is declared last, '{last_layer}'; for another layer, set problem.private to its name"
        )
    return {name for name, layer in layer_of.items() if layer == last_layer}


PRIVATE = "private_part"
"""Name of the private items of a client's model in the client's state."""


class Sharing:
    """Divides a client's model into a shared part, which is sent to the server, and a private part.

    The **whole** model is a vector ``[p + b]`` of trained parameters and running statistics. Strategies see only its
    **shared** items ``[d]``, in the same order. Clients keep the other, **private** items ``[q]`` in their state. Local
    rules train all parameters ``[p]``, shared and private.

    Args:
        whole_layout: names and shapes of the tensors in the whole vector.
        initial: the initial whole vector. The problem uses the same tensor, so changes in place affect both.
        private_names: names of the tensors that clients keep.
    """

    def __init__(self, whole_layout: Layout, initial: Tensor, private_names: Collection[str]) -> None:
        self._whole_layout, self.initial = whole_layout, initial
        self.parameter_count = whole_layout.size - whole_layout.statistics
        """Number ``p`` of trained parameters."""
        self.private_names = tuple(name for name in whole_layout.names if name in private_names)
        is_private = torch.zeros(whole_layout.size, dtype=torch.bool)
        for name, items in whole_layout.split(is_private).items():
            items.fill_(name in private_names)
        self.shared_positions, self.private_positions = (~is_private).nonzero()[:, 0], is_private.nonzero()[:, 0]
        """The places of the shared and of the private items in the whole vector, ``[d]`` and ``[q]``."""
        self.is_private = is_private[: self.parameter_count]
        """``[p]``: whether each trained parameter is private. Private running statistics are not included."""
        starts = accumulate((prod(shape) for shape in whole_layout.shapes), initial=0)
        trained = [name for name, at in zip(whole_layout.names, starts, strict=False) if at < self.parameter_count]
        self.private_parameters = tuple(name for name in trained if name in private_names)
        """Names of the private tensors, without running statistics."""
        # Positions of the shared items among the parameters [p], and among the running statistics [b].
        is_parameter = self.shared_positions < self.parameter_count
        self._shared_parameters = self.shared_positions[is_parameter]
        self._shared_statistics = self.shared_positions[~is_parameter] - self.parameter_count
        all_shapes = zip(whole_layout.names, whole_layout.shapes, strict=True)
        shapes = {name: shape for name, shape in all_shapes if name not in private_names}
        statistics = len(self._shared_statistics)
        self.layout = Layout(tuple(shapes), tuple(shapes.values()), whole_layout.dtype, statistics=statistics)
        """Names and shapes of the shared tensors."""

    def join(self, state: Mapping[str, Tensor]) -> Tensor:
        """Return a new whole vector from the values of all tensors by name."""
        return self._whole_layout.join(state)

    def whole(self, shared: Tensor, private: Tensor | None = None) -> Tensor:
        """Return a new whole vector ``[p + b]`` with these shared and private items.

        Args:
            shared: the shared items ``[d]``.
            private: the private items ``[q]``; None for their initial values.
        """
        new = self.initial.clone()
        new[self.shared_positions] = shared
        if private is not None:
            new[self.private_positions] = private
        return new

    def to_client(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert named tensors from the server for a local rule, which needs one number for each trained parameter.

        Tensors ``[..., d]`` become ``[..., p]``, with zeros for private parameters. Tensors of other shapes do not
        change.
        """
        converted = dict(tensors)
        for name, tensor in tensors.items():
            if tensor.shape[-1:] == (self.layout.size,):
                converted[name] = tensor.new_zeros(*tensor.shape[:-1], self.parameter_count)
                converted[name][..., self._shared_parameters] = tensor[..., : len(self._shared_parameters)]
        return converted

    def to_server(self, tensors: Mapping[str, Tensor], statistics: Tensor) -> dict[str, Tensor]:
        """Convert tensors from a local rule for the server.

        Tensors ``[..., p]`` become ``[..., d]``: the shared parameters, followed by the shared running statistics.
        Tensors of other shapes do not change.

        Args:
            tensors: tensors by name.
            statistics: all running statistics ``[b]`` at the end of the task.
        """
        converted = dict(tensors)
        for name, tensor in tensors.items():
            if tensor.shape[-1:] == (self.parameter_count,):
                shared_statistics = statistics[self._shared_statistics].to(tensor.dtype)
                last = shared_statistics.expand(*tensor.shape[:-1], -1)
                converted[name] = torch.cat((tensor[..., self._shared_parameters], last), dim=-1)
        return converted


# ---- Modes and copies ---------------------------------------------------------------------------------


def train_mode(module: nn.Module) -> nn.Module:
    """Put a module into training mode, except for parts in evaluation mode, such as a body that the user has frozen.

    If the whole module is in evaluation mode, as loaded modules often are, all parts are put into training mode.
    """
    fixed = [part for part in module.modules() if not part.training] if module.training else []
    module.train()
    for part in fixed:
        part.training = False  # eval() would change the modules within it as well
    return module


@contextmanager
def evaluation_mode(module: nn.Module) -> Iterator[None]:
    """A context in which the module is in evaluation mode, without gradients, and with seeded random generators."""
    modes = [(part, part.training) for part in module.modules()]
    module.eval()
    try:
        with torch.no_grad(), seeded(0):
            yield
    finally:
        for part, training in modes:
            part.training = training


def computing_in(precision: str, device: torch.device) -> AbstractContextManager[Any]:
    """A context in which forward passes are computed with ``precision``, one of ``PRECISIONS``."""
    return torch.autocast(device.type, torch.bfloat16) if precision == "bfloat16" else nullcontext()


def copy_module(module: nn.Module) -> nn.Module:
    """A copy of a module, including the hooks on its parameters, which ``copy.deepcopy`` omits.

    Raises:
        ConfigError: if the module cannot be copied.
    """
    try:
        other = copy.deepcopy(module)
    except Exception as error:  # user code may raise anything, and torch cannot copy computed weights
        reason = error_text(error).partition(". ")[0]
        raise ConfigError(
            f"model: {type(module).__name__} cannot be copied ({reason}); give a function that makes it"
        ) from error
    _add_hooks(other, _parameter_hooks(module))
    return other


def _parameter_hooks(module: nn.Module) -> list[list[Any]]:
    """The functions that the user has registered on the gradient of each parameter."""
    return [list((getattr(each, "_backward_hooks", None) or {}).values()) for each in module.parameters()]


def _add_hooks(module: nn.Module, hooks: list[list[Any]]) -> None:
    for parameter, hooks_of_parameter in zip(module.parameters(), hooks, strict=True):
        for hook in hooks_of_parameter:
            parameter.register_hook(hook)  # type: ignore[no-untyped-call]


def has_gradient_hooks(module: nn.Module) -> bool:
    """Whether hooks may change the gradients of a module or of its parameters."""
    parts = module.modules()
    return any(_parameter_hooks(module)) or any(each._backward_hooks or each._backward_pre_hooks for each in parts)


# ---- Training on flat vectors -------------------------------------------------------------------------


def aligned_vector(x: Tensor) -> Tensor:
    """Return ``x [d]`` if it is contiguous and aligned in memory like a new vector, otherwise a copy.

    With another alignment, torch's results may differ in the last bits.
    """
    return x if x.is_contiguous() and x.data_ptr() % ALIGNED == 0 else x.clone(memory_format=torch.contiguous_format)


class FlatModule:
    """A module whose trained parameters and running statistics are views of a flat vector ``[p + b]``.

    The vector is trained without copying it into the module, and a forward pass in training updates the statistics in
    the vector. Counters, such as BatchNorm's number of batches, are reset for every new vector.

    Attributes:
        values: a vector with the module's initial values. Evaluations copy other models into it.

    Args:
        module: the module from examples to outputs.
        precision: precision of forward passes in training, one of ``PRECISIONS``.
        compile: whether ``torch.compile`` compiles the forward pass in training and its gradient.
        loss: the loss of outputs and targets.
        changed_buffers: names of the buffers that a forward pass in training changes.

    Raises:
        ConfigError: if the module has no trained parameters, or parameters of several dtypes.
    """

    def __init__(
        self, module: nn.Module, precision: str = "float32", compile: bool = False, loss: Measure = CROSS_ENTROPY,
        changed_buffers: Sequence[str] = (),
    ) -> None:  # fmt: skip
        self.module = train_mode(module)
        self.precision, self.compile, self.loss = precision, compile, loss
        self.changed_buffers = tuple(changed_buffers)
        trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
        if not trained:
            raise ConfigError(f"model: {type(module).__name__} has no trainable parameters")
        for name, each in trained.items():
            if getattr(each, "_post_accumulate_grad_hooks", None):
                raise ConfigError(f"model: the hook on {name} would never be called; use its register_hook()")
        buffers = {name: module.get_buffer(name) for name in changed_buffers}
        statistics = {name: each for name, each in buffers.items() if each.is_floating_point()}
        self._counters = [(each, each.clone()) for name, each in buffers.items() if name not in statistics]
        try:
            self.layout = Layout.of(trained | statistics, sum(each.numel() for each in statistics.values()))
        except ValueError as error:
            raise ConfigError(f"model: {error}") from None
        self.values = self.layout.join(trained | statistics)
        self.parameters, self._statistics = list(trained.values()), list(statistics.values())
        self._batch_norms = [module.get_submodule(name) for name in {each.rpartition(".")[0] for each in statistics}]
        self._bound: Tensor | None = None
        """The vector of which the module's parameters are views."""
        self.bind(self.values)
        self._trained_module: Any = torch.compile(module, dynamic=True) if compile else module
        self._must_compile = compile

    def bind(self, x: Tensor) -> None:
        """Make the module's parameters and running statistics views of ``x [p + b]``, on any device."""
        if self._bound is None or x.data_ptr() != self._bound.data_ptr():
            self._bound, self._views = x, list(self.layout.split(x).values())
            for tensor, view in zip((*self.parameters, *self._statistics), self._views, strict=True):
                tensor.data = view
            for counter, initial in self._counters:
                counter.copy_(initial)

    def gradient(self, x: Tensor, inputs: Tensor, targets: Tensor, seed: int | None) -> Tensor:
        """Compute the gradient ``[p + b]`` of the mean loss, with zeros for running statistics.

        Args:
            x: the vector ``[p + b]`` of the module. Its running statistics are updated.
            inputs: examples ``[n, ...]``.
            targets: targets of the examples, ``[n, ...]``.
            seed: a seed for the module's random numbers; None if the module draws no random numbers.
        """
        self.bind(x)
        parts = [part.reshape(-1) for part in self._parameter_gradients(inputs, targets, seed)]
        return torch.cat([*parts, x.new_zeros(self.layout.statistics)] if self.layout.statistics else parts)

    def descend(self, x: Tensor, inputs: Tensor, targets: Tensor, lr: float, seed: int | None) -> None:
        """Make the step ``x <- x - lr * gradient`` in place. Arguments are those of :meth:`gradient`."""
        self.bind(x)
        # Not strict, because the last views are running statistics, which have no gradient.
        for view, part in zip(self._views, self._parameter_gradients(inputs, targets, seed), strict=False):
            view.sub_(part, alpha=lr)

    def _parameter_gradients(self, inputs: Tensor, targets: Tensor, seed: int | None) -> tuple[Tensor, ...]:
        """Compute the gradient of the mean loss for each parameter of the module, at the values that are bound."""
        if self._must_compile:
            # Compile with a batch size that differs from all other dimensions, so that the code is for any batch size.
            # Otherwise the code, and the last bits of results, would depend on the sizes of earlier batches.
            self._must_compile = False
            sizes = {*inputs.shape[1:], *(size for each in self.parameters for size in each.shape)}
            batch_size = next(size for size in count(2) if size not in sizes)
            rows = torch.zeros(batch_size, dtype=torch.int64, device=inputs.device)
            self._parameter_gradients(inputs[rows], targets[rows], seed)
        device = inputs.device
        generators: AbstractContextManager[None] = nullcontext() if seed is None else torch_seeded(seed, device)
        with generators, torch.enable_grad():
            with computing_in(self.precision, device):
                outputs = self._outputs(inputs)
            loss = self.loss(outputs.to(self.layout.dtype), targets).mean()
            return torch.autograd.grad(loss, self.parameters, materialize_grads=True)

    def _outputs(self, inputs: Tensor) -> Any:
        """Call the module in training mode; for a single example, BatchNorm uses its running statistics."""
        try:
            return self._trained_module(inputs)
        except ValueError:
            if len(inputs) > 1 or not self._batch_norms:
                raise
        # BatchNorm has raised the error, because one example has no variance.
        training = [part for part in self._batch_norms if part.training]
        for part in training:
            part.training = False
        try:
            return self._trained_module(inputs)
        finally:
            for part in training:
                part.training = True

    def __getstate__(self) -> tuple[nn.Module, list[list[Any]], tuple[Any, ...]]:
        # A pickled view contains the whole vector. In a copied module, each parameter has separate memory.
        module = copy.deepcopy(self.module)
        for name in self.changed_buffers:
            module.get_buffer(name).data = module.get_buffer(name).detach().clone()
        return module, _parameter_hooks(self.module), (self.precision, self.compile, self.loss, self.changed_buffers)

    def __setstate__(self, state: tuple[nn.Module, list[list[Any]], tuple[Any, ...]]) -> None:
        module, hooks, settings = state
        _add_hooks(module, hooks)
        FlatModule.__init__(self, module, *settings)
