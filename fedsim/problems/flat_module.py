"""Computes the gradients of a torch module for parameters in a flat vector.

A model has ``p`` trained parameters and ``b`` running statistics (of batch normalisation).
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import torch_seeded
from fedsim.core.vectors import ALIGNED, Layout
from fedsim.problems.batch import Batch, Objective
from fedsim.problems.calls import PLAIN, ModuleCall
from fedsim.problems.frozen import shared_weights
from fedsim.problems.losses import CROSS_ENTROPY
from fedsim.problems.measures import Measure
from fedsim.problems.modules import add_hooks, computing_in, parameter_hooks, train_mode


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
        call: how the module is called.

    Raises:
        ConfigError: if the module has no trained parameters, or parameters of several dtypes.
    """

    def __init__(
        self, module: nn.Module, precision: str = "float32", compile: bool = False, loss: Measure = CROSS_ENTROPY,
        changed_buffers: Sequence[str] = (), call: ModuleCall = PLAIN,
    ) -> None:  # fmt: skip
        self.module = train_mode(module)
        self.precision, self.compile, self.loss = precision, compile, loss
        self.changed_buffers, self.call = tuple(changed_buffers), call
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
        self._batch_norms = sorted({each.rpartition(".")[0] for each in statistics})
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

    def batch(self, inputs: Any, targets: Tensor) -> Batch:
        """Return examples and their targets as a batch for this module and its copies."""
        return Batch(inputs, targets, self.call, self.loss, self.layout.dtype, self._batch_norms)

    def gradient(
        self, x: Tensor, inputs: Any, targets: Tensor, seed: int | None, objective: Objective | None = None
    ) -> Tensor:
        """Compute the gradient ``[p + b]`` of the mean loss, with zeros for running statistics.

        Args:
            x: the vector ``[p + b]`` of the module. Its running statistics are updated.
            inputs: examples ``[n, ...]``.
            targets: targets of the examples, ``[n, ...]``.
            seed: a seed for the module's random numbers; None if the module draws no random numbers.
            objective: what is differentiated in place of the mean loss; it is not compiled.
        """
        self.bind(x)
        parts = [part.reshape(-1) for part in self._parameter_gradients(inputs, targets, seed, objective)]
        return torch.cat([*parts, x.new_zeros(self.layout.statistics)] if self.layout.statistics else parts)

    def descend(self, x: Tensor, inputs: Any, targets: Tensor, lr: float, seed: int | None) -> None:
        """Make the step ``x <- x - lr * gradient`` in place. Arguments are those of :meth:`gradient`."""
        self.bind(x)
        # Not strict, because the last views are running statistics, which have no gradient.
        for view, part in zip(self._views, self._parameter_gradients(inputs, targets, seed), strict=False):
            view.sub_(part, alpha=lr)

    def _parameter_gradients(
        self, inputs: Any, targets: Tensor, seed: int | None, objective: Objective | None = None
    ) -> tuple[Tensor, ...]:
        """Compute the gradient of the mean loss for each parameter of the module, at the values that are bound."""
        if self._must_compile and objective is None:
            # Compile with a batch size that differs from all other dimensions, so that the code is for any batch size.
            # Otherwise the code, and the last bits of results, would depend on the sizes of earlier batches.
            self._must_compile = False
            sizes = {*inputs.shape[1:], *(size for each in self.parameters for size in each.shape)}
            batch_size = next(size for size in count(2) if size not in sizes)
            rows = torch.zeros(batch_size, dtype=torch.int64, device=inputs.device)
            self._parameter_gradients(inputs[rows], targets[rows], seed)
        device, batch = targets.device, self.batch(inputs, targets)
        generators: AbstractContextManager[None] = nullcontext() if seed is None else torch_seeded(seed, device)
        with generators, torch.enable_grad():
            with computing_in(self.precision, device):
                loss = batch.loss(self._trained_module) if objective is None else objective(self.module, batch)
            return torch.autograd.grad(loss, self.parameters, materialize_grads=True)

    def __getstate__(self) -> tuple[nn.Module, list[list[Any]], tuple[Any, ...]]:
        # A pickled view contains the whole vector. In a copied module, each parameter has separate memory.
        module = copy.deepcopy(self.module, shared_weights(self.module))
        for name in self.changed_buffers:
            module.get_buffer(name).data = module.get_buffer(name).detach().clone()
        settings = self.precision, self.compile, self.loss, self.changed_buffers, self.call
        return module, parameter_hooks(self.module), settings

    def __setstate__(self, state: tuple[nn.Module, list[list[Any]], tuple[Any, ...]]) -> None:
        module, hooks, settings = state
        add_hooks(module, hooks)
        FlatModule.__init__(self, module, *settings)
