"""The total computation of a run's clients, in gradients of single examples."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from fedsim.client.work import LOSSES_IN_GRADIENT, Work
from fedsim.problems import Problem
from fedsim.training.interfaces import ProblemWithTrainer


def counts_computation(problem: Problem) -> bool:
    """Return False for a problem whose own code trains the clients, such as a Flower app."""
    return not isinstance(problem, ProblemWithTrainer)


def example_gradients(works: Iterable[Work]) -> float:
    """Return how many gradients of one example the passes of the model are worth. Other arithmetic is left out."""
    total = 0.0
    for kind, _, examples, _ in works:
        total += examples / LOSSES_IN_GRADIENT if kind == "loss" else examples
    return total


@dataclass(slots=True)
class Computation:
    """Sums of :func:`example_gradients`."""

    ended: float = 0.0
    """That of closed tasks, also the part that lost ones have made, and that of the losses which clients report."""
    of_updates: float = 0.0
    """That of the tasks whose updates have arrived."""
    reports: list[tuple[int, float]] = field(default_factory=list)
    """The losses that ``ended`` lacks: when the last one of each selection arrives (ns), and their computation."""

    def add_losses(self, examples: int, now: int, arrive_at: int) -> None:
        """Add the forward passes for a selection of clients. They count when all losses have arrived."""
        self.ended += sum(computation for time, computation in self.reports if time <= now)
        self.reports = [each for each in self.reports if each[0] > now]
        self.reports.append((arrive_at, examples / LOSSES_IN_GRADIENT))

    def until(self, now: int) -> float:
        """Return the total without that of open tasks."""
        return self.ended + sum(computation for time, computation in self.reports if time <= now)
