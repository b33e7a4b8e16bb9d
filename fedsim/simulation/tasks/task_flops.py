"""The FLOPs of tasks: the work that their local rules state, at the costs that were counted for the model.

A ``FlopCounter`` counts the costs before the run. Compute models get the product as a number of steps.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.client import LocalSGD, PlannedTask, Work
from fedsim.client.work import KINDS
from fedsim.core.errors import SimulationError
from fedsim.core.vectors import Layout
from fedsim.devices.flop_compute import Flops
from fedsim.problems import Problem

if TYPE_CHECKING:
    from fedsim.problems.flops.counter import PassFlops
    from fedsim.problems.flops.lengths import Lengths

ModelFlops = Mapping[str, "PassFlops"]
"""The costs of a model by the kind of pass. It has ``gradient`` and ``loss``; missing kinds cost a gradient."""


@dataclass
class Counts:
    """The FLOPs of a run's models, or the outputs of their operations.

    Attributes:
        model: the costs of the run's model.
        of_jobs: those of the jobs that train another model, such as a narrower one.
        lengths: how the cost of an example depends on its length.
    """

    model: ModelFlops
    of_jobs: Mapping[str | None, ModelFlops]
    lengths: Lengths
    _of_clients: dict[int, float] = field(default_factory=dict)
    """The results of ``Lengths.of_client``. A client's examples are read when it gets its first task."""

    def of(self, work: Work, job: str | None, problem: Problem, client: int | None) -> float:
        """Return the cost of passes over the examples of a client; for None, over examples of the mean length."""
        model, length = self.of_jobs.get(job, self.model), 1.0
        if client is not None and len(self.lengths.polynomial) > 1:
            if client not in self._of_clients:
                self._of_clients[client] = self.lengths.of_client(problem, client)
            length = self._of_clients[client]
        return model.get(work.kind, model["gradient"]).of(work.batches, work.examples, length)


@dataclass
class TaskFlops:
    """Computes the FLOPs of tasks. Outputs count as the FLOPs that take as long on the client's device.

    Attributes:
        problem: the run's problem.
        layout: the tensors that a client trains in the run's model, also private ones.
        counts: the FLOPs of the models.
        at_once: the largest number of examples in a pass; None for a whole batch.
        outputs: the outputs of the models, if they take time on some device.
        weights: with ``outputs``, the cost of a FLOP and of an output for each client, ``[clients, 2]``.
        shares: with ``outputs`` and several architectures, the cost of each client's as a share of the largest one's.
    """

    problem: Problem
    layout: Layout
    counts: Counts
    at_once: int | None
    outputs: Counts | None = None
    weights: NDArray[np.float64] | None = None
    shares: NDArray[np.float64] | None = None

    @property
    def unit(self) -> Flops:
        """The operations of the run's model for one example alone."""
        return Flops(self.counts.model["gradient"].of(1, 1), self.counts.model["loss"].of(1, 1))

    def of_task(self, works: Sequence[Work], task: PlannedTask, job: str | None, is_usual: bool = False) -> float:
        """Return the FLOPs of a task of a job, or without one of the run's model. A usual task has the mean length."""
        is_pooled = task.samples != self.problem.samples.item(task.client)  # centralized training has all examples
        return sum(self._of_work(each, job, task.client, is_usual or is_pooled) for each in works)

    def of_loss(self, client: int) -> float:
        """Return the FLOPs of the loss of all examples of a client."""
        return self._of_work(Work("loss", 1, self.problem.samples.item(client)), None, client, False)

    def _of_work(self, work: Work, job: str | None, client: int, has_mean_length: bool) -> float:
        if self.at_once and work.batches:
            parts = work.batches * math.ceil(work.examples / work.batches / self.at_once)
            work = work._replace(batches=min(parts, work.examples))
        passes = work, job, self.problem, None if has_mean_length else client
        flops = work.flops + self.counts.of(*passes)
        if self.outputs is None or self.weights is None:
            return flops
        return self.weights.item(client, 0) * flops + self.weights.item(client, 1) * self.outputs.of(*passes)


def declared_work(rule: LocalSGD, task: PlannedTask) -> Sequence[Work]:
    """Return :meth:`fedsim.LocalSGD.planned_work`.

    Raises:
        SimulationError: if the rule states impossible work.
    """
    planned = rule.planned_work(task)
    if not isinstance(planned, (list, tuple)) or not all(map(_is_valid, planned)):
        raise SimulationError(
            f"{type(rule).__name__}.planned_work() must give a list of fedsim.Work with numbers >= 0 and the kinds "
            f"{', '.join(KINDS)}, got {planned}"
        )
    return planned


def _is_valid(work: object) -> bool:
    if not isinstance(work, Work):
        return False
    kind, batches, examples, flops = work
    return kind in KINDS and 0 <= batches < math.inf and 0 <= examples < math.inf and 0 <= flops < math.inf
