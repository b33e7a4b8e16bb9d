"""Trains the tasks of a group in several threads, where no code could notice it.

A result depends neither on the other tasks of its group nor on the trainer, so each thread has a trainer of its own.
Threads only run at the same time inside torch and the C kernel. Small steps would mostly wait for Python's lock, so the
number of threads grows with the multiplications between two calls from Python.

Code on these paths must not write to shared objects. ``seeded`` seeds a generator of the thread, and the calling thread
reads lazy examples for all. If a global generator is used all the same, one thread does the work again.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import PurePath
from types import NoneType
from typing import cast

import numpy as np
import torch
from torch import Tensor, nn
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.client.sgd import has_stateless_sgd
from fedsim.communication.example_privacy import PrivateSteps
from fedsim.core.errors import error_text, warn_once
from fedsim.core.process.threads import Threads
from fedsim.core.randomness import has_drawn, seeded
from fedsim.core.settings.torch_optimizers import torch_optimizers
from fedsim.core.tensors.thread_generator import (
    BACKWARD_DRAWS,
    can_have_own_generator,
    own_generator,
    without_checkpoints,
)
from fedsim.core.user_code.walking import each_once
from fedsim.core.vectors import Layout, same_values
from fedsim.optimizers import TorchOptimizer
from fedsim.problems import Problem
from fedsim.problems.architectures import each_model
from fedsim.problems.gradients.copy_trial import difference
from fedsim.problems.supervised import Supervised
from fedsim.problems.uses.copy_faults import fault_of_copies, trial_of
from fedsim.problems.uses.trainer_copies import thread_use_of
from fedsim.training.by_job import TrainerByJob
from fedsim.training.interfaces import Trainer
from fedsim.training.native import NativeEngine
from fedsim.training.tasks import TaskInput, TaskResult
from fedsim.training.trainer import GroupTrainer

_Make = Callable[[Problem, Mapping[str, LocalSGD]], Trainer]

STACK_MULTIPLICATIONS = 2**22
"""The multiplications of forward passes that take as long as Python needs to prepare a stack or one of its steps."""

LAYER_MULTIPLICATIONS = 2**18
"""Tasks that are trained one by one keep a thread busy for every so many multiplications in a call of a layer."""

VECTORS_PER_THREAD = 10
"""Copies of the model that a thread may need: for its module, its optimizer, its steps and its results."""

_NEEDS_GLOBAL = "the model needs the global random generators, as checkpoints with dropout do"

_DISTURBS_READING = "gradient checkpoints reset the global random generator, with which lazy examples are read"


def threaded_trainer(
    make: _Make, problem: Problem, jobs: Mapping[str, LocalSGD], threads: Threads, is_thread_safe: bool = False
) -> Trainer:
    """Return ``make(problem, jobs)``, or a :class:`ThreadedTrainer` around it if there are several threads."""
    trainer = make(problem, jobs)
    if threads.count < 2 or not isinstance(trainer, (GroupTrainer, TrainerByJob)) or trainer.device.type != "cpu":
        return trainer
    if isinstance(trainer, GroupTrainer) and trainer.thread_use is not None and trainer.thread_use.features:
        problem = trainer.problem  # so that threads share the features
    return ThreadedTrainer(trainer, make, problem, jobs, threads, is_thread_safe)


_VALUES = (NoneType, int, float, str, PurePath, Tensor, np.ndarray, np.generic, torch.dtype)


def _is_plain(rule: LocalSGD) -> bool:
    """Return whether a rule consists of numbers and objects of fedsim, without modules, problems and caches."""
    return all(map(_can_be_shared, each_once([rule], _parts)))


def _can_be_shared(value: object) -> bool:
    """Return whether threads can share a value, provided that they can share its parts."""
    if isinstance(value, (*_VALUES, tuple, list)):
        return True
    packages = {kind.__module__.partition(".")[0] for kind in type(value).__mro__}
    is_own = "fedsim" in packages and packages <= {"fedsim", "builtins", "abc", "typing"}
    if not is_own or isinstance(value, (nn.Module, Problem)) or not hasattr(value, "__dict__"):
        return False
    if isinstance(value, TorchOptimizer):
        return value.make in torch_optimizers().values()
    return True


def _parts(value: object) -> Iterable[object]:
    if isinstance(value, (*_VALUES, Layout)):  # what a layout caches depends on no task
        return ()
    if isinstance(value, (tuple, list)):
        return value
    if isinstance(value, PrivateSteps):  # nor does what this object caches
        return [value.privacy]
    if isinstance(value, TorchOptimizer):
        return value._arguments().values()
    return vars(value).values()


class ThreadedTrainer(Trainer):
    """Divides each group among threads, as long as this cannot change a result.

    Args:
        trainer: the trainer of the first thread.
        make: returns a trainer for a problem and local rules.
        problem: the problem, of which each further thread gets a copy.
        jobs: the local rules, by the names of their jobs.
        threads: the threads.
        is_thread_safe: whether the user has stated that the code is safe for threads.

    Attributes:
        why_one_thread: why all tasks are trained by the calling thread; empty if they are not.
        needs_statement: whether only the user's statement is missing for threads.
    """

    def __init__(
        self, trainer: GroupTrainer | TrainerByJob, make: _Make, problem: Problem, jobs: Mapping[str, LocalSGD],
        threads: Threads, is_thread_safe: bool,
    ) -> None:  # fmt: skip
        self.how_trained, self.engines = trainer.how_trained, trainer.engines
        self.makes_stacks = trainer.makes_stacks
        self.why_one_thread, self.needs_statement = "", False
        self._trainers: list[Trainer] = [trainer]
        self._make, self._problem, self._jobs, self._threads = make, problem, jobs, threads
        self._is_thread_safe = is_thread_safe
        self._own_rule = next((rule for rule in jobs.values() if not _is_plain(rule)), None)
        self._copy: Problem | None = None
        """The problem of the second thread."""
        self._has_kernel = any(isinstance(each, NativeEngine) for each in self.engines)
        self._layout = trainer.problem.layout
        self._vector_bytes = VECTORS_PER_THREAD * self._layout.size * self._layout.dtype.itemsize
        self._check()

    def _check(self) -> None:
        """Find out what the problem and the rules need now, and whether they must stay on one thread."""
        use = self._use = thread_use_of(self._problem)
        doubt = use.doubt
        if self._own_rule is not None:
            doubt = doubt or f"the local rule {type(self._own_rule).__name__} has code or a model of its own"
        calls_module = any(rule.has_own_loss or rule.changes_examples for rule in self._jobs.values())
        is_narrow = isinstance(self._trainers[0], TrainerByJob)  # such models have hooks, for which tasks are seeded
        self._draws = use.draws or calls_module or is_narrow or self._own_rule is not None
        if use.obstacle:
            self._keep_to_one_thread(use.obstacle)
        elif doubt and not self._is_thread_safe:
            self.needs_statement = True
            self._keep_to_one_thread(doubt)

    def _keep_to_one_thread(self, reason: str) -> None:
        self.why_one_thread, self._copy = reason, None
        del self._trainers[1:]
        if self._is_thread_safe:
            warn_once(f"pool.thread_safe=true: clients are trained on one thread all the same, because {reason}")

    def threads_in_memory(self) -> int:
        """Return for how many threads the free memory has room, without their batches."""
        wanted = 1 if self.why_one_thread else self._threads.count
        return self._threads.usable(wanted, self._vector_bytes + self._use.constant_bytes)

    @override
    def trainers_of_jobs(self) -> Mapping[str, Trainer]:
        return self._trainers[0].trainers_of_jobs()  # further threads only train modules that keep nothing

    @override
    def train(self, group: Sequence[TaskInput]) -> list[TaskResult]:
        count = 1 if self.why_one_thread or len(group) < 2 else self._thread_count(group)
        if count > 1:
            self._add_trainers(count, group[0])
        if count > 1 and not self.why_one_thread:
            if (results := self._in_threads(group, count)) is not None:
                return results
            # The trial of a user's rule may have failed for the same reason.
            self._trainers[0] = self._make(self._problem, self._jobs)
        return self._trainers[0].train(group)

    def _add_trainers(self, count: int, task: TaskInput) -> None:
        """Make sure that there are ``count`` trainers with the module as it is now, or keep to one thread."""
        is_first = self._copy is None
        if self._copy is None or (not self.engines and self._problem._differs_from(self._copy)):
            del self._trainers[1:]
            self._check()
        if self._draws and not self.why_one_thread and not can_have_own_generator():
            self._keep_to_one_thread("this release of torch cannot give each thread a random generator")
        while len(self._trainers) < count and not self.why_one_thread:
            try:
                problem = self._problem._for_thread()
                jobs = self._jobs if self._own_rule is None else copy.deepcopy(self._jobs)
                trainer = self._make(problem, jobs)
            except Exception as error:  # user code may raise anything
                self._keep_to_one_thread(f"the model cannot be copied ({error_text(error).partition(chr(10))[0]})")
                return
            self._copy = problem if len(self._trainers) == 1 else self._copy
            self._trainers.append(trainer)
            if not self.engines:  # the first trainer tries whether the rule keeps values between tasks
                for job in jobs:
                    trainer.prepare_alone(replace(task, job=job, numbers=()))
        if not is_first or self._copy is None:
            return
        # A TrainerByJob trains copies on any thread, so these have been checked.
        if isinstance(self._trainers[0], GroupTrainer) and (fault := fault_of_copies(self._problem)):
            self._keep_to_one_thread(fault)
        elif self._use.doubt and not _draws_alike(cast(Supervised, self._copy)):
            self._keep_to_one_thread(_NEEDS_GLOBAL)

    def _in_threads(self, group: Sequence[TaskInput], count: int) -> list[TaskResult] | None:
        """Return the results of a group; None if it must be trained again, by one thread."""
        shares = self._shares(group, count if self.engines else len(group))
        repeated: list[object] = []
        train = partial(_train_share, draws=self._draws, reads=self._use.reads, backward_draws=repeated)
        functions = [partial(train, each) for each in self._trainers[:count]]
        with seeded(0) if self._draws else nullcontext():
            trained = self._threads.map(functions, shares, serves=self._use.reads)
            if any(_DISTURBS_READING in str(each.error) for each in chain(*trained)):
                self._keep_to_one_thread(_DISTURBS_READING)
                return None
            if self._draws and has_drawn(0, torch.device("cpu")):
                self._keep_to_one_thread("the code draws from the global generator of NumPy or Python, or seeds torch")
                return None
        if repeated:
            self._keep_to_one_thread(_NEEDS_GLOBAL)
            return None
        results: dict[int, TaskResult] = dict(zip((task.id for task in chain(*shares)), chain(*trained), strict=True))
        if any(each.error is not None and each.error.fatal for each in results.values()):
            self._keep_to_one_thread("a task has failed in threads, as it does if memory runs out")
            return None
        return [results[task.id] for task in group]

    def _batch_size(self, task: TaskInput) -> int:
        samples = int(self._problem.samples[task.client])
        return min(int(dict(task.numbers).get("batch_size", self._jobs[task.job].batch_size) or samples), samples)

    def _thread_count(self, group: Sequence[TaskInput]) -> int:
        """Return how many threads train a group faster than fewer, and fit into memory."""
        cost, sizes = self._use.cost, [self._batch_size(task) for task in group]
        assert cost is not None
        if self.engines:
            # The time is `work / threads` for the arithmetic, and `threads` times that of preparing a stack.
            in_one_call = {name: self._has_kernel and has_stateless_sgd(rule) for name, rule in self._jobs.items()}
            steps = [task.steps if in_one_call[task.job] else 1 for task in group]
            wanted = math.isqrt(int(np.dot(steps, sizes)) * self._layout.size // STACK_MULTIPLICATIONS)
        else:
            products = [self._use.multiplications(task.client) for task in group]
            wanted = int(np.dot(sizes, products)) // len(group) // cost.layers // LAYER_MULTIPLICATIONS
        at_once = min(max(sizes), getattr(self._problem, "micro_batch", None) or math.inf)
        activations = 2 * int(at_once) * cost.bytes  # the backward pass has a gradient for each output
        needed = self._vector_bytes + self._use.constant_bytes + activations
        return self._threads.usable(min(wanted, len(group)), needed)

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


def _train_share(
    trainer: Trainer, share: list[TaskInput], draws: bool, reads: bool, backward_draws: list[object]
) -> list[TaskResult]:
    token = BACKWARD_DRAWS.set(backward_draws)
    try:
        with (
            own_generator() if draws else nullcontext(),
            without_checkpoints(_DISTURBS_READING) if reads else nullcontext(),
        ):
            return trainer.train(share)
    finally:
        BACKWARD_DRAWS.reset(token)


def _draws_alike(problem: Supervised) -> bool:
    """Return whether a gradient draws the same numbers from a thread's generator as from the global one.

    It does not if code saves and restores torch's generator, which leaves no trace in it.
    """
    for own, _ in each_model(problem):
        client, start, gradients, trials = int(own.samples.argmax()), own.initial(), [], []
        x = start if own.sharing is None else own.sharing.whole(start)
        batch = torch.arange(min(2, int(own.samples[client])))
        try:
            for context in (nullcontext, own_generator):
                with seeded(0), context():
                    trials.append(trial_of(own))
                with seeded(0), context():
                    gradients.append(own.gradient(x.clone(), client, batch, 0))
        except Exception:  # the error comes again in training, where it gets its message
            continue
        if not same_values(*gradients) or difference(trials[0], trials[1]):
            return False
    return True
