"""Computes one client's gradient at fixed addresses: by a call of the module, or by the replay of a graph."""

from __future__ import annotations

import copy
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedsim.core.errors import error_text
from fedsim.core.randomness import has_drawn, seeded, torch_seeded
from fedsim.core.tensors import cuda_graphs
from fedsim.core.tensors.gpu_errors import is_gpu_failure
from fedsim.core.tensors.step_losses import StepLosses, collecting
from fedsim.data.batching.batches import Inputs, map_tensors, tensors_in
from fedsim.problems.gradients.flat_module import FlatModule

CHECKS = 2
"""So many replays of a graph, in other steps than the captured one, are compared with calls."""

NOISE = 0.02
"""By what share of its norm a gradient may differ between two calls if the GPU is not deterministic."""

_CPU = torch.device("cpu")


class NotCapturedError(Exception):
    """The gradients of a problem cannot be replayed. The message says why."""


class Row(NamedTuple):
    """The arguments of one client's gradient, and the memory for its results."""

    inputs: Any
    targets: Tensor
    seed: int
    """The seed of the module's random numbers."""
    parameters: Tensor
    """``[p]``."""
    buffers: Sequence[Tensor]
    """Like :attr:`Workplace.buffers`. The forward pass updates them."""
    gradient: Tensor
    """``[p]``."""
    loss: Tensor
    is_writable: bool
    """Whether ``parameters`` get what the forward pass changes in them."""


def shape_of(row: Row) -> Hashable | None:
    """Return a value that is equal for batches that one graph can compute; None if the batch is not only tensors."""
    inputs = row.inputs if isinstance(row.inputs, Inputs) else Inputs((row.inputs,))
    shapes = []
    for each in (*inputs.args, *inputs.kwargs.values(), row.targets):
        if type(each) is not type(row.gradient) or each.layout is not torch.strided:  # a subclass may carry more
            return None
        shapes.append((each.shape, each.stride(), each.dtype))
    return type(row.inputs), *inputs.kwargs, *shapes


class Workplace:
    """A module, and fixed memory for its parameters and for the results of a gradient.

    Attributes:
        buffers: what a forward pass changes: the running statistics ``[b]`` if the module has any, and then the values
            of all its counters, such as BatchNorm's number of batches, if it has any.
    """

    def __init__(self, flat: FlatModule) -> None:
        self.flat = flat
        statistics = flat.layout.statistics
        self._parameters, self._statistics = torch.split(flat.values, [flat.layout.size - statistics, statistics])
        self._gradient = torch.empty_like(self._parameters)
        self._loss = flat.values.new_zeros((), dtype=torch.float32)
        self._counters = flat.initial_counters()
        self.buffers = [each for each in (self._statistics, self._counters) if len(each)]

    def call(self, row: Row) -> None:
        """Compute a gradient by a call of the module."""
        self._load(row)
        with torch_seeded(row.seed, self._gradient.device):
            self._compute(row.inputs, row.targets)
        self._store(row)

    def _load(self, row: Row) -> None:
        torch._foreach_copy_([self._parameters, *self.buffers], [row.parameters, *row.buffers])

    def _compute(self, inputs: Any, targets: Tensor) -> None:
        """Compute the results for the loaded parameters. This is what a graph records."""
        flat, losses = self.flat, StepLosses(1)
        losses.rows_in_step = 1
        with flat.counting_in(self._counters), collecting(losses), cuda_graphs.as_in_a_capture():
            parts = flat.gradient_parts(flat.values, inputs, targets, seed=None)
        torch.cat(parts, out=self._gradient)
        self._loss.copy_(torch.as_tensor(losses.of_only_step()))

    def _store(self, row: Row) -> None:
        torch._foreach_copy_([row.gradient, row.loss, *row.buffers], [self._gradient, self._loss, *self.buffers])
        if row.is_writable:
            row.parameters.copy_(self._parameters)


@dataclass(slots=True)
class _Graph:
    graph: Any
    batch: list[Tensor]
    """The tensors from which the graph reads its inputs and targets."""
    seed: int
    """The seed of the captured step."""
    checks_left: int = CHECKS


class Lane(Workplace):
    """A workplace with its own copy of the module, a stream, and graphs. Its methods need this as the current stream.

    Attributes:
        graphs: by the :func:`shape_of` their batches.
    """

    def __init__(self, flat: FlatModule, stream: cuda_graphs.GraphStream) -> None:
        super().__init__(copy.copy(flat))
        self.stream = stream
        self.graphs: dict[Hashable, _Graph] = {}

    def capture(self, row: Row, shape: Hashable, empties_cache: bool) -> None:
        """Compute a gradient by a call of the module, and then capture this call for batches of the same shape.

        Raises:
            NotCapturedError: if a replay would not do what a call does. The row then has no results.
        """
        inputs, targets = map_tensors((row.inputs, row.targets), torch.clone)
        compute = partial(self._compute, inputs, targets)
        self._load(row)
        # Python cannot read a value on the GPU without a wait. So if this call has none, and draws nothing on the CPU,
        # it launches the same kernels for all values.
        with seeded(row.seed, self._gradient.device):
            if place := self.stream.rehearse(compute):
                raise NotCapturedError(f"a step waits for the GPU, as .item() does, in {place}")
            if has_drawn(row.seed, _CPU):
                raise NotCapturedError("the model or the loss draws random numbers on the CPU")
        if empties_cache:  # a capture can neither use nor free the memory that calls have left in torch's cache
            torch.cuda.empty_cache()
        try:
            graph = self.stream.capture(compute)
        except Exception as error:  # user code may raise anything
            if is_gpu_failure(error):
                raise
            reason = error_text(error).partition("\n")[0]
            raise NotCapturedError(f"the capture has failed ({reason})") from error
        self.graphs[shape] = _Graph(graph, list(tensors_in((inputs, targets))), row.seed)
        self._store(row)

    def replay(self, row: Row, shape: Hashable, is_deterministic: bool) -> None:
        """Compute a gradient by the graph for its shape.

        Raises:
            NotCapturedError: if one of the first replays differs from a call. The row then has no results.
        """
        graph = self.graphs[shape]
        torch._foreach_copy_(graph.batch, list(tensors_in((row.inputs, row.targets))))
        self._load(row)
        self.stream.replay(graph.graph, row.seed)
        if graph.checks_left:
            self._check(row, is_deterministic)
            if row.seed != graph.seed:  # the other gradients of the captured step have its batch, too
                graph.checks_left -= 1
        self._store(row)

    def _check(self, row: Row, is_deterministic: bool) -> None:
        """Compare the results of a replay with those of a call."""
        replayed = [each.clone() for each in self._results()]
        self._load(row)
        with torch_seeded(row.seed, self._gradient.device):
            self._compute(row.inputs, row.targets)
        tolerance = 0.0 if is_deterministic else NOISE
        for found, expected in zip(replayed, self._results(), strict=True):
            if not _agree(found, expected, tolerance):
                raise NotCapturedError("a replay has given another result than a call of the model")

    def _results(self) -> list[Tensor]:
        return [self._gradient, self._loss, *self.buffers]


def _agree(found: Tensor, expected: Tensor, tolerance: float) -> bool:
    """Return whether tensors differ by at most a share of their norm. A diverged model has NaN in both."""
    found, expected = (each.nan_to_num(0, 0, 0) for each in (found, expected))
    if not tolerance or not expected.is_floating_point():
        return torch.equal(found, expected)
    difference = torch.linalg.vector_norm(found - expected, dtype=torch.float64)
    return bool(difference <= tolerance * torch.linalg.vector_norm(expected, dtype=torch.float64))
