"""The start of tasks.

A task is trained later than it starts. At the start, :class:`Preparation` sets its inputs, steps and bytes. The inputs
are copies, so later changes by the strategy have no effect on the training. :func:`plan_times` then computes from the
device models when the task will end.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.client import LocalSGD, TensorSpec
from fedsim.client.overrides import PLANNING_METHODS, TRAINING_METHODS
from fedsim.client.sgd import rate_of_client
from fedsim.communication import message_bytes
from fedsim.core.checks import check_number
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.randomness import Randomness
from fedsim.devices import System
from fedsim.problems.architectures import architectures_of, part_of_job, trains_part
from fedsim.problems.base import details_of
from fedsim.simulation.accounts.base import AccountedRun
from fedsim.simulation.state.live_tasks import LiveTask, whole_numbers
from fedsim.simulation.state.run_state import ClientStates, RunState, weakly
from fedsim.simulation.tasks.message_copies import MessageCopies
from fedsim.simulation.tasks.rule_changes import RuleChanges
from fedsim.simulation.tasks.submodels import Submodel
from fedsim.simulation.tasks.task_flops import TaskFlops
from fedsim.simulation.tasks.task_work import TaskWork
from fedsim.strategy import Strategy
from fedsim.training import TaskInput, TaskResult

MAXIMUM_CACHED = 10_000
"""Maximum number of entries in the cache of :class:`Preparation`."""


def untrained_payload(rule: LocalSGD, task: TaskInput, randomness: Randomness) -> dict[str, Tensor]:
    """Return :meth:`fedsim.LocalSGD.untrained_payload` for a task, with the random numbers of its training."""
    return rule.untrained_payload(
        task.start, task.message, task.state, lambda purpose: randomness(purpose, task.client, task.earlier_tasks)
    )


def log_made_steps(sim: RunState, task: LiveTask, steps: int, is_timed: bool = False) -> None:
    """Replace a task's planned steps and examples by those that it has made. ``is_timed`` if a node has trained it."""
    rule = sim.strategy.jobs[task.arguments.job]
    if steps < task.steps and not (is_timed or rule.trains_at_dispatch):
        raise ConfigError(
            f"local: {type(rule).__name__} has lowered ctx.steps from {task.steps} to {steps}, but the task has taken "
            "the time of all; set trains_at_dispatch = True in its class"
        )
    task.steps = steps
    task.samples = rule.examples(np.array([steps]), sim.samples[[task.client]]).item()


class Preparation:
    """Sets the inputs, steps, examples, bytes and computation of tasks that start.

    Args:
        sim: state of the run, such as its model, channel and strategy.
        client_states: the tensors that clients keep between their tasks.
    """

    def __init__(self, sim: AccountedRun, client_states: ClientStates) -> None:
        self.sim, self.client_states = weakly(sim), client_states
        layout, jobs = sim.layout, sim.strategy.jobs
        self.rule_changes = RuleChanges(sim.strategy)
        self.narrowings = {job: part_of_job(sim.problem, rule) for job, rule in jobs.items() if trains_part(rule)}
        """The models of the jobs that do not train the whole one."""
        self.architecture_of = sim.architecture_of if architectures_of(sim.problem) else None
        self.work = dict.fromkeys(jobs, 1.0) | {job: each.work for job, each in self.narrowings.items()}
        """``LiveTask.work`` by job."""
        self.flops: TaskFlops | None = None
        """Gives tasks their ``timed_examples``; None unless time follows from FLOPs."""
        narrow_layouts = {job: each.layout for job, each in self.narrowings.items()}
        self.task_work = TaskWork(sim, client_states, narrow_layouts)
        self._layouts = dict.fromkeys(jobs, layout) | narrow_layouts
        self.specs = {job: rule.payload_spec(self._layouts[job]) for job, rule in jobs.items()}
        """Names, shapes and dtypes of the tensors that clients upload, by job."""
        self.known_results: dict[str, TaskResult] = {}
        """For jobs that have nothing to train, because the model is empty: the result that all their tasks share."""
        if not sim.problem.trains and layout.size == 0:
            for job, rule in jobs.items():
                # A user's rule may compute something even without a model.
                computes = rule.redefines(LocalSGD, *TRAINING_METHODS, "rate", "payload_spec", "initial_state")
                if not (rule.keep_model or computes):
                    self.known_results[job] = TaskResult({rule.uploads: layout.zeros()}, {}, 0, group_size=0)
        self.started = np.zeros(sim.clients, dtype=np.int64)
        """Number of tasks that each client has started."""
        channels = {job: sim.channel.resized(each.layout) for job, each in self.narrowings.items()}
        self._up_bytes = {
            job: channels.get(job, sim.channel).update_bytes(spec.values()) for job, spec in self.specs.items()
        }
        self._sends_messages = sim.strategy.redefines(Strategy, "message")
        self._standard_jobs = {job for job, rule in jobs.items() if not rule.redefines(LocalSGD, *PLANNING_METHODS)}
        """Jobs whose rule inherits the methods for learning rate, steps and examples, so that these need no check."""
        self._steps_cache: dict[tuple[object, ...], tuple[int, int]] = {}
        """Results of :meth:`_steps_and_samples` for jobs in ``_standard_jobs``, by settings of the rule, number of the
        client's examples, and requested steps."""

    def note_rules(self) -> None:
        """Count changes of the local rules from now on, because the pool has just got them."""
        self.rule_changes = RuleChanges(self.sim.strategy)

    def prepare(self, tasks: Sequence[LiveTask], train_now: Callable[[LiveTask], None]) -> None:
        """Prepare all tasks that start in one instant.

        Args:
            tasks: the tasks.
            train_now: a function that trains a task, for the trial of a rule's passes. If the rule chooses the steps
                while it trains (``trains_at_dispatch``), it also sets these.
        """
        copies = MessageCopies()
        self.rule_changes.update(self.sim)
        rules = self.sim.strategy.jobs
        for job, rule in rules.items():
            of_job = tasks if len(rules) == 1 else [task for task in tasks if task.arguments.job == job]
            if not of_job:
                continue
            self._set_steps(of_job, job, rule)
            for call in self.sim.accounts.on_tasks_start:
                call(self.sim, of_job)
            self._set_inputs(of_job, job, rule, copies)
            if rule.trains_at_dispatch:
                for task in of_job:
                    train_now(task)
            if rule.sent_by_class:
                self._leave_out_absent_classes(of_job, job, rule)
            self.task_work.start(self.sim, of_job, self.flops, train_now)
        if self._sends_messages:
            self.rule_changes.check_after_messages(self.sim)

    def _leave_out_absent_classes(self, tasks: Sequence[LiveTask], job: str, rule: LocalSGD) -> None:
        """Take the rows of the classes that a client lacks out of the size of its upload."""
        absent = details_of(self.sim.problem).absent_classes()
        assert absent is not None
        specs = [self.specs[job][name] for name in rule.sent_by_class]
        row_bytes = sum(math.prod(shape[1:]) * dtype.itemsize for shape, dtype in specs)
        for task in tasks:
            if task.arguments.transfer:
                task.up_bytes -= absent(task.client) * row_bytes

    def _set_inputs(self, tasks: Sequence[LiveTask], job: str, rule: LocalSGD, copies: MessageCopies) -> None:
        """Set the inputs and bytes of tasks of one job."""
        sim, known_result, gradients = self.sim, self.known_results.get(job), rule.gradients_per_step
        rates = [0.0] * len(tasks) if known_result is not None else self._rates(tasks, job, rule)
        narrowing, layout, work = self.narrowings.get(job), self._layouts[job], self.work[job]
        for task, rate in zip(tasks, rates, strict=True):
            client, arguments = task.client, task.arguments
            task.earlier_tasks = earlier_tasks = self.started.item(client)
            self.started[client] = earlier_tasks + 1
            task.gradients_per_step, task.work = gradients, work
            message = self._message(task, copies) if self._sends_messages else {}
            if task.start_model is None:
                start, model_bytes = sim.channel.download(client, sim.current, sim._version)
            else:
                start, model_bytes, task.start_model = task.start_model, sim.channel.full_bytes, None
            part = None if narrowing is None else Submodel.chosen_for(sim, narrowing, task.view())
            if part is not None:
                task.units, model_bytes = part.units, layout.nbytes
                start, message = start[part.positions], part.cut(message)
            if arguments.transfer:
                task.down_bytes = model_bytes if arguments.send_start else 0
                task.up_bytes = self._up_bytes[job]
                if message:
                    specs = [TensorSpec(tuple(x.shape), x.dtype) for x in message.values()]
                    task.down_bytes += message_bytes(specs, layout)
            if known_result is not None:
                task.result = known_result
                continue
            if arguments.transfer and sim.channel.handles_updates:
                task.downloaded = start
            if sim.channel.attackers:
                task.round = sim.round
            state = self.client_states.held(client)
            state = {name: x for name, x in state.items() if name not in rule.write_only_state}
            state = state if part is None else part.cut(state)
            numbers = self.rule_changes.numbers[job]
            task.input = TaskInput(
                task.id, client, earlier_tasks, job, start, message, state, rate, task.steps,
                numbers=numbers, round=task.round,
            )  # fmt: skip

    def _rates(self, tasks: Sequence[LiveTask], job: str, rule: LocalSGD) -> list[float]:
        """Return the learning rate of each task."""
        if isinstance(rule.lr, list):
            rates = [rate_of_client(rule, task.client, self.sim.round) for task in tasks]
        else:
            rates = [rule.rate(self.sim.round)] * len(tasks)
        if job in self._standard_jobs:
            return rates
        return [check_number(f"{type(rule).__name__}.rate()", each, minimum=0) for each in rates]

    def _message(self, task: LiveTask, copies: MessageCopies) -> dict[str, Tensor]:
        """Return copies of the tensors that the strategy sends with a task, so that it can change the originals."""
        message = self.sim.strategy.message(self.sim, task.view())
        if not isinstance(message, Mapping) or not all(isinstance(each, Tensor) for each in message.values()):
            name = type(self.sim.strategy).__name__
            raise SimulationError(f"{name}.message() must return a dict of tensors, got {message!r}")
        return {name: copies.of(name, tensor) for name, tensor in message.items()}

    def _set_steps(self, tasks: Sequence[LiveTask], job: str, rule: LocalSGD) -> None:
        """Set how many local steps each task makes and how many examples it processes."""
        if job not in self._standard_jobs or isinstance(rule.steps, list) or isinstance(rule.epochs, list):
            extra_gradients = rule.extra_gradients(self.sim.samples[[task.client for task in tasks]]).tolist()
            for task, (steps, samples), extra in zip(
                tasks, self._steps_and_samples(tasks, rule), extra_gradients, strict=True
            ):
                task.steps, task.samples, task.extra_gradients = steps, samples, extra
            return
        for task in tasks:
            size = self.sim.samples.item(task.client)
            key = rule.steps, rule.epochs, rule.batch_size, rule.drop_last, size, task.steps
            known = self._steps_cache.get(key)
            if known is None:
                if len(self._steps_cache) == MAXIMUM_CACHED:
                    self._steps_cache.clear()
                known = self._steps_cache[key] = self._steps_and_samples([task], rule)[0]
            task.steps, task.samples = known

    def _steps_and_samples(self, tasks: Sequence[LiveTask], rule: LocalSGD) -> list[tuple[int, int]]:
        """Return the number of local steps and of examples of each task.

        Raises:
            SimulationError: if the rule's ``local_steps`` returns anything but whole numbers >= 0.
        """
        clients = np.array([task.client for task in tasks])
        samples, requested = self.sim.samples[clients], np.array([task.steps for task in tasks])
        returned: Any = rule.local_steps(clients, samples)
        try:
            rule_steps = np.broadcast_to(whole_numbers("steps", returned), len(clients))
            valid = rule_steps.min() >= 0
        except (TypeError, ValueError):
            valid = False
        if not valid:
            name = type(rule).__name__
            raise SimulationError(f"{name}.local_steps() must give whole numbers >= 0, one per client, got {returned}")
        steps = np.where(samples == 0, 0, np.where(requested < 0, rule_steps, requested))
        return list(zip(steps.tolist(), rule.examples(steps, samples).tolist(), strict=True))


def timed_steps(task: LiveTask, system: System) -> Any:
    """Return the number of steps for which a task takes time. Each gradient counts as a step."""
    compute, work, extra = system.compute, task.work, task.extra_gradients + task.further_gradients
    if task.timed_examples is not None:
        gradients: Any = task.steps * task.gradients_per_step + extra
        return compute.mean_steps(task.client, gradients, task.timed_examples)
    if work == 1:  # whole steps stay whole numbers, which a user's model may need
        steps = compute.mean_steps(task.client, task.steps, task.samples)
        return steps * task.gradients_per_step + extra
    steps = compute.mean_steps(task.client, task.steps, task.samples) * work
    return steps * task.gradients_per_step + extra * work


def plan_times(
    tasks: Sequence[LiveTask], system: System, now: int, steps_of: Callable[[LiveTask, System], Any] = timed_steps
) -> None:
    """Set the planned times of tasks that start now, computed from the device models.

    Raises:
        SimulationError: for a task that would last beyond the end of the clock.
    """
    if len(tasks) <= system.maximum_one_by_one:  # computing with arrays is only faster for many tasks
        for task in tasks:
            steps = steps_of(task, system)
            durations = system.durations(task.client, task.earlier_tasks, steps, task.down_bytes, task.up_bytes)
            task.plan(now, durations)
    else:
        columns = [
            (task.client, task.earlier_tasks, steps_of(task, system), task.down_bytes, task.up_bytes) for task in tasks
        ]
        for task, durations in zip(tasks, system.durations_of_many(columns), strict=True):
            task.plan(now, durations)
