"""Trains stacks of tasks on lanes."""

from __future__ import annotations

import copy
from bdb import BdbQuit
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.randomness import Randomness
from fedsim.core.tensors.gpu import GpuFlags
from fedsim.core.tensors.gpu_errors import is_gpu_full, is_rejection
from fedsim.data.batching.examples import Examples
from fedsim.problems.gradients.thread_copies import is_outdated
from fedsim.problems.pretrained.huggingface_inputs import PadToMultiple, Tokenize
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.uses.step_batches import StepBatches, WantedBatch
from fedsim.training.batches import StackBatches
from fedsim.training.contexts import StackContext
from fedsim.training.interfaces import stack_on_gpu
from fedsim.training.lanes.capturable import side_effect_in, why_not_captured
from fedsim.training.lanes.context import LaneContext
from fedsim.training.lanes.lane import NotCapturedError, Row
from fedsim.training.lanes.lanes import Lanes
from fedsim.training.tasks import TaskInput
from fedsim.training.trainer import GroupTrainer, RuleInfo

LENGTH_STEP = 32
"""Texts of ``model=huggingface`` are padded to a multiple of so many tokens, because a graph fits only one length."""


class LaneTrainer(GroupTrainer):
    """Trains tasks in stacks whose gradients are replays. Make it by :meth:`checked`."""

    problem: Supervised

    def __init__(
        self, problem: Supervised, jobs: Mapping[str, LocalSGD], randomness: Randomness, device: torch.device,
        *, flags: GpuFlags,
    ) -> None:  # fmt: skip
        super().__init__(problem, jobs, randomness, device, flags=flags)
        flat = gradients_of(problem).flat
        self._stack_size = stack_on_gpu(flat.values.nbytes)
        self.makes_stacks = self._stack_size > 1
        self._is_vouched_for = flags.thread_safe and bool(side_effect_in(problem))
        """Whether only the user's statement allows graphs. The module may then change its weights or attributes."""
        self._lanes = Lanes(flat, self._determinism.holds)
        trial = partial(self._try_lanes, next(iter(jobs.values())).batch_size)
        while self._lanes.limit and not self._determinism.computed(trial):
            self._lanes.shrink(to_at_least=0)  # not another trainer, because results must not depend on the free memory
        is_alone = not self.makes_stacks or any(rule.trains_alone for rule in jobs.values())
        self.how_trained = f"{'one by one' if is_alone else 'in stacks'}, by {self._computed_by()}"
        if gradients_of(problem).unpadded is not None:  # a graph needs the same shapes in each step
            self.how_trained += "; for the graphs, steps compute the padded model instead"

    @classmethod
    def checked(
        cls, problem: Supervised, jobs: Mapping[str, LocalSGD], randomness: Randomness, device: torch.device,
        flags: GpuFlags,
    ) -> LaneTrainer:  # fmt: skip
        """Return the trainer for a problem in main memory.

        Raises:
            NotCapturedError: if the problem's code or a trial shows that its gradient cannot be replayed.
        """
        if reason := why_not_captured(problem, jobs, device, flags):
            raise NotCapturedError(reason)
        on_gpu = problem.to_device(device)
        examples = on_gpu.train_x
        # Only this copy is padded, so the run's FLOP counts, hashes and evaluations are those without graphs.
        if isinstance(examples, Examples) and isinstance(examples.collate, Tokenize):
            on_gpu.train_x = replace(examples, collate=PadToMultiple(examples.collate, LENGTH_STEP))
        return cls(on_gpu, jobs, randomness, device, flags=flags)

    def _computed_by(self) -> str:
        if not self._lanes.limit:
            return "torch; without CUDA graphs, because the GPU has no memory or no stream left for them"
        if self._lanes.lacks_memory:
            return "CUDA graphs; one replay at a time, because the GPU's memory is short"
        return "CUDA graphs"

    def _try_lanes(self, batch_size: int | None) -> bool:
        """Capture the gradient of the initial model, and check a replay. Return False if the GPU is full."""
        initial = gradients_of(self.problem).flat.values.clone()
        try:
            rows = self._trial_rows(batch_size)
            if self._is_vouched_for:
                self._check_attributes(rows[0])
            self._lanes.try_out(*rows)
        except (NotCapturedError, BdbQuit):
            raise
        except Exception as error:  # user code may raise anything
            if is_rejection(error):
                raise
            if not is_gpu_full(error):  # it comes again in a task, where it gets its message
                raise NotCapturedError(f"a trial has raised {type(error).__name__}") from error
            return False
        finally:
            gradients_of(self.problem).flat.values.copy_(initial)
        return True

    def _trial_rows(self, batch_size: int | None) -> list[Row]:
        """Return two rows of the largest client. They have other seeds, and the same examples in another order."""
        flat, client = gradients_of(self.problem).flat, int(self.problem.samples.argmax())
        positions = np.arange(self.problem.samples[client])[:batch_size]
        wanted = [WantedBatch(client, positions, 0), WantedBatch(client, np.roll(positions, 1), 1)]
        parameters = flat.values[: flat.layout.size - flat.layout.statistics].clone()
        gradient, loss = torch.empty_like(parameters), parameters.new_empty((), dtype=torch.float32)
        buffers = [each.clone() for each in self._lanes.first.buffers]
        return [
            Row(*batch, seed, parameters, buffers, gradient, loss, is_writable=False)
            for seed, batch in enumerate(StepBatches(self.problem).read(wanted))
        ]

    def _check_attributes(self, row: Row) -> None:
        """Reject a module that is not the same after two equal calls, as one that counts them."""
        first = self._lanes.first
        first.call(row)
        after_one_call = copy.copy(first.flat)
        first.call(row)
        if is_outdated(after_one_call, first.flat):
            raise NotCapturedError("each call changes an attribute of the model")

    @override
    def _padded_size(self, task: TaskInput) -> int:
        return 0  # batches are not padded, so clients of any size share a stack

    @override
    def _make_batches(self, tasks: Sequence[TaskInput]) -> StackBatches:
        batches = super()._make_batches(tasks)
        batches.padded_size = max(int(np.minimum(batches.batch_sizes, batches.samples).max()), 1)
        return batches

    @override
    def _stack_limit(self, batch_size: int) -> int:
        return self._stack_size

    @override
    def _compare_forms(self, info: RuleInfo, task: TaskInput) -> None:
        info.is_compared = True  # these steps always follow `direction`

    @override
    def _free_memory(self, tasks: int) -> bool:
        # If a stack does not fit beside one lane, its tasks are trained one by one, and still gain by the graphs.
        return self._lanes.shrink(to_at_least=int(tasks > 1))

    @override
    def _context_for_engine(self, tasks: Sequence[TaskInput], batches: StackBatches) -> StackContext:
        reader = StepBatches(self.problem)
        return LaneContext(tasks, batches, self.randomness, self.device, self._lanes, reader, self._is_vouched_for)
