"""The inputs and results of tasks."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from torch import Tensor

from fedsim.client.numbers import Numbers
from fedsim.client.passes import Passes
from fedsim.core.errors import ConfigError, TaskError


@dataclass(slots=True)
class TaskInput:
    """Everything that the training of one task needs, except the client's data.

    The tensors belong to the simulation, and other tasks may use the same tensors: training must not write to them.
    """

    id: int
    client: int
    """Id of the client."""
    earlier_tasks: int
    """How many tasks the client had before this one. With the client's id, it determines the task's random numbers."""
    job: str
    """Name of the local rule that trains the task."""
    start: Tensor
    """``[d]``: the parameters that the client downloaded, with ``d`` the size of the model."""
    message: dict[str, Tensor]
    """Further tensors that the client downloaded."""
    state: dict[str, Tensor]
    """The client's state: tensors that it has kept from earlier tasks."""
    lr: float
    """Learning rate."""
    steps: int
    """Number of local steps."""
    numbers: Numbers = field(default=(), kw_only=True)
    """The numbers of the local rule that the strategy has changed since the pool got the rule."""
    is_strict: bool = field(default=True, kw_only=True)
    """False if the run has given up torch's strict mode, see :mod:`fedsim.training.determinism`."""
    round: int = field(default=0, kw_only=True)
    """Number of rounds that were completed when the task started; only set in runs with attackers."""


class Measurements(NamedTuple):
    """Examples and traffic of a task, for clients that decide during the training, such as those of a Flower app."""

    samples: int
    """Number of training examples that the client processed."""
    down_bytes: int
    up_bytes: int
    waited: int = 0
    """Nanoseconds of virtual time that the client waited in addition to its local steps."""


@dataclass(slots=True)
class TaskResult:
    """What the training of one task produces."""

    payload: dict[str, Tensor]
    """The tensors to upload."""
    state: dict[str, Tensor]
    """The client's state after the task. The simulation stores it if the strategy uses the update."""
    steps: int
    """Number of local steps that were made."""
    group_size: int = 1
    """How many tasks were trained together, this one included."""
    finite: bool | None = None
    """True if the payload has been found to hold finite numbers only; otherwise the payload must still be checked."""
    error: TaskError | None = None
    """The exception that client code raised. The simulation raises it at the time at which the update would arrive. If
    the task is cancelled before, the exception has no effect."""
    measured: Measurements | None = None
    """Examples and traffic of the task; None if the simulation has computed them before the training."""
    loss: float | None = field(default=None, kw_only=True)  # the fields of subclasses keep their positions
    """The mean loss of the mini-batches, each before its step; None if it is not known."""
    is_update: bool = field(default=True, kw_only=True)
    """False if the reply is no result of local training, such as that to a Flower app's evaluation or query."""
    warning: str = field(default="", kw_only=True)
    """What the trial of the local rule has found. The run shows it once."""
    logged: tuple[str, ...] = field(default=(), kw_only=True)
    """The warnings that a Ray worker has logged while it trained the task's group. The driver repeats them."""
    special_cases: tuple[str, ...] = field(default=(), kw_only=True)
    """The :mod:`~fedsim.core.records.special_cases` that the trainer has met."""
    passes: Passes | None = field(default=None, kw_only=True)
    """The passes of the model that the rule has requested; None if they were not counted."""
    raised_steps: float | None = field(default=None, kw_only=True)
    """The rule's ``ctx.steps``, if it has raised them. They were not made, so the run must not use the update."""

    def check_steps(self, rule: object) -> None:
        """Raise a :class:`ConfigError` if the local rule has asked for more steps than the task has."""
        if self.raised_steps is not None:
            raise ConfigError(
                f"local: {type(rule).__name__} has raised ctx.steps from {self.steps} to {self.raised_steps:g}, which "
                "adds no steps; set local.steps to the largest number, and only lower ctx.steps, as with np.minimum "
                "and trains_at_dispatch = True"
            )


def out_of_memory_message(tasks: int) -> str:
    """Return the error message for memory that ran out while ``tasks`` tasks were trained together."""
    if tasks == 1:
        return "out of memory: one task alone does not fit"
    return f"out of memory training {tasks} tasks together, try pool.group={tasks // 2}"
