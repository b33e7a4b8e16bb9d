"""The interfaces of trainers and engines."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from fedsim.core.randomness import Randomness
from fedsim.core.vectors import aligned_stack
from fedsim.problems import Problem
from fedsim.training.tasks import TaskInput, TaskResult

if TYPE_CHECKING:
    from fedsim.training.batches import Batch, ExamplesOf


class Trainer(ABC):
    """Trains groups of tasks in one process."""

    how_trained: str = "by the problem itself"
    """How clients are trained, for ``run.log``."""
    makes_stacks: bool = False
    """Whether several tasks may be trained in one stack."""

    @abstractmethod
    def train(self, group: Sequence[TaskInput]) -> list[TaskResult]:
        """Return the results of a group of tasks, in the order of the tasks.

        An exception of client code is not raised, but returned as ``error`` in the result of its task.
        """

    def prepare_alone(self, task: TaskInput) -> None:  # noqa: B027
        """Prepare for a process that trains one task at a time, so that :meth:`train` only makes the task's steps."""

    def multiply_by(self, library: str) -> None:  # noqa: B027
        """Take the run's library for large matrix products (:mod:`fedsim.core.process.products`), before any task."""

    def trainers_of_jobs(self) -> Mapping[str, Trainer]:
        """Return by job the trainer that calls a module in this process; none if there is no such trainer."""
        return {}


class ProblemWithTrainer(Problem):
    """A problem that defines how its tasks are trained, such as the clients of a Flower app."""

    @abstractmethod
    def trainer(self, randomness: Randomness, device: torch.device) -> Trainer:
        """Return the trainer of this problem's tasks.

        Raises:
            ConfigError: if the problem cannot be trained on the device.
        """


class EqualBits(Enum):
    """In which stacks an engine computes the same bits for a client, whatever other clients the stack has.

    The last bits of a matrix product depend on the order of its additions, which may depend on the size of the stack.
    """

    ANY_STACK = auto()
    """In all stacks, also in a stack of one client."""
    SEVERAL_CLIENTS = auto()
    """In all stacks of two or more clients. The results for a client alone have different bits."""
    NO_STACK = auto()
    """Only in equal stacks: the bits may depend on the size of the stack, or on the client's row in it."""


MIN_CLIENTS, MAX_CLIENTS = 2, 128
"""Limits of :meth:`Engine.max_clients` on a CPU, for very large and for very small models. On a GPU, the smallest value
is 1."""


STACK_BYTES = 2**29
"""The largest size of the parameters in a stack on a GPU. A local rule needs about eight times as much."""


def stack_on_gpu(model_bytes: int) -> int:
    """Return the largest number of clients in a stack of modules on a GPU.

    It does not depend on the free memory, because it may change the last bits of a rule's norms and sums.
    """
    return max(1, min(MAX_CLIENTS, STACK_BYTES // max(model_bytes, 1)))


class Engine(ABC):
    """Computes gradients and plain steps for a stack ``[n, d]`` of parameter vectors, one row per client.

    All tensors are on one device, and rows of a stack are aligned in memory (:func:`~fedsim.core.vectors.is_aligned`).
    """

    name: str
    """What computes the gradients, as text for ``run.log``."""
    examples_of: ExamplesOf | None
    """Looks up the examples of clients; None if nothing is trained."""
    exact: bool = True
    """Whether the trainer must ensure that a client gets the same bits in any stack. This is not required on a GPU,
    where the bits of a run may depend on the setting ``pool.group``."""
    reads_main_memory: bool = False
    """Whether the examples are in main memory. The rows of a batch then stay there, even if the stack is on a GPU."""

    def suits(self, batch_size: int) -> bool:
        """Return whether this engine is fast for batches of this size; otherwise the problem's next engine is used."""
        return True

    @abstractmethod
    def max_clients(self, batch_size: int) -> int:
        """Return the largest number of clients in a stack, for batches of this size."""

    def equal_bits(self, batch_size: int) -> EqualBits:
        """Return in which stacks a client gets the same bits, for batches of this size."""
        return EqualBits.ANY_STACK

    @abstractmethod
    def gradient(self, x: Tensor, batch: Batch, out: Tensor) -> None:
        """Write the gradient of each client's mean loss over a batch into ``out``.

        Args:
            x: parameters, ``[n, d]``.
            batch: the examples of the first ``k`` clients.
            out: memory for the gradients, ``[n, d]``; the first ``k`` rows are written.
        """

    def descend(self, x: Tensor, batch: Batch, lr: Tensor) -> None:
        """Make one step of the first ``k`` clients in place: ``x <- x - lr * gradient``.

        Args:
            x: parameters, ``[n, d]``.
            batch: the examples of the first ``k`` clients.
            lr: learning rates, ``[n, 1]``.
        """
        k = batch.client_count
        gradient = aligned_stack(k, x)
        self.gradient(x, batch, gradient)
        x[:k].addcmul_(lr[:k], gradient, value=-1.0)
