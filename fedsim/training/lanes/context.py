"""The context of a stack whose gradients lanes compute."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.randomness import Randomness
from fedsim.core.tensors import step_losses
from fedsim.core.vectors import aligned_stack
from fedsim.problems.evaluating.example_sets import Pair
from fedsim.problems.uses.step_batches import StepBatches, WantedBatch
from fedsim.training.batches import Integers, StackBatches
from fedsim.training.contexts import StackContext
from fedsim.training.lanes.lane import Row
from fedsim.training.lanes.lanes import Lanes
from fedsim.training.tasks import TaskInput


class LaneContext(StackContext):
    """Gives each client the batches, random numbers and gradients that :class:`ProblemContext` gives it alone.

    A batch is a list with the positions of the examples of each client that still trains.

    Args:
        lanes: compute the gradients.
        reader: reads the batches.
        may_change_weights: whether a forward pass may change the parameters, as a constraint on their norm does.
    """

    def __init__(
        self, tasks: Sequence[TaskInput], batches: StackBatches, randomness: Randomness, device: torch.device,
        lanes: Lanes, reader: StepBatches, may_change_weights: bool,
    ) -> None:  # fmt: skip
        super().__init__(tasks, batches, randomness, device)
        self._lanes, self._reader, self._may_change_weights = lanes, reader, may_change_weights
        self._counters = lanes.first.flat.initial_counters().repeat(len(tasks), 1)
        """``[n, c]``: the counters in each client's module, which every gradient advances."""
        self._statistics_step = -1
        """The last step in which the running statistics were updated."""
        self._last_read: tuple[Any, int, list[Pair]] = None, -2, []
        """A batch, a step and their examples. A rule may compute several gradients over them."""

    @override
    def batches(self) -> Iterator[list[Integers]]:
        for step, batch in self._until_last_step(self._stack_batches.unpadded_rows()):
            self.step = step
            self.running = self.step_losses.rows_in_step = len(batch)
            yield batch
        self.running = len(self.clients)

    @override
    def rows_in(self, batch: list[Integers]) -> int:
        return len(batch)

    @override
    def _positions_in(self, batch: list[Integers], row: int) -> Integers:
        return batch[row] if row < len(batch) else np.empty(0, dtype=np.int64)

    @override
    def grad(self, x: Tensor, batch: Any = None) -> Tensor:
        seeds = self._model_seeds()
        if batch is None:
            everything = [np.arange(count) for count in self.samples.tolist()]
            return self._full_gradient(x, list(map(WantedBatch, self.clients.tolist(), everything, seeds)))
        if self._last_read[0] is not batch or self._last_read[1] != self.step:
            wanted = list(map(WantedBatch, self.clients.tolist(), batch, seeds))
            self._last_read = batch, self.step, self._reader.read(wanted)
        gradient, losses, statistics = self._gradient(x, dict(enumerate(self._last_read[2])), seeds)
        if collector := step_losses.wanted():
            collector.add(losses)
        # Only the first gradient of a step counts: a rule may compute others at other parameters than the model's.
        if self._statistics_step < self.step:
            self._statistics_step, self.statistics = self.step, statistics
        return gradient

    @override
    def grad_of_part(self, x: Tensor, client: int, begin: int, end: int) -> Tensor:
        seeds = [self._seed_of_copies(row, client, begin) for row in x]
        return self._full_gradient(x, [WantedBatch(client, np.arange(begin, end), seed) for seed in seeds])

    def _full_gradient(self, x: Tensor, wanted: list[WantedBatch]) -> Tensor:
        """Return the gradients over examples that are no batch of a step; zero for a row without any."""
        rows = [row for row, each in enumerate(wanted) if len(each.positions)]
        examples = dict(zip(rows, self._reader.read([wanted[row] for row in rows]), strict=True))
        gradient, _, statistics = self._gradient(x, examples, [each.seed for each in wanted])
        if self.full_pass_statistics is None:
            self.full_pass_statistics = statistics
        return gradient

    def _gradient(
        self, x: Tensor, examples: dict[int, Pair], seeds: Sequence[int]
    ) -> tuple[Tensor, Tensor, Tensor | None]:
        """Return the gradients ``[n, p]``, the losses ``[n]`` and the new statistics, given some rows' examples."""
        gradient, losses = aligned_stack(len(x), x), x.new_empty(len(x), dtype=torch.float32)
        if len(examples) < len(x):
            gradient.zero_()
        statistics = None if self.statistics is None else self.statistics.clone()
        buffers = [each for each in (statistics, self._counters) if each is not None and each.numel()]
        # An update still refers to `start`, and the rows of an expanded vector share their memory.
        is_start = self._writable_start is not None and x.data_ptr() == self._writable_start.data_ptr()
        is_writable = self._may_change_weights and not is_start and all(x.stride())
        # One call of torch for each stack is faster than one for each row.
        views = list(zip(*(each.unbind() for each in (x.detach(), gradient, losses, *buffers)), strict=False))
        rows = []
        for row, (inputs, targets) in examples.items():
            parameters, own_gradient, loss, *own_buffers = views[row]
            rows.append(Row(inputs, targets, seeds[row], parameters, own_buffers, own_gradient, loss, is_writable))
        self._lanes.compute(rows)
        return gradient, losses, statistics

    def _model_seeds(self) -> list[int]:
        """Return each client's seed for the model's random numbers. All gradients of a step share it."""
        keys = self._randomness("gradient noise", self.clients, self._stack_batches.earlier_tasks, self.step + 1).key
        seeds: list[int] = (np.asarray(keys) >> np.uint64(1)).tolist()
        return seeds

    @override
    def final_statistics(self) -> Tensor:
        statistics = super().final_statistics()
        first_idle = int(np.count_nonzero(self.steps))  # clients without steps are the last rows
        if self.full_pass_statistics is None or first_idle == len(statistics):
            return statistics
        return torch.cat([statistics[:first_idle], self.full_pass_statistics[first_idle:]])
