"""The pool that trains in the process of the simulation."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence

import torch
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.errors import ConfigError
from fedsim.core.process import return_freed_memory
from fedsim.core.randomness import Randomness
from fedsim.pool.base import BYTES_AT_ONCE, Pool, no_result
from fedsim.problems import Problem
from fedsim.training import TaskInput, TaskResult, Trainer
from fedsim.training.backend import trainer_for


class InlinePool(Pool):
    """Trains tasks in the process of the simulation, as soon as they are submitted.

    Args:
        group: largest number of tasks to train together; ``"auto"`` trains all tasks of a small model together, and
            those of a large one a few at a time. On a CPU this never changes results.
        device: ``cpu`` or ``cuda``.
        kernel: the code for linear layers on a CPU: ``native``, ``torch``, or ``auto`` for native where it is built.

    Raises:
        ConfigError: if a setting is wrong, the kernel is not built, or there is no GPU.
    """

    name = "inline"

    def __init__(self, group: int | str = "auto", device: str = "cpu", kernel: str = "auto") -> None:
        super().__init__(group, device, kernel)
        if self.device == "cuda" and not torch.cuda.is_available():
            raise ConfigError("device=cuda: torch finds no GPU here; use device=cpu")
        self._trainer: Trainer | None = None
        self._results: dict[int, TaskResult] = {}
        """Results that the simulation has not collected yet, by task id."""

    @override
    def open(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None:
        if self._trainer is not None:
            raise ConfigError("pool: this pool is in use by another run; create a pool for each run")
        try:
            copied_jobs = copy.deepcopy(dict(jobs))
        except TypeError as error:  # a rule contains a lock or an open file, for example
            raise ConfigError(f"a local rule must be plain settings: {error}") from None
        self._trainer = trainer_for(problem, copied_jobs, randomness, self.device, self.kernel)
        self.how_trained = self._trainer.how_trained

    @override
    def tasks_at_once(self, model_bytes: int) -> int | None:
        if self.device != "cpu":  # there the groups change the last bits
            return None
        # A stack of one task may be computed with a second row, see `SingleAsPair`.
        return max(2 if getattr(self._trainer, "engines", ()) else 1, BYTES_AT_ONCE // model_bytes)

    @override
    def submit(self, tasks: Sequence[TaskInput]) -> None:
        assert self._trainer is not None, "submit before open"
        size = self.group if isinstance(self.group, int) else max(len(tasks), 1)
        for first in range(0, len(tasks), size):
            group = tasks[first : first + size]
            for task, result in zip(group, self._trainer.train(group), strict=True):
                self._results[task.id] = result

    @override
    def ready(self, task_ids: Sequence[int]) -> dict[int, TaskResult]:
        return {task_id: self._results.pop(task_id) for task_id in task_ids if task_id in self._results}

    @override
    def result(self, task_id: int) -> TaskResult:
        if task_id not in self._results:
            raise no_result(task_id)
        return self._results.pop(task_id)

    @override
    def forget(self, task_id: int) -> None:
        self._results.pop(task_id, None)

    @override
    def close(self) -> None:
        self._trainer = None
        self._results.clear()
        return_freed_memory()
