"""The passes of the model that tasks make beyond those that their local rules declare.

A task's time is needed before it is trained. So the first task of a job is trained at its start, as a trial whose
result is kept. Later tasks are charged the mean passes of the tasks that have arrived since the job's last start.
Arrivals follow virtual time, so the times are the same with every pool.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from fedsim.client import LocalSGD, PlannedTask, Work
from fedsim.client.passes import FLOP_DECLARATIONS, Passes, needs_counting, undeclared_classes
from fedsim.client.work import LOSSES_IN_GRADIENT

_ROUNDING = 1e-9
"""A difference below this share of the counted passes is a rounding error."""


class Further(NamedTuple):
    """What a task computes beyond the declaration of its rule."""

    work: Sequence[Work] = ()
    """The passes, for times that follow from FLOPs."""
    gradients: float = 0
    """The number of mini-batch gradients that take as long, for times that are given per step."""


class Counted(NamedTuple):
    """A task that has been trained."""

    passes: Passes
    steps: int
    exceeds_declaration: bool


class FurtherPasses:
    """The expected passes of the jobs whose rules may make more than they declare.

    Args:
        jobs: the local rules by the names of their jobs.
        counts_flops: whether time follows from FLOPs.
    """

    def __init__(self, jobs: Mapping[str, LocalSGD], counts_flops: bool) -> None:
        self.jobs = {job for job, rule in jobs.items() if needs_counting(rule)}
        """The jobs whose passes are counted."""
        self._untimed: set[str] = set()
        """Those with a ``planned_work`` that would take no time, because time is given per step."""
        if counts_flops:
            self.jobs = {job for job in self.jobs if needs_counting(jobs[job], FLOP_DECLARATIONS)}
        else:
            self._untimed = {job for job in self.jobs if _plans_untimed_work(jobs[job])}
        self.expected: dict[str, Passes] = {}
        """The passes with which the last tasks of each job have started."""
        self._arrived: dict[str, list[Counted]] = {}
        """The tasks that have arrived since then."""

    def note_arrival(self, job: str, task: Counted) -> None:
        """Note a task whose update arrives now."""
        self._arrived.setdefault(job, []).append(task)

    def next_of(self, job: str) -> Passes | None:
        """Return the passes to expect of a task that starts now; None if no task of the job has been counted."""
        arrived = self._arrived.get(job)
        if not arrived:
            return self.expected.get(job)
        if not any(each.exceeds_declaration for each in arrived):  # which may differ from task to task
            return Passes()
        all_steps = sum(each.steps for each in arrived)
        if not all_steps and job in self.expected:  # such tasks show nothing about a step
            gradients, losses = self.expected[job][:2]
        else:
            gradients = sum(each.passes.gradients * each.steps for each in arrived) / max(all_steps, 1)
            losses = sum(each.passes.losses * each.steps for each in arrived) / max(all_steps, 1)
        full_gradients = sum(each.passes.full_gradients for each in arrived) / len(arrived)
        full_losses = sum(each.passes.full_losses for each in arrived) / len(arrived)
        return Passes(gradients, losses, full_gradients, full_losses)

    def note_start(self, job: str) -> None:
        """Update :attr:`expected` for tasks that start now."""
        if job in self._arrived and (passes := self.next_of(job)) is not None:
            self.expected[job] = passes
            del self._arrived[job]

    def of_task(self, passes: Passes, task: PlannedTask, declared: Sequence[Work], job: str, rule: LocalSGD) -> Further:
        """Return by how much some passes exceed the ``declared`` work of a task. A declaration is never lowered."""

        def mini_batches(work: Work) -> float:
            if not (work.batches and rule.batch_size):
                return work.batches
            return work.batches * max(1, math.ceil(work.examples / work.batches / rule.batch_size - _ROUNDING))

        counted = passes.work_in(task)
        batches = _excess(counted, declared, lambda work: work.batches)
        examples = _excess(counted, declared, lambda work: work.examples)
        work = [Work(kind, batches[kind], count) for kind, count in examples.items() if count]
        timed = LocalSGD.planned_work(rule, task) if job in self._untimed else declared
        steps = _excess(counted, timed, mini_batches)
        gradients = steps["gradient"] + steps["loss"] / LOSSES_IN_GRADIENT
        if math.isclose(gradients, round(gradients), rel_tol=_ROUNDING):
            gradients = round(gradients)  # whole steps stay whole numbers, which a user's compute model may need
        return Further(work, gradients)

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`."""
        return {"expected": self.expected, "arrived": self._arrived}

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`."""
        self.expected, self._arrived = snapshot["expected"], snapshot["arrived"]


def _plans_untimed_work(rule: LocalSGD) -> bool:
    """Return whether a class declares its passes only by ``planned_work``, and does not mean them to be free."""
    planning = [each for each in undeclared_classes(rule) if "planned_work" in vars(each)]
    return not all(vars(each).get("times_only_steps") for each in planning)


def _excess(counted: Sequence[Work], declared: Sequence[Work], size: Callable[[Work], float]) -> dict[str, float]:
    """Return the gradients and the forward passes that were not declared, by kind. One kind makes up for the other."""

    def totals(works: Sequence[Work]) -> tuple[float, float]:
        gradients = sum(size(each) for each in works if each.kind != "loss")
        return gradients, sum(size(each) for each in works if each.kind == "loss")

    (counted_gradients, counted_losses), (declared_gradients, declared_losses) = totals(counted), totals(declared)
    gradients, losses = counted_gradients - declared_gradients, counted_losses - declared_losses
    if gradients < 0:
        gradients, losses = 0, losses + gradients * LOSSES_IN_GRADIENT
    elif losses < 0:
        gradients, losses = gradients + losses / LOSSES_IN_GRADIENT, 0
    least = _ROUNDING * (counted_gradients + counted_losses)
    return {kind: count if count > least else 0 for kind, count in (("gradient", gradients), ("loss", losses))}
