"""Computes outputs, losses and gradients of models on the examples of the server."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import starmap
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import moved
from fedsim.federation import Rows, ServerExamples
from fedsim.problems.architectures import each_model
from fedsim.problems.evaluating.evaluator import has_only_known_layers
from fedsim.problems.evaluating.example_sets import ExampleSet
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import REMEDY
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.loss_of_batches import LossOfBatches
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import evaluator_of, examples_of, gradients_of, options_of
from fedsim.problems.torch_modules.calls import Forward
from fedsim.problems.torch_modules.modules import copy_with, has_gradient_hooks
from fedsim.problems.uses.copy_faults import fault_of_copies

Charge = Callable[[int, str, int], None]
"""Is called for each pass with the number of the architecture, ``forward`` or ``backward``, and the examples."""


class ExamplesAtServer(ServerExamples):
    """The examples of the server for a supervised problem.

    Args:
        problem: the prepared problem.
        examples: the examples, encoded as those of the problem.
        charge: counts the server's work; None if it takes no time.
        why_unlabelled: why the targets of ``examples`` are not the real ones; empty if they are.
    """

    def __init__(
        self, problem: Supervised, examples: ExampleSet, charge: Charge | None = None, why_unlabelled: str = "",
    ) -> None:  # fmt: skip
        self._problems = [own for own, _ in each_model(problem)]
        self._examples, self._charge, self._why_unlabelled = examples, charge, why_unlabelled
        self.has_class_scores = problem.targets == "classes" and problem.interface.outputs > 1
        self._models: dict[int, Callable[[dict[str, Tensor]], Any]] = {}
        """Return the module in evaluation mode with other tensors; from their first use."""
        self._on_device: dict[int, FlatModule] = {}
        assistance = evaluator_of(self._problems[0]).assistance
        self.device, self._flags = assistance.device or self.device, assistance.flags
        layers = (layer for each in self._problems for layer in gradients_of(each).flat.module.modules())
        self._is_recurrent = any(isinstance(layer, nn.RNNBase) for layer in layers)
        self.backward_flags = ExitStack()
        """Holds the flags of a GPU during a backward pass. The run closes it, in case such a pass has failed."""

    @override
    def __len__(self) -> int:
        return len(self._examples)

    @override
    def outputs(self, x: Tensor, rows: Rows | None = None, architecture: int = 0) -> Tensor:
        def compute(x: Tensor) -> Tensor:
            # A loss keeps the batches of a CPU, because a module's own loss may relate the examples of a batch.
            largest = None if x.is_cpu else self._problems[architecture].micro_batch
            return torch.cat([forward.outputs for _, forward in self._passes(x, rows, architecture, largest)])

        return self._computed(x, compute)

    @override
    def loss(self, x: Tensor, rows: Rows | None = None, architecture: int = 0) -> Tensor:
        def compute(x: Tensor) -> Tensor:
            loss = self._loss_of(rows, architecture)
            parts = list(starmap(loss.part, self._passes(x, rows, architecture)))
            return loss.of_all_outputs() if loss.is_joint() else torch.stack(parts).sum() * loss.factor()

        return self._computed(x, compute)

    @override
    def gradient(self, x: Tensor, rows: Rows | None = None, architecture: int = 0) -> Tensor:
        home, x = x.device, x.detach().to(self.device).requires_grad_()
        loss = self._loss_of(rows, architecture)
        with torch.enable_grad(), self._reproducible(has_gradient=True):
            total = _gradient_of_sum(starmap(loss.part, self._passes(x, rows, architecture)), x) * loss.factor()
            if loss.is_joint():  # the passes are repeated only to save memory, so the clock counts them once
                again = zip(self._passes(x, rows, architecture, is_charged=False), loss.output_gradients(), strict=True)
                total = _gradient_of_sum(((forward.outputs * each).sum() for (_, forward), each in again), x)
        return total.to(home)

    @contextmanager
    def _reproducible(self, has_gradient: bool) -> Iterator[None]:
        with ExitStack() as stack:
            # Gradients of fused attention need the strict mode, and a strategy's backward pass cannot be repeated.
            stack.enter_context(self._flags._replace(fused_attention=not has_gradient).applied(self.device))
            if has_gradient and self._is_recurrent:  # cuDNN's RNNs have no backward pass in evaluation mode
                stack.callback(setattr, torch.backends.cudnn, "enabled", torch.backends.cudnn.enabled)
                torch.backends.cudnn.enabled = False
            yield

    def _computed(self, x: Tensor, compute: Callable[[Tensor], Tensor]) -> Tensor:
        """Return ``compute(x)`` on the device of ``x``, computed on that of the server."""
        if self.device.type == "cpu":
            return compute(x)
        there = x.to(self.device, copy=True)
        with self._reproducible(there.requires_grad):
            result = compute(there)
        if there.requires_grad and result.requires_grad:  # the strategy starts the backward pass, with its own flags
            result.register_hook(self._begin_backward)  # type: ignore[no-untyped-call]
            there.register_hook(lambda _: self.backward_flags.close())  # type: ignore[no-untyped-call]
        return result.to(x.device, copy=True)

    def _begin_backward(self, _: Tensor) -> None:
        with torch.enable_grad():  # as in the forward pass, which a checkpoint repeats
            self.backward_flags.enter_context(self._reproducible(has_gradient=True))

    def _loss_of(self, rows: Rows | None, architecture: int) -> LossOfBatches:
        if self._why_unlabelled:
            raise ConfigError(f"problem.server_examples: the loss needs labels, but {self._why_unlabelled}")
        return LossOfBatches(gradients_of(self._problems[architecture]).flat.loss, len(self if rows is None else rows))

    def _passes(
        self, x: Tensor, rows: Rows | None, architecture: int, largest_batch: int | None = None, is_charged: bool = True
    ) -> Iterator[tuple[Batch, Forward]]:
        """Yield the batches of some rows, each with the forward pass of the model ``x``."""
        problem = self._problems[architecture]
        self._check_vector(x, gradients_of(problem).flat)
        if architecture not in self._models:
            self._prepare_model(architecture)
        flat = self._on_device.get(architecture, gradients_of(problem).flat)
        batching = evaluator_of(problem).padded_batching
        if largest_batch is not None:
            batching = batching.at_most(largest_batch)
        if rows is None:
            rows = torch.arange(len(self))
        for pair in self._examples.batches_of(torch.as_tensor(rows).long().cpu(), batching):
            tensors = _tensors_of(x, flat)
            batch = flat.batch(*(pair if x.is_cpu else moved(pair, x.device)))
            forward = batch.forward(self._models[architecture](tensors))
            if is_charged:
                self._charge_pass(architecture, len(batch), forward)
            yield batch, forward

    def _check_vector(self, x: Tensor, flat: FlatModule) -> None:
        if x.shape == (flat.layout.size,):
            return
        line = f"the model must be a vector {[flat.layout.size]}, got {list(x.shape)}"
        if len(self._problems) > 1:
            line += "; pass x[fed.architectures[number]] and architecture=number"
        raise ValueError(line)

    def _prepare_model(self, architecture: int) -> None:
        """Copy the module of an architecture to the server's device."""
        problem = self._problems[architecture]
        fault = fault_of_copies(problem, _holding)
        if fault:
            raise ConfigError(f"problem.server_examples: the server computes with copies, but {fault}; {REMEDY}")
        if self.device.type == "cpu":
            module = problem.module_at(problem.initial())
        else:
            self._on_device[architecture] = evaluator_of(problem).gradients_on(self.device).flat
            module = self._on_device[architecture].module.eval()
        if has_only_known_layers(module) and not has_gradient_hooks(module):
            self._models[architecture] = partial(_swapping, module)
        else:
            self._models[architecture] = partial(_holding, module)

    def _charge_pass(self, architecture: int, examples: int, forward: Forward) -> None:
        """Count a forward pass, and its backward pass if the strategy starts one."""
        if self._charge is None:
            return
        self._charge(architecture, "forward", examples)
        result: Any = forward.loss if forward.outputs is None else forward.outputs
        if result.requires_grad:
            result.register_hook(partial(self._on_backward, architecture, examples))

    def _on_backward(self, architecture: int, examples: int, _: Tensor) -> None:
        assert self._charge is not None
        self._charge(architecture, "backward", examples)


def _tensors_of(x: Tensor, flat: FlatModule) -> dict[str, Tensor]:
    """Return the tensors of the model ``x`` by name, as copies, which the module may change in place."""
    tensors = {}
    for name, values in flat.layout.split(x.to(flat.layout.dtype)).items():
        if name in flat.changed_buffers:  # BatchNorm has no gradient for its statistics
            tensors[name] = values.detach().clone()
        else:
            tensors[name] = values.clone()
    return tensors


def _gradient_of_sum(terms: Iterator[Tensor], x: Tensor) -> Tensor:
    total = torch.zeros_like(x)
    for term in terms:  # one at a time, so that memory holds one batch
        torch.autograd.backward(term)  # `grad` cannot pass a reentrant checkpoint
        total, x.grad = total + x.grad, None  # type: ignore[operator]
    return total


def _swapping(module: nn.Module, tensors: dict[str, Tensor]) -> Callable[..., Any]:
    """Do as :func:`_holding` for plain layers, without the copy, which doubles the time of a small model."""
    return lambda *args, **kwargs: functional_call(module, tensors, args, kwargs)


def _holding(module: nn.Module, tensors: dict[str, Tensor]) -> nn.Module:
    """Return a copy of a module that has ``tensors`` under their names, and shares all its other tensors.

    ``functional_call`` would miss the tensors in closures, and take the others back before a checkpoint needs them.
    """
    own = dict((*module.named_parameters(), *module.named_buffers()))
    return copy_with(module, {id(each): tensors.get(name, each) for name, each in own.items()})


def server_source(problem: object) -> float | str | None:
    """Return the share or the path that a problem got as ``server_examples``; None if it has none."""
    if not isinstance(problem, Supervised):
        return None
    return options_of(problem).server_source


def server_share(problem: Supervised) -> ExampleSet:
    """Return the training examples that a prepared problem has set aside for the server."""
    return examples_of(problem).of_server
