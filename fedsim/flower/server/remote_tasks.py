"""The tasks of a deployment, whose times are measured and whose ends the nodes report."""

from __future__ import annotations

import dataclasses
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor
from typing_extensions import override

from fedsim.client import TensorSpec
from fedsim.communication import Channel
from fedsim.communication.privacy import Accountant
from fedsim.core.event_queue import NS, Phase, to_ns
from fedsim.federation import Clients
from fedsim.flower.programs.transfer_times import TransferTimes, take_times
from fedsim.flower.server.attendance import Attendance
from fedsim.flower.server.failures import Failures
from fedsim.flower.server.measured_devices import ConnectedClients, MeasuredSpeeds
from fedsim.flower.server.node_pool import InvalidResult, NodePool, TaskEnd
from fedsim.simulation import ClientStates
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state.live_tasks import LiveTask, Status
from fedsim.simulation.state.run_state import State
from fedsim.simulation.tasks.lifecycle import Lifecycle
from fedsim.training import TaskInput, TaskResult

NOT_YET = 2**62
"""The time (ns) of a task's later steps while the task is at its node. It is later than any other time."""


def place_transfers(task: LiveTask, times: TransferTimes, training: int | None, now: int) -> None:
    """Set the times of a task whose transfers the superlink has measured. All other time counts as idle.

    Args:
        task: the task.
        times: its transfers, on the clock of the run.
        training: duration of its local steps (ns), which are recorded right after the download; None if they cannot be
            told from the rest of the node's time.
        now: when the update arrived (ns).
    """
    dispatched = task.arguments.dispatched_at
    # A reply may become complete during the poll whose beginning is `now`. Its upload keeps its duration.
    early = max(0, times.upload_end - now)
    shifted = (*times[:2], max(times.download_end, times.upload_start - early), times.upload_end)
    fetched, received, replied, complete = (min(max(each, dispatched), now) for each in shifted)
    task.trains_at, task.arrives_at = received, now
    task.uploads_at = replied if training is None else min(received + training, replied)
    task.upload_delay = replied - task.uploads_at
    task.idle = fetched - dispatched, 0, task.upload_delay + now - complete


def keep_to_epsilon(accountant: Accountant | None) -> None:
    """Make ``privacy.epsilon`` the budget. The noise was chosen for a run that repeats no round and no task."""
    if accountant is not None and (epsilon := accountant.privacy.epsilon) is not None:
        budget = min(accountant.privacy.budget or np.inf, epsilon)
        accountant.privacy = dataclasses.replace(accountant.privacy, budget=budget)


class RemoteRun(Simulation):
    """The part of a :class:`~fedsim.flower.server.deployment.Deployment` that its tasks and evaluations use."""

    pool: NodePool
    connections: ConnectedClients
    speeds: MeasuredSpeeds
    attendance: Attendance
    _start_time: float
    """The reading of the real clock at which the run's time is 0 (s)."""

    @abstractmethod
    def wait_for_metrics(self, awaited: Callable[[], set[int]], seconds: float) -> None:
        """Wait until ``awaited`` returns no clients, for at most so many seconds, without instants.

        The run's clock stops, unless nodes work on tasks.
        """

    @abstractmethod
    def reconnect(self) -> None:
        """After a checkpoint was restored, wait for the nodes that were connected then; and wait for ``min_sites``."""

    def _update_availability(self) -> None:
        """Add an event to this instant that determines again which clients are online."""
        self.queue.add(self.queue.now, Phase.AVAILABILITY, ("availability", None))


class RemoteTasks(Lifecycle):
    """The tasks of a deployment. A task ends when its node replies or disconnects, or has not replied in time.

    In a simulation, :class:`~fedsim.simulation.tasks.lifecycle.Lifecycle` computes the end of a task when the task
    starts.
    """

    sim: RemoteRun
    _measures_times = True

    def __init__(self, sim: RemoteRun) -> None:
        super().__init__(sim, sim.evaluation.finish_deferred, NoStates(sim.strategy.jobs, sim.layout))
        self.uncounted: dict[int, int] = {}
        """The client of each task that a node gets, by task id, until the privacy accountant has counted its update."""
        self.failures = Failures()
        self._suspended: dict[int, bool] = {}
        """The running tasks that an outage has left without a node, by id, and whether each was sent."""
        self._has_repeated = False

    @override
    def dispatch(
        self, clients: Clients, start: Tensor | None, steps: Any, job: str, tag: Any,
        transfer: bool, send_start: bool, deadline: float | None,
    ) -> list[int]:  # fmt: skip
        # Nodes do not keep models, so the model is always sent.
        return super().dispatch(clients, start, steps, job, tag, transfer=True, send_start=True, deadline=deadline)

    @override
    def _transmit(
        self, task: LiveTask, payload: dict[str, Tensor], start: Tensor, channel: Channel
    ) -> dict[str, Tensor]:
        del self.uncounted[task.id]  # decoding counts the update
        return channel.decode_update(task.client, payload, start, self._untrained.get(task.id))

    @override
    def _untrained_payload(self, task: TaskInput) -> dict[str, Tensor]:
        # The server only has the initial state of a client. `receive` drops the result if the node has another.
        return super()._untrained_payload(dataclasses.replace(task, state=self.client_states.initial))

    @override
    def _has_uploaded(self, task: LiveTask, up_bytes: int) -> bool:
        return task.down_bytes > 0  # a node replies to every task that it gets, even if the server no longer waits

    @override
    def bytes_moved(self) -> tuple[int, int]:
        down, up = super().bytes_moved()
        return down - sum(each.down_bytes for each in self.of_client.values() if self.sim.pool.is_held(each.id)), up

    def receive(self, task_end: TaskEnd) -> None:
        """Add an event to this instant for a task that its node has ended: an update arrives, or the task is lost."""
        task = self._open.get(task_end.task_id)
        if task is None or task.status != Status.RUNNING or task.stops_at is not None:
            return  # the server has stopped this task already
        sim, now = self.sim, self.sim.queue.now
        if task_end.result is None:
            kind = "client code that raised" if task_end.why_lost == "failed" else "lost tasks"
            if task_end.has_expired:  # ten other losses must not hide this warning
                kind = f"expired tasks of client {task.client}"
            sim.warn(f"client {task.client} has lost task {task.id}: {task_end.error_text}", kind)
            if task.client in sim.pool.nodes or not sim.attendance.has_outage:  # otherwise see `suspend`
                self._stop_and_schedule_loss(task, task_end.why_lost)
            if task_end.why_lost != "interrupted" and task_end.new_samples is None:
                self.failures.add(task.client, task_end.error_text)
            return
        self.failures.in_a_row[task.client] = 0
        message = {} if task.input is None else task.input.message
        self._store(task, task_end.result)
        if task_end.report is not None and task_end.report.state_changes:
            self._untrained.pop(task.id, None)
        self._set_times(task, task_end, now, message)
        task.end_event = sim.queue.add(now, Phase.ARRIVAL, ("arrive", task), task.client, task.id)

    def _set_times(self, task: LiveTask, task_end: TaskEnd, now: int, message: Mapping[str, Tensor]) -> None:
        """Set the measured times of a task, and update the speed of its client.

        The node reports only how long the training took, because the clocks of two machines may differ. If the
        superlink has not measured the transfers, half of the remaining time counts as download, and half as upload.

        Args:
            task: the task.
            task_end: the node's reply, which has no report if the update failed a check.
            now: when the update arrived (ns).
            message: the tensors that the strategy has sent with the task.
        """
        sim, report = self.sim, task_end.report
        total = now - task.arguments.dispatched_at
        training = 0 if report is None else min(to_ns(report.seconds), total)
        task.trains_at = task.arguments.dispatched_at + (total - training) // 2
        task.uploads_at = task.trains_at + training
        task.arrives_at = now
        if report is None:
            return
        if times := take_times(task_end.message_id, to_ns(sim._start_time)):
            place_transfers(task, times, training, now)
        rule = sim.strategy.jobs[task.arguments.job]
        if rule.trains_at_dispatch:
            task.steps = report.steps
            task.samples = int(rule.examples(np.array([task.steps]), np.array([report.samples]))[0])
        self.preparation.task_work.charge(sim, task, message, None)  # with the passes that the node has counted
        gradients = report.steps * task.gradients_per_step + task.extra_gradients + task.further_gradients
        sim.speeds.measure(task.client, gradients, training / NS, total / NS)
        if report.pause:
            sim.connections.pause(task.client, now, report.pause)
            sim._update_availability()

    def interrupt(self, client: int) -> None:
        """End the task of a client whose node has disconnected."""
        task = self.of_client.get(client)
        # If a task has an `end_event`, its update has arrived, and the task ends in this instant anyway.
        if task is not None and task.status == Status.RUNNING and task.end_event is None:
            self._stop_and_schedule_loss(task, "interrupted")

    def suspend(self, client: int) -> None:
        """Keep the task of a client whose node has left during an outage, for :meth:`continue_suspended`."""
        task = self.of_client.get(client)
        if task is None or task.status != Status.RUNNING or task.end_event is not None or task.id in self._suspended:
            return
        self._suspended[task.id] = self.uncounted.pop(task.id, None) is not None
        if self._suspended[task.id]:  # its update may have left the node
            self.sim.channel.count_upload(client)
            self.note_repetition()

    def note_repetition(self) -> None:
        """Record that clients get more tasks than the run's limits have planned for."""
        self._has_repeated = True
        if self.sim.channel.clients_add_noise:
            keep_to_epsilon(self.sim.channel.accountant)

    def continue_suspended(self) -> None:
        """After an outage, hand the suspended tasks to the pool, and end those whose nodes have not come back."""
        suspended, self._suspended = self._suspended, {}
        for task in [each for each in self.of_client.values() if each.id in suspended]:
            self._continue(task, suspended[task.id])

    @override
    def _why_invalid(self, result: TaskResult, spec: dict[str, TensorSpec]) -> str:
        return result.reason if isinstance(result, InvalidResult) else super()._why_invalid(result, spec)

    @property
    def cost_privacy(self) -> bool:
        """Whether each reply increases epsilon, even if it comes after the end of the run."""
        channel = self.sim.channel
        if channel.example_accountant is not None:
            return True
        return bool(channel.clients_add_noise and channel.accountant and channel.accountant.privacy.noise_multiplier)

    @override
    def _start(self, tasks: Sequence[LiveTask]) -> None:
        sim, accountant = self.sim, self.sim.channel.accountant
        if self.cost_privacy and accountant is not None:
            is_over = sim.limits.rounds is not None and sim.round >= sim.limits.rounds
            if is_over or accountant.is_spent():  # the run ends after this instant, and the replies would cost epsilon
                return
        self._suspended |= {task.id: False for task in tasks if task.client not in sim.pool.nodes}
        with_node = [task for task in tasks if task.client in sim.pool.nodes]
        for task in with_node:
            chosen_by_client = sim.pool.nodes[task.client].next_steps
            if sim.strategy.clients_choose_steps and chosen_by_client >= 0:
                task.steps = chosen_by_client
        # The second argument is for rules with `trains_at_dispatch`: a simulation trains their tasks here, to get the
        # number of steps. A deployment gets this number with the node's reply, so the function does nothing.
        self.preparation.prepare(tasks, lambda task: None)
        for task in tasks:
            task.status = Status.RUNNING
            task.trains_at = task.uploads_at = task.arrives_at = NOT_YET
            self._schedule_deadline(task)
        sim.pool.hold(self._inputs(with_node))

    def send(self, before_sending: Callable[[], None]) -> None:
        """Send the tasks whose nodes are free. If there are any, call ``before_sending`` first."""
        pool = self.sim.pool
        tasks = pool.sendable()
        if not tasks:
            return
        self.uncounted |= {task.id: task.client for task in tasks}
        if self.sim.channel.example_accountant is not None:
            self.sim.channel.example_accountant.count_reserved()
        before_sending()
        for task in tasks:
            pool.send(task)
            if not pool.is_sent(task.id):
                del self.uncounted[task.id]
                self._stop_and_schedule_loss(self._open[task.id], "offline")

    def continue_restored(self) -> None:
        """Hand the running tasks of a checkpoint to the pool again, and end those whose nodes have not come back."""
        for task in list(self.of_client.values()):
            self._continue(task, was_sent=True)

    def _continue(self, task: LiveTask, was_sent: bool) -> None:
        is_repeated = was_sent and task.input is not None
        if task.client not in self.sim.pool.nodes or (is_repeated and not self._reserve_again(task)):
            self.interrupt(task.client)
        elif task.input is not None:
            self.sim.pool.hold(self._inputs([task]))

    def _reserve_again(self, task: LiveTask) -> bool:
        """Reserve the private steps of a repeated task, which draws new noise; False if too few are left."""
        accountant, batch_size = (
            self.sim.channel.example_accountant,
            self.sim.strategy.jobs[task.arguments.job].batch_size,
        )
        if accountant is None:
            return True
        if task.steps > accountant.steps_left(task.client, batch_size):
            return False
        accountant.reserve(task.client, task.steps, batch_size)
        accountant.review([task.client])
        return True

    @override
    def snapshot(self) -> dict[str, Any]:
        return super().snapshot() | {"has_repeated": self._has_repeated}

    @override
    def restore(self, snapshot: dict[str, Any], rows: list[Any]) -> None:
        super().restore(snapshot, rows)
        self._handover.waiting.clear()  # nodes train them

    @override
    def _close(self, task: LiveTask, outcome: str, applied_version: int | None = None) -> None:
        is_uncounted = self.uncounted.pop(task.id, None) is not None
        if task.status != Status.ARRIVED:
            task.down_bytes = task.down_bytes if is_uncounted else 0  # otherwise the task was never sent
        elif is_uncounted:  # observers have also seen an update that fails a check
            self.sim.channel.count_upload(task.client)
        super()._close(task, outcome, applied_version)
        self.sim.pool.record_use(task.id, used=outcome == "applied")


class NoStates(ClientStates):
    """The client states that the server of a deployment has: none, because each node keeps the state of its client."""

    @override
    def held(self, client: int) -> State:
        return {}
