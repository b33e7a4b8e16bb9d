"""The contexts that give local rules their inputs and gradients, one for each way to compute gradients."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, TypeVar, cast
from zlib import crc32

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD
from fedsim.client.context import ConvexBound, ExampleChange, ExampleChoice
from fedsim.client.passes import PassCounter, Passes
from fedsim.client.steps import Stepper
from fedsim.core.randomness import Draw, Randomness
from fedsim.core.tensors.device_copies import moved
from fedsim.core.tensors.step_losses import StepLosses, collecting
from fedsim.core.vectors import aligned_stack, is_aligned
from fedsim.optimizers import LayerInputs
from fedsim.problems import Problem
from fedsim.problems.uses.client_loss import TaskLoss
from fedsim.problems.uses.trainer_copies import device_examples
from fedsim.training.batches import Batch, Block, Integers, StackBatches
from fedsim.training.counting import CountingContext
from fedsim.training.engines import ClosedForm
from fedsim.training.interfaces import Engine
from fedsim.training.native import NativeEngine
from fedsim.training.stacks import stacked, start_vectors
from fedsim.training.tasks import TaskInput

_Batch = TypeVar("_Batch")


class StackContext(Context):
    """The context of a stack: the inputs of its tasks, and the operations that a local rule needs to train them.

    Subclasses define how gradients are computed.

    Args:
        tasks: the task of each row, sorted by the number of steps, largest first.
        batches: the mini-batches of these tasks.
        randomness: source of the run's random numbers.
        device: where the tensors are put.
    """

    finite: list[bool] | None = None
    """For each row whether the result of :meth:`Stepper.update` is finite; None if unknown."""
    statistics: Tensor | None = None
    """``[n, b]``: the running statistics (of batch normalisation) in each client's model; None if it has none."""
    full_pass_statistics: Tensor | None = None
    """``[n, b]``: the statistics after the first gradient over all examples. They count if the rule makes no steps."""
    raised_steps: float | None = None
    """The ``steps`` that the rule has set for the first task, if these are more than it has batches for."""
    counter: PassCounter | None = None
    """Counts the passes of a rule that does not declare them."""
    protects_examples = False
    """True with DP-SGD, where every gradient must come from :meth:`grad`."""
    make_stepper: Callable[[Any], Stepper] = Stepper
    """The result of :func:`~fedsim.training.steppers.stepper_for`."""
    losses_of: Callable[[Tensor, int, Tensor | None], Tensor]
    """:meth:`Problem.example_losses`."""
    features_of: Callable[[Tensor, int, str | None], tuple[Tensor, Tensor]]
    """:func:`~fedsim.problems.uses.features.features_of` for the problem."""
    bound_of: Callable[[Tensor, int], ConvexBound]
    """:meth:`Problem.convex_bound`."""

    # The tasks of a synchronous round share one start vector, and few rules read `start`. Therefore the vector is not
    # copied for each row before a rule reads `start`. There are two attributes:
    #
    # _downloaded      the tasks' vectors, which the training must not change; [d] if all tasks share one, else [n, d]
    # _writable_start  a copy that the rule may change, [n, d]; None until the rule reads or sets `start`

    def __init__(
        self, tasks: Sequence[TaskInput], batches: StackBatches, randomness: Randomness, device: torch.device
    ) -> None:
        self._downloaded = start_vectors(tasks).to(device)
        self._writable_start: Tensor | None = None
        self.message = stacked([task.message for task in tasks], device)
        self.state = stacked([task.state for task in tasks], device)
        self.lr = torch.tensor([[task.lr] for task in tasks], dtype=self._downloaded.dtype, device=device)
        self.steps = batches.steps.copy()
        self.running = len(tasks)
        self.clients, self.samples = batches.clients, batches.samples
        self._stack_batches = batches
        self._randomness = randomness
        self.step_losses = StepLosses(len(tasks))

    def run(self, rule: LocalSGD) -> dict[str, Tensor]:
        """Train the stack by a rule, and return what the clients upload."""
        if self.counter is None:
            return rule.run(self)
        return rule.run(cast(Context, CountingContext(self, self.counter, self.rows_in)))

    @property
    @override
    def _stepper(self) -> Stepper:
        # The stepper is not stored: it refers to this context, and such a cycle would keep their vectors in memory.
        return self.make_stepper(self)

    def passes_of(self, row: int) -> Passes | None:
        """Return the passes of a task after the rule has run; None if they were not counted."""
        if self.counter is None or not self.samples[row]:
            return None
        return self.counter.of_row(row, int(self.steps[row]))

    def rows_in(self, batch: Any) -> int:
        """Return how many clients have examples in a mini-batch; they are the first rows."""
        return self.running

    def final_statistics(self) -> Tensor:
        """Return the running statistics ``[n, b]`` that the clients have after the rule has run; ``b`` may be 0."""
        if self.step < 0 and self.full_pass_statistics is not None:
            return self.full_pass_statistics
        if self.statistics is None:
            return self.lr.new_empty(len(self.clients), 0)
        return self.statistics

    # A rule may lower `steps`. The whole stack then follows its first row, so the trainer repeats each task alone.

    def _until_last_step(self, batches: Iterable[_Batch]) -> Iterator[tuple[int, _Batch]]:
        """Yield the number and the batch of each step. The rule may end the task before or between the steps."""
        made = 0
        for batch in batches:
            if made >= self.steps[0]:
                break
            yield made, batch
            made += 1
        if self.steps[0] != self._stack_batches.steps[0]:
            self._set_made_steps(made)

    def _set_made_steps(self, made: int) -> None:
        """Replace the number that the rule has put into ``steps``, which may be too large, too small or a fraction."""
        if self.steps[0] > self._stack_batches.steps[0] > 0:
            self.raised_steps = float(self.steps[0])
        self.steps = np.array([made, *self.steps[1:]], dtype=np.int64)

    @property
    def start(self) -> Tensor:
        """``[n, d]``: the parameters that each client downloaded, as a copy that the rule may change."""
        if self._writable_start is None:
            self._writable_start = self.start_copy()
        return self._writable_start

    @start.setter
    def start(self, start: Tensor) -> None:
        self._writable_start = start

    def uncopied_start(self) -> Tensor:
        """Return ``start`` for reading only: ``[n, d]``, or ``[d]`` if all rows are equal."""
        if self._writable_start is None:
            return self._downloaded
        return self._writable_start

    def empty_stack(self) -> Tensor:
        """Return new memory for the parameters of all rows, ``[n, d]``."""
        return aligned_stack(len(self.clients), self._downloaded)

    @override
    def start_copy(self) -> Tensor:
        return self.empty_stack().copy_(self.uncopied_start())

    @override
    def change(self, x: Tensor) -> Tensor:
        return torch.sub(x, self.uncopied_start(), out=aligned_stack(len(x), x))

    @override
    def step_along(self, x: Tensor, direction: Tensor) -> Tensor:
        k = self.running
        new = aligned_stack(len(x), x)
        torch.addcmul(x[:k], self.lr[:k], direction[:k], value=-1.0, out=new[:k])
        new[k:].copy_(x[k:])
        return new

    @override
    def example_losses(self, x: Tensor) -> list[NDArray[np.float64]]:
        return [self._losses_in_row(x, row, None) for row in range(len(x))]

    @override
    def loss(self, x: Tensor, batch: Any = None) -> Tensor:
        means = np.zeros((len(x), 1))
        for row in range(len(x)):
            if batch is None:
                examples, count = None, self.samples[row]
            else:
                examples = torch.from_numpy(self._positions_in(batch, row))
                count = len(examples)
            if count:
                means[row] = self._losses_in_row(x, row, examples).mean()
        return torch.from_numpy(means).to(x.device)

    @override
    def features(self, x: Tensor, layer: str | None = None) -> list[tuple[Tensor, Tensor]]:
        return [
            self.features_of(self._whole(x, row), client, layer) for row, client in enumerate(self.clients.tolist())
        ]

    def _losses_in_row(self, x: Tensor, row: int, examples: Tensor | None) -> NDArray[np.float64]:
        """Return the losses of a client's examples, given as positions among them; None stands for all.

        Each client is computed alone, because the order of examples by their losses must not depend on rounding errors
        that other clients cause.
        """
        return self.losses_of(self._whole(x, row), int(self.clients[row]), examples).double().cpu().numpy()

    def _whole(self, x: Tensor, row: int) -> Tensor:
        """Return a row of ``x [n, p]``, followed by the running statistics of its client."""
        if self.statistics is not None and x.shape[1] == self._downloaded.shape[-1]:
            return torch.cat([x[row], self.statistics[row]])
        return x[row]

    def _seed_of_copies(self, x: Tensor, client: int, begin: int) -> int:
        """Return the seed of the model's random numbers for :meth:`grad_of_part` at one client's parameters."""
        # Clients with the same examples must draw the same numbers, but others in the next round, at another model.
        model = crc32(x.cpu().contiguous().view(torch.uint8).numpy().data)
        return self._randomness("gradient noise of copies", client, begin, model).torch_seed()

    @abstractmethod
    def _positions_in(self, batch: Any, row: int) -> Integers:
        """Return the examples of a client in its mini-batch, as positions among all examples of the client."""

    @override
    def convex_bound(self, x: Tensor, row: int) -> ConvexBound:
        return self.bound_of(x, int(self.clients[row]))

    @override
    def choose_examples(self, choose: ExampleChoice) -> None:
        self._stack_batches.choose = choose

    @override
    def rng(self, purpose: str) -> Draw:
        return self._randomness(purpose, self.clients, self._stack_batches.earlier_tasks)


class ProblemContext(StackContext):
    """The context of a single task whose gradients the problem itself computes."""

    def __init__(
        self, tasks: Sequence[TaskInput], batches: StackBatches, randomness: Randomness, device: torch.device,
        problem: Problem,
    ) -> None:  # fmt: skip
        super().__init__(tasks, batches, randomness, device)
        self._task = tasks[0]
        self._problem = problem
        self._buffer: Tensor | None = None
        """Memory for one vector: the parameters, followed by the running statistics."""
        self._statistics_step = -1
        """The last step in which the running statistics were updated."""
        self._own_loss: TaskLoss | None = None
        """Computes gradients in place of the problem, while a rule with its own loss runs."""

    @override
    def run(self, rule: LocalSGD) -> dict[str, Tensor]:
        if not rule.has_own_loss:
            return super().run(rule)
        self._own_loss = TaskLoss(self._problem, rule, self, self._whole(self._downloaded.view(1, -1), 0), self.counter)
        try:
            payload = super().run(rule)
            if rule.keeps_previous_model:
                self._own_loss.keep_previous(self._whole(self.end, 0))
        finally:
            self._own_loss = None  # it refers to this context, and such a cycle would keep their vectors in memory
        return payload

    @override
    def batches(self) -> Iterator[Any]:
        for step, batch in self._until_last_step(self._stack_batches.unpadded()):
            self.step = step
            self.step_losses.rows_in_step = 1
            self._batch = batch
            yield batch

    @override
    def _positions_in(self, batch: Any, row: int) -> Integers:
        positions: Integers = batch.numpy()
        return positions

    @override
    def grad(self, x: Tensor, batch: Any = None) -> Tensor:
        compute = (self._own_loss or self._problem).gradient
        if batch is not None:
            return self._gradient(x, batch, compute)
        with collecting(None):  # the loss over all examples is not that of a step
            return self._gradient(x, None, compute)

    @override
    def loss(self, x: Tensor, batch: Any = None) -> Tensor:
        if self._own_loss is None or not self.samples[0]:
            return super().loss(x, batch)
        return self._own_loss.value(self._whole(x, 0), self._task.client, batch, self._model_seed()).double().view(1, 1)

    @override
    def grad_of_part(self, x: Tensor, client: int, begin: int, end: int) -> Tensor:
        seed, part = self._seed_of_copies(x, client, begin), torch.arange(begin, end)

        def over_part(whole: Tensor, *_: Any) -> Tensor:  # ignores the task's own client, batch and seed
            return (self._own_loss or self._problem).gradient(whole, client, part, seed)

        return self._gradient(x, None, over_part)

    @override
    def grad_at(self, x: Tensor, batch: Any, change: ExampleChange) -> Tensor:
        if self._own_loss is None:
            return self._gradient(x, batch, partial(self._problem.gradient_at, change=change))
        return self._gradient(x, batch, partial(self._own_loss.gradient, change=change))

    @override
    def layer_inputs(self, x: Tensor) -> Sequence[LayerInputs]:
        if self._closed_form is None or self._closed_form.examples_of is None:
            return super().layer_inputs(x)
        examples = moved(self._closed_form.examples_of(self.clients)[self._batch], x.device)
        scale = x.new_full((1, len(examples), 1), 1.0 / len(examples))
        return self._closed_form.mean_inputs(x, Batch(examples.unsqueeze(0), scale))

    @cached_property
    def _closed_form(self) -> ClosedForm | None:
        """Computes the inputs of all layers, for optimizers that need them. None if not all layers are linear."""
        chain = self._problem.chain()
        if chain is None:
            return None
        device = self.lr.device
        return ClosedForm(chain, device, device_examples(self._problem, device))

    def _gradient(self, x: Tensor, batch: Any, compute: Callable[..., Tensor]) -> Tensor:
        """Return the gradient ``[1, p]`` that ``compute``, a method of the problem, returns for the client's model."""
        # The module may change its weights in a forward pass, as in a plain loop. An update still refers to `start`.
        if self._writable_start is not None and x.data_ptr() == self._writable_start.data_ptr():
            x = x.clone()
        if self.statistics is None and not self._problem.counters:
            return compute(x[0], self._task.client, batch, self._model_seed()).unsqueeze(0)
        whole = self._with_statistics(x)
        gradient = compute(whole, self._task.client, batch, self._model_seed())
        if x.stride(1):  # keep a change of the weights, unless the numbers of an expanded `x` share their memory
            x[0].detach().copy_(whole[: x.shape[1]])
        if self.statistics is None:  # the buffer has served to keep the counters, which a new vector would reset
            return gradient.unsqueeze(0)
        # The call has updated the statistics in `whole`. They are only stored for the first gradient of a step, because
        # a rule may compute further gradients at other parameters than those of the model.
        if batch is not None and self._statistics_step < self.step:
            self._statistics_step = self.step
            self.keep_statistics(whole[x.shape[1] :])
        elif batch is None and self.full_pass_statistics is None:
            self.full_pass_statistics = whole[x.shape[1] :].clone().unsqueeze(0)
        return gradient[: x.shape[1]].unsqueeze(0)

    @override
    def descend(self, x: Tensor, batch: Any) -> None:
        if self._own_loss is not None:
            super().descend(x, batch)  # through `grad`, because the problem's step would follow the problem's loss
            return
        if self.statistics is None:
            self.descend_joined(x[0], batch)
            return
        whole = self._with_statistics(x)
        self.descend_joined(whole, batch)
        x[0] = whole[: x.shape[1]]
        self.keep_statistics(whole[x.shape[1] :])

    # A rule trains the parameters `[1, p]`, but the problem needs them joined with the running statistics, as one
    # vector `[p + b]`. With the next four methods, a stepper joins them once for all steps.

    def joined_model(self, x: Tensor) -> Tensor:
        """Return the parameters ``x [1, p]`` and the running statistics as one vector, which the caller may keep."""
        whole = self._with_statistics(x)
        self._buffer = None  # otherwise the next gradient would overwrite it
        return whole

    def descend_joined(self, whole: Tensor, batch: Any) -> None:
        """Make one plain step of a joined model in place."""
        self._problem.descend(whole, self._task.client, batch, self._model_seed(), self.lr[0])

    def gradient_of_joined(self, whole: Tensor, batch: Any) -> list[Tensor]:
        """Return the gradient of a step in consecutive parts, and update the statistics in the joined model."""
        self._statistics_step = self.step
        return self._problem._gradient_parts(whole, self._task.client, batch, self._model_seed())

    def keep_statistics(self, statistics: Tensor) -> None:
        """Store a copy of the running statistics ``[b]`` at the end of a joined model, if the model has any."""
        if self.statistics is not None:
            self.statistics = statistics.clone().unsqueeze(0)

    def _with_statistics(self, x: Tensor) -> Tensor:
        """Return a client's parameters ``x [1, p]`` and statistics as one vector, which the next call overwrites."""
        if self.statistics is None:
            statistics = x[0, :0]  # none, with the dtype and the device of `x`
        else:
            statistics = self.statistics[0]
        self._buffer = torch.cat([x[0], statistics], out=self._buffer)
        return self._buffer

    def _model_seed(self) -> int:
        """Return the seed of the model's random numbers, for example of dropout. All gradients of a step share it."""
        key = self._randomness("gradient noise", self._task.client, self._task.earlier_tasks, self.step + 1)
        return key.torch_seed()


class EngineContext(StackContext):
    """The context of a stack whose gradients an engine computes."""

    closed_form: ClosedForm | None = None
    """Computes the inputs of all layers, for optimizers that need them. None if not all layers are linear."""

    def __init__(
        self, tasks: Sequence[TaskInput], batches: StackBatches, randomness: Randomness, device: torch.device,
        engine: Engine,
    ) -> None:  # fmt: skip
        super().__init__(tasks, batches, randomness, device)
        self._engine = engine

    @override
    def batches(self) -> Iterator[Batch]:
        for step, batch in self._until_last_step(self._stack_batches.batches(self._downloaded)):
            self.step = step
            self.running = self.step_losses.rows_in_step = batch.client_count
            self._batch = batch
            yield batch
        self.running = len(self.clients)

    @override
    def rows_in(self, batch: Any) -> int:
        count: int = batch.client_count
        return count

    @override
    def _positions_in(self, batch: Any, row: int) -> Integers:
        if self._engine.examples_of is None or row >= batch.client_count:
            return np.empty(0, dtype=np.int64)
        is_padding = (batch.scale[row, :, 0] == 0).cpu().numpy()
        used = batch.examples[row].cpu().numpy()[~is_padding]  # positions in the data set
        all_examples = self._engine.examples_of(self.clients[row : row + 1]).numpy()
        # Find each used example among those of the client, which need not be sorted.
        order = np.argsort(all_examples)
        positions: Integers = order[np.searchsorted(all_examples, used, sorter=order)]
        return positions

    @override
    def grad(self, x: Tensor, batch: Any = None) -> Tensor:
        if not is_aligned(x):  # engines need rows that are aligned in memory, and a rule may pass any tensor
            x = aligned_stack(len(x), x).copy_(x)
        gradient = aligned_stack(len(x), x)
        if batch is None:
            self._full_gradient(x, gradient, self.clients, slice(None))
        else:
            self._engine.gradient(x, batch, gradient)
            gradient[batch.client_count :].zero_()
        return gradient

    @override
    def grad_of_part(self, x: Tensor, client: int, begin: int, end: int) -> Tensor:
        x, gradient = aligned_stack(len(x), x).copy_(x), aligned_stack(len(x), x)
        self._full_gradient(x, gradient, np.full(len(x), client), slice(begin, end))
        return gradient

    def _full_gradient(self, x: Tensor, out: Tensor, clients: Integers, part: slice) -> None:
        """Write the gradient over a part of each client's examples into ``out [n, d]``; zero if it has none there."""
        out.zero_()
        if self._engine.examples_of is None:
            return
        for row in range(len(clients)):
            examples = moved(self._engine.examples_of(clients[row : row + 1])[part], x.device)
            if len(examples):
                batch = Batch(examples.unsqueeze(0), x.new_full((1, len(examples), 1), 1.0 / len(examples)))
                with collecting(None):  # this loss is not that of a step
                    self._engine.gradient(x[row : row + 1], batch, out[row : row + 1])

    @override
    def layer_inputs(self, x: Tensor) -> Sequence[LayerInputs]:
        if self.closed_form is None:
            return super().layer_inputs(x)
        return self.closed_form.mean_inputs(x, self._batch)

    @override
    def descend(self, x: Tensor, batch: Batch) -> None:
        self._engine.descend(x, batch, self.lr)

    @property
    def kernel(self) -> NativeEngine | None:
        """The engine, if it is the C kernel."""
        if isinstance(self._engine, NativeEngine):
            return self._engine
        return None

    def example_blocks(self, x: Tensor) -> Iterable[Block]:
        """Return the examples of all steps, for one call of the kernel that trains ``x [n, d]``."""
        self.step_losses.rows_in_step = len(x)  # C adds the loss of each of these steps
        batches = self._stack_batches
        if self.steps[0] != batches.steps[0]:  # the rule has changed `steps`
            batches = batches.first_steps(max(math.ceil(self.steps[0]), 0))
            self._set_made_steps(int(batches.steps[0]))
        return batches.blocks(x)
