"""The pool that trains in the process of the simulation."""

from __future__ import annotations

import copy
import logging
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.checks import check_bool, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.process import return_freed_memory
from fedsim.core.process.threads import Threads, free_cores
from fedsim.core.randomness import Randomness
from fedsim.core.tensors.gpu import available_device
from fedsim.pool.base import BYTES_AT_ONCE, Pool, no_result
from fedsim.pool.job import may_run_elsewhere
from fedsim.problems import Problem
from fedsim.problems.evaluating.evaluator import Assistance
from fedsim.training import TaskInput, TaskResult, Trainer
from fedsim.training.backend import trainer_for
from fedsim.training.interfaces import stack_on_gpu
from fedsim.training.renewal import renewed_trainer
from fedsim.training.threads import ThreadedTrainer, threaded_trainer

logger = logging.getLogger("fedsim")

LONG_SECONDS, WORTHWHILE_GAIN = 60.0, 1.3
"""After this time, a run on one thread says so if workers would train it faster by this factor."""


class InlinePool(Pool):
    """Trains tasks in the process of the simulation, as soon as they are submitted.

    Args:
        group: largest number of tasks to train together; ``"auto"`` trains all tasks of a small model together, and
            those of a large one a few at a time. On a CPU this never changes results.
        device: where models are trained and evaluated: ``cpu``, ``cuda``, or one GPU such as ``cuda:1``.
        kernel: the code for linear layers on a CPU: ``native``, ``torch``, or ``auto`` for native where it is built.
        threads: largest number of threads that train and evaluate; None for the cores that this process may use, at
            most ``OMP_NUM_THREADS``. It never changes results. Very short local steps get fewer threads, which would
            mostly wait for Python's global interpreter lock. One thread reads lazily loaded examples, computes the
            metrics from a model's outputs, and makes evaluations that draw random numbers or change weights.
        fused_attention: whether a GPU may train attention by fused kernels. They need far less memory for long texts.
            The run stays deterministic if all operations of the model are.
        thread_safe: states that several threads may run your module, loss and local rule at once, each with a copy of
            the module and the rule. Without it, your code runs in threads, or as a CUDA graph, only if a check finds
            no side effects. Even with it, some runs stay in one thread, such as those with ``problem.compile`` or with
            draws from NumPy's or Python's global generator. ``run.log`` then gives the reason.
        deterministic: False leaves torch's flags for a GPU as they are, such as cuDNN's autotuning.
        graphs: whether a GPU replays gradients as CUDA graphs, for several clients at once, where the model allows it.
        server_on_gpu: whether the model, the updates and all states stay on the GPU, if all parts of the run declare
            ``works_on_any_device``.

    Raises:
        ConfigError: if a setting is wrong, the kernel is not built, or there is no GPU.
    """

    name = "inline"

    def __init__(
        self, group: int | str = "auto", device: str = "cpu", kernel: str = "auto", threads: int | None = None,
        fused_attention: bool = False, thread_safe: bool = False, deterministic: bool = True, graphs: bool = False,
        server_on_gpu: bool = False,
    ) -> None:  # fmt: skip
        super().__init__(group, device, kernel, fused_attention, deterministic, thread_safe, graphs)
        self.threads = check_optional_int("threads", threads, minimum=1, maximum=4096)
        if self.device != "cpu" and (self.threads or 1) > 1:
            raise ConfigError(f"threads={threads}: has no effect with device={self.device}; leave it out")
        if self.device != "cpu" and self.thread_safe and not self.graphs:
            raise ConfigError(
                f"thread_safe=true: has no effect with device={self.device} unless graphs=true; leave it out"
            )
        self.server_on_gpu = check_bool("server_on_gpu", server_on_gpu)
        if self.server_on_gpu and self.device == "cpu":
            raise ConfigError("server_on_gpu=true: has no effect with device=cpu; leave it out, or use device=cuda")
        self._threads = Threads()
        self._opened = self._spared_seconds = 0.0
        """When the run began, or infinity after the hint at workers; and how much time these would have saved."""
        if not may_run_elsewhere():
            available_device("device", self.device)
        self._trainer: Trainer | None = None
        self._results: dict[int, TaskResult] = {}
        """Results that the simulation has not collected yet, by task id."""

    @override
    def _assistance(self) -> Assistance:
        return replace(super()._assistance(), threads=self._threads, is_thread_safe=self.thread_safe)

    @override
    def open(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None:
        if self._trainer is not None:
            raise ConfigError("pool: this pool is in use by another run; create a pool for each run")
        if self.device.startswith("cuda"):
            available_device("pool.device", self.device)
        try:
            copied_jobs = copy.deepcopy(dict(jobs))
        except TypeError as error:  # a rule contains a lock or an open file, for example
            raise ConfigError(f"a local rule must be plain settings: {error}") from None
        self._threads.count = (self.threads or free_cores()) if self.device == "cpu" else 1
        device, kernel, flags, library = self.device, self.kernel, self._gpu_flags, self._library

        def new_trainer(problem: Problem, jobs: Mapping[str, LocalSGD]) -> Trainer:
            trainer = trainer_for(problem, jobs, randomness=randomness, device=device, kernel=kernel, flags=flags)
            trainer.multiply_by(library)
            return trainer

        if self.device == "cpu":
            self._trainer = threaded_trainer(new_trainer, problem, copied_jobs, self._threads, self.thread_safe)
        else:
            self._trainer = renewed_trainer(new_trainer, problem, copied_jobs, torch.device(self.device))
        self._opened, self._spared_seconds = time.monotonic(), 0.0
        self.how_trained = self._trainer.how_trained
        if isinstance(self._trainer, ThreadedTrainer) and (count := self._threads.count) > 1:
            reason = self._trainer.why_one_thread
            self.how_trained += f"; on one thread, because {reason}" if reason else f"; up to {count} threads at once"

    @property
    def _trains_in_stacks(self) -> bool:
        """Whether this pool is open, and trains the tasks of a group as a stack."""
        return self._trainer is not None and self._trainer.makes_stacks

    @override
    def tasks_at_once(self, model_bytes: int) -> int | None:
        if self.device != "cpu" and self._trains_in_stacks:
            return stack_on_gpu(model_bytes)
        # A stack of one task may be computed with a second row, see `SingleAsPair`.
        for_one = max(2 if self._trains_in_stacks else 1, BYTES_AT_ONCE // model_bytes)
        return for_one * self._trainer.threads_in_memory() if isinstance(self._trainer, ThreadedTrainer) else for_one

    @override
    def submit(self, tasks: Sequence[TaskInput]) -> None:
        assert self._trainer is not None, "submit before open"
        size = self.group if isinstance(self.group, int) else max(len(tasks), 1)
        started = time.monotonic()
        for first in range(0, len(tasks), size):
            group = tasks[first : first + size]
            for task, result in zip(group, self._trainer.train(group), strict=True):
                self._results[task.id] = result
        is_threaded = isinstance(self._trainer, ThreadedTrainer) and not self._trainer.why_one_thread
        if self._threads.count > 1 and tasks and not is_threaded:
            self._hint_at_workers(time.monotonic() - started, len(tasks), tasks[0].start.nbytes)

    def _hint_at_workers(self, seconds: float, tasks: int, model_bytes: int) -> None:
        """Count the time for which one thread has trained some tasks. A long run says once what workers would gain."""
        cores = min(self._threads.count, free_cores())
        # Tasks of a large model come a few at a time, and a pool with workers would get more.
        workers = cores if tasks >= BYTES_AT_ONCE // max(model_bytes, 1) else min(cores, tasks)
        self._spared_seconds += seconds * (1 - 1 / workers)
        total = time.monotonic() - self._opened
        if total >= LONG_SECONDS and (gain := total / (total - self._spared_seconds)) >= WORTHWHILE_GAIN:
            self._opened = math.inf
            reason = statement = ""
            if isinstance(self._trainer, ThreadedTrainer):
                reason = f", because {self._trainer.why_one_thread}"
                if self._trainer.needs_statement:
                    statement = ", or pool.thread_safe=true if your module, loss and rule are safe for threads"
            logger.warning(
                "this model or local rule is trained on one of %d cores%s; for the same results, by estimate up to "
                "%.1f times as fast, set pool=ray%s", cores, reason, gain, statement,
            )  # fmt: skip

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
        self._threads.close()
        self._results.clear()
        return_freed_memory()
