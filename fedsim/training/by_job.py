"""Trains jobs whose models have different widths or architectures, each by a trainer of its own."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.problems import Problem
from fedsim.problems.architectures import trains_part
from fedsim.problems.uses.trainer_copies import problem_of_job
from fedsim.training.interfaces import Trainer
from fedsim.training.tasks import TaskInput, TaskResult


class TrainerByJob(Trainer):
    """Gives each task to the trainer of its job. The inputs and results of a narrow job have the size of its model.

    Args:
        problem: the problem with the whole model.
        jobs: the local rules, by the names of their jobs.
        make: returns the trainer for a problem and jobs.
    """

    def __init__(
        self, problem: Problem, jobs: Mapping[str, LocalSGD], make: Callable[[Problem, dict[str, LocalSGD]], Trainer]
    ) -> None:
        self._trainers: dict[str, Trainer] = {}
        for job, given in jobs.items():
            own, rule = problem, copy.copy(given)
            if trains_part(rule):
                own, rule._narrowing, rule._architecture = problem_of_job(problem, rule), None, None
                rule.prepare(own)
            self._trainers[job] = make(own, {job: rule})
        first: Any = next(iter(self._trainers.values()))
        self.how_trained = " or ".join(dict.fromkeys(each.how_trained for each in self._trainers.values()))
        # Pools plan their threads and memory by these.
        self.problem, self.engines, self.device = first.problem, first.engines, first.device
        self.makes_stacks = first.makes_stacks

    @override
    def train(self, group: Sequence[TaskInput]) -> list[TaskResult]:
        results: dict[int, TaskResult] = {}
        for job, trainer in self._trainers.items():
            if tasks := [task for task in group if task.job == job]:
                results.update(zip((task.id for task in tasks), trainer.train(tasks), strict=True))
        return [results[task.id] for task in group]

    @override
    def multiply_by(self, library: str) -> None:
        for trainer in self._trainers.values():
            trainer.multiply_by(library)

    @override
    def trainers_of_jobs(self) -> Mapping[str, Trainer]:
        return {job: each for trainer in self._trainers.values() for job, each in trainer.trainers_of_jobs().items()}

    @override
    def prepare_alone(self, task: TaskInput) -> None:
        self._trainers[task.job].prepare_alone(task)
