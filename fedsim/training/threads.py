"""Trains the tasks of a group in several threads, where no user code could notice it.

A result depends neither on the other tasks of its group nor on the trainer, so each thread has a trainer of its own.
Threads only run at the same time inside torch and the C kernel. Small steps would mostly wait for Python's lock, so the
number of threads grows with the multiplications between two calls from Python.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from pathlib import PurePath

import numpy as np
import torch
from torch import Tensor, nn
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.communication.example_privacy import PrivateSteps
from fedsim.core.process.threads import Threads
from fedsim.core.vectors import Layout
from fedsim.problems import Problem
from fedsim.problems.evaluating.evaluator import ForwardCost
from fedsim.training.by_job import TrainerByJob
from fedsim.training.interfaces import Trainer
from fedsim.training.native import NativeEngine
from fedsim.training.tasks import TaskInput, TaskResult
from fedsim.training.trainer import GroupTrainer

STACK_MULTIPLICATIONS = 2**22
"""The multiplications of forward passes that take as long as Python needs to prepare a stack or one of its steps."""

LAYER_MULTIPLICATIONS = 2**18
"""Tasks that are trained one by one keep a thread busy for every so many multiplications in a call of a layer."""

VECTORS_PER_THREAD = 10
"""Copies of the model that a thread may need: for its module, its optimizer, its steps and its results."""


def threaded_trainer(
    make: Callable[[Problem], Trainer], problem: Problem, jobs: Mapping[str, LocalSGD], threads: Threads
) -> Trainer:
    """Return ``make(problem)``, or if possible a trainer with the same results that uses threads."""
    trainer = make(problem)
    if threads.count < 2 or not isinstance(trainer, (GroupTrainer, TrainerByJob)) or trainer.device.type != "cpu":
        return trainer
    cost = problem._cost_in_threads()
    if cost is None or not all(_is_plain(rule) and not rule.has_own_loss for rule in jobs.values()):
        return trainer
    return ThreadedTrainer(trainer, lambda: make(problem._for_thread()), jobs, threads, cost)


def _is_plain(value: object, depth: int = 0) -> bool:
    """Return whether a value consists of numbers and objects of fedsim, without modules, problems and caches."""
    if value is None or isinstance(value, (int, float, str, PurePath, Tensor, np.ndarray, np.generic, torch.dtype)):
        return True
    if isinstance(value, (tuple, list)):
        return all(_is_plain(each, depth) for each in value)
    packages = {kind.__module__.partition(".")[0] for kind in type(value).__mro__}
    is_own = "fedsim" in packages and packages <= {"fedsim", "builtins", "abc", "typing"}
    if not is_own or isinstance(value, (nn.Module, Problem)) or depth > 4 or not hasattr(value, "__dict__"):
        return False
    if isinstance(value, PrivateSteps):  # what it caches, or a layout does, depends on no task
        return _is_plain(value.privacy)
    return isinstance(value, Layout) or all(_is_plain(each, depth + 1) for each in vars(value).values())


class ThreadedTrainer(Trainer):
    """Divides each group among threads.

    Args:
        trainer: the trainer of the calling thread.
        make: returns the trainer for another thread.
        jobs: the local rules, by the names of their jobs.
        threads: the threads.
        cost: the cost of one example.
    """

    def __init__(
        self, trainer: GroupTrainer | TrainerByJob, make: Callable[[], Trainer], jobs: Mapping[str, LocalSGD],
        threads: Threads, cost: ForwardCost,
    ) -> None:  # fmt: skip
        self.how_trained, self.engines = trainer.how_trained, trainer.engines
        self._trainers: list[Trainer] = [trainer]
        self._make, self._jobs, self._threads, self._cost = make, jobs, threads, cost
        self._problem = trainer.problem
        self._has_kernel = any(isinstance(each, NativeEngine) for each in self.engines)
        self._limit = threads.count
        self._vector_bytes = VECTORS_PER_THREAD * self._problem.layout.size * self._problem.layout.dtype.itemsize

    def threads_in_memory(self) -> int:
        """Return for how many threads the free memory has room, without their batches."""
        return self._threads.usable(self._limit, self._vector_bytes)

    @override
    def train(self, group: Sequence[TaskInput]) -> list[TaskResult]:
        count = self._thread_count(group) if len(group) > 1 else 1
        try:
            while len(self._trainers) < count:
                self._trainers.append(self._make())
        except Exception:  # a traced class may have an attribute that cannot be copied
            count = self._limit = len(self._trainers)
        if count == 1:
            return self._trainers[0].train(group)
        shares = self._shares(group, count if self.engines else len(group))
        trained = self._threads.map([each.train for each in self._trainers[:count]], shares)
        results: dict[int, TaskResult] = dict(zip((task.id for task in chain(*shares)), chain(*trained), strict=True))
        if any(each.error is not None and each.error.fatal for each in results.values()):  # out of memory
            del trained, results, self._trainers[1:]
            self._limit = 1
            return self._trainers[0].train(group)
        return [results[task.id] for task in group]

    def _batch_size(self, task: TaskInput) -> int:
        samples = int(self._problem.samples[task.client])
        return min(self._jobs[task.job].batch_size or samples, samples)

    def _thread_count(self, group: Sequence[TaskInput]) -> int:
        """Return how many threads train a group faster than fewer, and fit into memory."""
        cost, layout, sizes = self._cost, self._problem.layout, [self._batch_size(task) for task in group]
        if self.engines:
            # The time is `work / threads` for the arithmetic, and `threads` times that of preparing a stack.
            in_one_call = {name: self._has_kernel and rule.uses_sgd for name, rule in self._jobs.items()}
            steps = [task.steps if in_one_call[task.job] else 1 for task in group]
            wanted = math.isqrt(int(np.dot(steps, sizes)) * layout.size // STACK_MULTIPLICATIONS)
        else:
            wanted = sum(sizes) // len(group) * cost.multiplications // cost.layers // LAYER_MULTIPLICATIONS
        needed = self._vector_bytes + 2 * max(sizes) * cost.bytes  # the backward pass has a gradient for each output
        return self._threads.usable(min(wanted, len(group), self._limit), needed)

    def _shares(self, group: Sequence[TaskInput], count: int) -> list[list[TaskInput]]:
        """Divide tasks into ``count`` shares of about equal work, the one with the longest task first."""
        work = {task.id: (task.steps + 1) * (self._batch_size(task) + 1) for task in group}
        shares: list[list[TaskInput]] = [[] for _ in range(count)]
        totals = [0] * count
        for task in sorted(group, key=lambda task: -work[task.id]):
            smallest = totals.index(min(totals))
            shares[smallest].append(task)
            totals[smallest] += work[task.id]
        return shares
