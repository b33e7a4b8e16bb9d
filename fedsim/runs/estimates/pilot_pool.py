"""The pool of a pilot: it measures some training, and then answers with copies of earlier results.

The real pool gets the groups of the real run, so that stacks, threads and the memory are the same. Only the tasks are
shortened if a group would take too long. Virtual time does not depend on results, so with copies the run goes on
quickly, and shows how many steps its budget allows.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from typing_extensions import override

from fedsim.client import LocalSGD, TensorSpec
from fedsim.core.randomness import Randomness
from fedsim.pool.base import Pool, no_result
from fedsim.problems import Problem
from fedsim.runs.estimates.clock import seconds_when_idle
from fedsim.runs.estimates.step_times import Pass, StepTimes
from fedsim.training import TaskInput, TaskResult

KEPT_RESULTS = 3
"""How many results are copied in turn. With one, all peers would have the same model, which is evaluated only once."""


class PilotPool(Pool):
    """Stands in for an open pool. Workers train while the run waits, so that their time can be told apart.

    Args:
        pool: the pool of the run.
        specs: the tensors that each job uploads.
        seconds: how long each local rule is measured; None to train all tasks in full, as a Flower app needs.

    Attributes:
        planned: the local steps of all submitted tasks, by job.
        times: the passes of each job.
        training: the seconds for which the real pool has trained.
        copying: the seconds for which this one has copied results.
        has_errors: whether the training of a task has failed.
        has_copied: whether a result was a copy.
    """

    def __init__(self, pool: Pool, specs: Mapping[str, Mapping[str, TensorSpec]], seconds: float | None) -> None:
        self.name, self.group, self.device = pool.name, pool.group, pool.device
        self._pool, self._specs, self._is_exact = pool, specs, seconds is None
        self.planned: Counter[str] = Counter()
        self.times: dict[str, StepTimes] = defaultdict(lambda: StepTimes(math.inf if seconds is None else seconds))
        self.training = self.copying = 0.0
        self.has_errors = self.has_copied = False
        self.copies_since: float | None = None
        """The time since which all results are copies; None while tasks are trained."""
        self._results: dict[int, TaskResult] = {}
        self._whole: set[str] = set()
        """The jobs whose tasks cannot be shortened, for example because they send a number for each step."""
        self._unfinished: dict[str, Sequence[TaskInput]] = {}
        """The last group of each job, if it was shortened and there is time for further passes."""
        self._kept: dict[tuple[str, torch.Size], list[tuple[TaskResult, int]]] = defaultdict(list)
        """Results with the steps of their tasks, by job and by the size of the model, which may be narrow."""

    @override
    def open(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None:
        pass

    @override
    def tasks_at_once(self, model_bytes: int) -> int | None:
        return self._pool.tasks_at_once(model_bytes)

    @override
    def submit(self, tasks: Sequence[TaskInput]) -> None:
        began, trained = seconds_when_idle(self.device), self.training
        for job in dict.fromkeys(task.job for task in tasks):
            group = [task for task in tasks if task.job == job]
            if self._is_exact:
                self._pass(group, 1.0)
            elif self.times[job].is_complete:
                self._copy(group)
            else:
                self._measure(group)
            self.planned[job] += sum(self._results[task.id].steps for task in group)
        self.copying += seconds_when_idle(self.device) - began - (self.training - trained)

    def _measure(self, group: Sequence[TaskInput], to_end: bool = False) -> None:
        """Train a group. A shortened one is repeated until the warm-up is over, or ``to_end`` of the time."""
        times, steps = self.times[group[0].job], sum(task.steps for task in group)
        self.copies_since = None
        made = self._pass(group, times.share_of(steps))
        while made.steps < made.planned and not (self.has_errors or (times.is_complete if to_end else times.is_warm)):
            made = self._pass(group, times.share_of(steps))
        self._unfinished.pop(group[0].job, None)
        if made.steps < made.planned and not times.is_complete:
            self._unfinished[group[0].job] = group

    def finish_measuring(self) -> None:
        """Use the rest of the time on the last shortened groups. A run with a few long rounds ends before."""
        for group in list(self._unfinished.values()):
            self._measure(group, to_end=True)

    def _pass(self, group: Sequence[TaskInput], share: float) -> Pass:
        """Train a share of the steps of each task, and record the time."""
        before = self.training
        steps = self._train(group, share)
        planned = sum(self._results[task.id].steps for task in group)
        made = Pass(len(group), planned, steps, self.training - before, seconds_when_idle(self.device))
        self.times[group[0].job].add(made)
        return made

    def _train(self, group: Sequence[TaskInput], share: float) -> int:
        """Store results as if the tasks had their full length, and return the steps that were made."""
        job = group[0].job
        if job in self._whole:
            share = 1.0
        shortened = [replace(task, steps=min(task.steps, max(1, round(share * task.steps)))) for task in group]
        began = seconds_when_idle(self.device)
        self._pool.submit(shortened)
        results = [self._pool.result(task.id) for task in shortened]
        if share < 1 and not all(_fits(each, self._specs[job]) for each in results):
            self._whole.add(job)
            return self._train(group, 1.0)
        self.training += seconds_when_idle(self.device) - began
        steps = sum(result.steps for result in results)
        for task, short, result in zip(group, shortened, results, strict=True):
            self.has_errors |= result.error is not None
            kept = self._kept[task.job, task.start.shape]
            if result.error is None and len(kept) < KEPT_RESULTS and not self._is_exact:
                kept.append((_copy_of(result), short.steps))
            self._results[task.id] = _scaled(result, short.steps, task.steps)
        return steps

    def _copy(self, group: Sequence[TaskInput]) -> None:
        self.has_copied = True
        if self.copies_since is None:
            self.copies_since = seconds_when_idle(self.device)
        for task in group:
            if kept := self._kept[task.job, task.start.shape]:
                result, steps = kept[task.id % len(kept)]
                self._results[task.id] = _scaled(_copy_of(result), steps, task.steps)
            else:
                self._train([task], 0.0)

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
        pass


def _fits(result: TaskResult, spec: Mapping[str, TensorSpec]) -> bool:
    """Return whether a task has succeeded, and uploads the tensors that the server expects."""
    shapes = {name: tuple(each.shape) for name, each in result.payload.items()}
    if result.raised_steps is not None:  # the rule may only have set the steps of the whole task
        return False
    return result.error is None and shapes == {name: each.shape for name, each in spec.items()}


def _copy_of(result: TaskResult) -> TaskResult:
    """Return a result with tensors of its own, because the server may change them."""
    payload = {name: each.clone() for name, each in result.payload.items()}
    return replace(result, payload=payload, state={name: each.clone() for name, each in result.state.items()})


def _scaled(result: TaskResult, given: int, planned: int) -> TaskResult:
    """Return the result of a task with ``given`` steps as that of one with ``planned``. Some rules stop early."""
    if given == planned:
        return result
    return replace(result, steps=round(planned * result.steps / max(given, 1)))
