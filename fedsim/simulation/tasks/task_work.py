"""What tasks compute: the work that their local rules declare, and the further passes that were counted.

The time of a task follows from it, and so does the run's total of computation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import LocalSGD, PlannedTask
from fedsim.client.passes import Passes
from fedsim.core.vectors import Layout
from fedsim.simulation.state.computation import example_gradients
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.simulation.state.run_state import ClientStates, RunState
from fedsim.simulation.tasks.further_passes import Counted, FurtherPasses
from fedsim.simulation.tasks.task_flops import TaskFlops, declared_work


class TaskWork:
    """Sets ``computation``, ``further_gradients`` and ``timed_examples`` of tasks.

    Args:
        sim: the run, which is not stored.
        client_states: the tensors that clients keep between their tasks.
        narrow_layouts: the tensors of the jobs that do not train the whole model.
    """

    def __init__(self, sim: RunState, client_states: ClientStates, narrow_layouts: Mapping[str, Layout]) -> None:
        jobs = sim.strategy.jobs
        self._client_states, self._narrow_layouts = client_states, narrow_layouts
        self.further = FurtherPasses(jobs, sim.system.compute.counts_flops)
        self.trial_step: Callable[[LocalSGD], Passes | None] | None = None
        """Counts the passes of a rule without a task; None in a run that has no examples for this."""
        self._of_trial_step: dict[str, Passes | None] = {}
        self._usual: dict[str, tuple[object, NDArray[np.float64]]] = {}
        """The last result of :meth:`usual_further_gradients` by job, after the values on which it depends."""
        declaring = {job for job, rule in jobs.items() if rule.redefines(LocalSGD, "planned_work", "extra_gradients")}
        self._plain_jobs = jobs.keys() - declaring - self.further.jobs
        """Jobs whose only work is the gradients of their steps."""

    def start(
        self, sim: RunState, tasks: Sequence[LiveTask], flops: TaskFlops | None, train_now: Callable[[LiveTask], None]
    ) -> None:
        """Set the work of tasks of one job that start now; ``train_now`` trains a task as a trial."""
        job = tasks[0].arguments.job
        if flops is None and job in self._plain_jobs:  # the usual case, which needs no call of the rule
            for task in tasks:
                task.computation = task.samples * task.gradients_per_step * task.work
            return
        if job in self.further.jobs:
            self.further.note_start(job)
            if job not in self.further.expected:
                self._try_first(sim, tasks, flops, train_now)
        for task in tasks:
            if task.declared is None:  # otherwise it was the trial
                self.charge(sim, task, _message_of(task), flops)

    def _try_first(
        self, sim: RunState, tasks: Sequence[LiveTask], flops: TaskFlops | None, train_now: Callable[[LiveTask], None]
    ) -> None:
        """Train tasks, those with steps first, until the passes of one are known. A task may fail, or be empty."""
        for task in sorted(tasks, key=lambda task: not task.steps):
            message = _message_of(task)
            if task.result is None:
                train_now(task)
            if task.result is not None and task.result.passes is not None:
                self.charge(sim, task, message, flops)
                self.note_passes(sim, task, task.result.passes)
                self.further.note_start(task.arguments.job)
                return

    def note_passes(self, sim: RunState, task: LiveTask, passes: Passes) -> None:
        """Give a task the computation of its counted passes, and let later tasks of its job expect them."""
        job = task.arguments.job
        if task.declared is not None:
            planned = self._planned(sim, task, {}, None)
            further = self.further.of_task(passes, planned, task.declared, job, sim.strategy.jobs[job])
            task.computation = example_gradients([*task.declared, *further.work]) * task.work
            self.further.note_arrival(job, Counted(passes, task.steps, bool(further.work or further.gradients)))

    def _planned(
        self, sim: RunState, task: LiveTask, message: Mapping[str, Tensor], flops: TaskFlops | None
    ) -> PlannedTask:
        has_state = self._client_states.held(task.client) is not self._client_states.initial
        return PlannedTask(
            task.client, sim.samples.item(task.client), task.steps, task.samples, task.gradients_per_step,
            task.extra_gradients, self._layout(sim, task.arguments.job, flops), message, has_state,
        )  # fmt: skip

    def charge(self, sim: RunState, task: LiveTask, message: Mapping[str, Tensor], flops: TaskFlops | None) -> None:
        """Set the work of a task. Its further passes are its own if it is trained, and otherwise the expected ones."""
        job = task.arguments.job
        rule, planned = sim.strategy.jobs[job], self._planned(sim, task, message, flops)
        works = declared_work(rule, planned)
        if job in self.further.jobs:
            task.declared = tuple(works)
            own = None if task.result is None else task.result.passes
            if passes := own or self.further.expected.get(job):
                further = self.further.of_task(passes, planned, works, job, rule)
                works, task.further_gradients = [*works, *further.work], further.gradients
        task.computation = example_gradients(works) * task.work
        if flops is not None:
            task.timed_examples = flops.of_task(works, planned, job) / flops.unit.training

    def _layout(self, sim: RunState, job: str, flops: TaskFlops | None) -> Layout:
        if job in self._narrow_layouts:
            return self._narrow_layouts[job]
        return sim.layout if flops is None else flops.layout

    def usual_further_gradients(self, sim: RunState, job: str, steps: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the ``further_gradients`` to expect of each client's task with these steps, ``[clients]``."""
        rule, samples = sim.strategy.jobs[job], sim.samples
        passes = self.further.next_of(job) or self._before_first_task(job, rule) or Passes()
        columns = np.broadcast_arrays(samples, steps, rule.examples(steps, samples), rule.extra_gradients(samples))
        sizes, per_step = np.stack(columns, axis=1), rule.gradients_per_step
        key = passes, per_step, rule.batch_size, sizes.tobytes()
        if job not in self._usual or self._usual[job][0] != key:  # a selection needs them for each pick
            _, clients, of_client = np.unique(sizes, axis=0, return_index=True, return_inverse=True)
            gradients, layout = [], self._layout(sim, job, None)
            for client, (count, made, examples, extra) in zip(clients.tolist(), sizes[clients].tolist(), strict=True):
                task = PlannedTask(client, count, made, examples, per_step, extra, layout, {}, has_state=True)
                gradients.append(self.further.of_task(passes, task, declared_work(rule, task), job, rule).gradients)
            self._usual[job] = key, np.array(gradients, dtype=np.float64)[of_client.reshape(-1)]
        return self._usual[job][1]

    def _before_first_task(self, job: str, rule: LocalSGD) -> Passes | None:
        if job not in self._of_trial_step and self.trial_step is not None:
            self._of_trial_step[job] = self.trial_step(rule)
        return self._of_trial_step.get(job)


def _message_of(task: LiveTask) -> Mapping[str, Tensor]:
    return {} if task.input is None else task.input.message
