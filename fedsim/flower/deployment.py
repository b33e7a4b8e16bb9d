"""The event loop of a deployment.

:class:`Deployment` calls the strategy in the same way as a :class:`~fedsim.simulation.engine.Simulation`, but with a
real clock. A simulation computes times from device models, such as the arrival of an update; a deployment measures
these times. A task passes through these steps:

1. The strategy dispatches the task. At the end of the instant, :class:`RemoteTasks` prepares it as in a simulation.
2. :class:`~fedsim.flower.node_pool.NodePool` sends the task to the client's node, where :mod:`fedsim.flower.client_app`
   trains it.
3. Every ``poll_seconds`` the deployment polls the pool for updates. All updates of one poll arrive in the same instant.
4. The strategy gets the update. The next message to the node says whether the strategy has used the update.

An *instant* is all events that have the same time, see :mod:`fedsim.core.event_queue`.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Sequence
from heapq import heapify
from typing import Any

import numpy as np
from flwr.serverapp import Grid
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import TensorSpec
from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import NS, EventQueue, Phase, to_ns
from fedsim.core.randomness import Randomness
from fedsim.devices import Faults, System
from fedsim.federation import Clients
from fedsim.flower.measured_devices import ConnectedClients, MeasuredSpeeds, UnknownNetwork
from fedsim.flower.messages import DeploymentConfig, TaskReport
from fedsim.flower.node_pool import GridChanges, InvalidResult, NodePool, TaskEnd
from fedsim.runs.serialization import CheckpointError
from fedsim.runs.simulate import (
    starting_model,
)
from fedsim.simulation import ClientStates
from fedsim.simulation.engine import Simulation
from fedsim.simulation.lifecycle import Lifecycle
from fedsim.simulation.state import State
from fedsim.simulation.tasks import LiveTask, Status
from fedsim.training import TaskInput, TaskResult

logger = logging.getLogger("fedsim")

NOT_YET = 2**62
"""The time (ns) of a task's later steps while the task is at its node. It is later than any other time."""


class Deployment(Simulation):
    """One run of a strategy on the nodes of a Flower grid.

    The event loop is the one of a simulation. This class replaces the parts that compute what nodes will do: the event
    queue, the tasks and the device models.
    """

    clock = "wall"  # in the run's manifest, so that reports distinguish real from virtual times
    queue: WallClockQueue
    tasks: RemoteTasks
    pool: NodePool

    def __init__(
        self,
        grid: Grid,
        assembly: Assembly,
        config: DeploymentConfig,
        read_clock: Callable[[], float],
        sleep: Callable[[float], None],
    ) -> None:
        self.settings = config.settings
        self._read_clock, self._sleep = read_clock, sleep
        self.connections = ConnectedClients()
        self.speeds = MeasuredSpeeds()
        system = System(self.speeds, UnknownNetwork(), self.connections, Faults(on_offline="lose", on_error="drop"))
        randomness = Randomness(assembly.seed)
        problem = assembly.problem
        system.prepare(problem.clients, randomness)
        cohort = min(assembly.cohort, assembly.clients)
        channel = assembly.channel(problem.layout, randomness)
        channel.poison(problem)  # adds the attack's metrics; the nodes change their own copies of the examples
        super().__init__(
            strategy=assembly.strategy,
            problem=problem,
            system=system,
            pool=NodePool(grid, config.settings, bool(config.loader), channel),
            stop=assembly.stop,
            randomness=randomness,
            cohort=cohort,
            eval_every=assembly.eval_every,
            client_eval_every=assembly.client_eval_every,
            channel=channel,
            selection=assembly.selection,
        )
        self.current = starting_model(assembly.initial, problem)
        self.queue = WallClockQueue(limit=self.queue.limit)
        self.tasks = RemoteTasks(self)
        # A loader is a function with which each node loads its own data. The node then reports how many examples it has
        # when it connects.
        self._samples = np.zeros_like(problem.samples) if config.loader else problem.samples.copy()
        # Strategies read the same numbers here, and cannot change them.
        self.samples = self._samples.view()
        self.samples.flags.writeable = False
        self._start_time = 0.0
        self._observers: Sequence[Callable[[Simulation], None]] = ()
        self._last_event = 0
        """Time of the last instant in which an event was handled (ns since the start of the run)."""

    # ---- Methods that need a simulation -------------------------------------------------------------------

    @override
    def state(self, client: int, name: str) -> Tensor:
        raise SimulationError(f"the state '{name}' of client {client} is at its node: simulate this strategy")

    @override
    def client_states(self, name: str) -> dict[int, Tensor]:
        return {}

    @override
    def states_on_demand(self, name: str) -> dict[int, Tensor]:
        return {}

    @override
    def send(self, src: int, dst: int, tag: Any = None, **tensors: Tensor) -> None:
        raise SimulationError("a deployment has no messages between clients: simulate this strategy")

    @override
    def exchange(self, vectors: Tensor, mixing_matrix: Tensor, tag: Any = None, *, keep_variance: bool = False) -> None:
        self.send(0, 1)  # raises the error

    @override
    def snapshot(self) -> dict[str, Any]:
        raise CheckpointError("is partly at the nodes")  # the end of a message that begins with "its state"

    # ---- The run -------------------------------------------------------------------------------------------

    @override
    def run(self, observers: Sequence[Callable[[Simulation], None]] = ()) -> None:
        self._observers = observers  # called after each poll, also while clients connect
        super().run(observers)

    @override
    def _start(self) -> None:
        self._wait_for_clients()
        self._start_time = self._read_clock()
        self.connections.advance(0)
        super()._start()

    def _wait_for_clients(self) -> None:
        """Wait until the nodes of all clients have connected, but no longer than ``wait_seconds``.

        Raises:
            SimulationError: if no node has connected in this time.
        """
        wait_seconds = self.settings.wait_seconds
        end = self._read_clock() + wait_seconds
        self._add_nodes(self.pool.poll())
        while len(self.pool.nodes) < self.clients and self._read_clock() < end:
            for observer in self._observers:
                observer(self)
            self._sleep(self.settings.poll_seconds)
            self._add_nodes(self.pool.poll())
        connected = len(self.pool.nodes)
        if not connected:
            reasons = "".join(f"; rejected: {reason}" for reason in dict.fromkeys(self.pool.rejected.values()))
            raise SimulationError(f"no node has connected within {wait_seconds:g} s{reasons}")
        if connected < self.clients:
            logger.warning("the run starts with %d of %d clients: the others have not connected within %g s",
                           connected, self.clients, wait_seconds)  # fmt: skip
        else:
            logger.info("the run starts with all %d clients", connected)

    def _run_next_instant(self) -> None:
        """Wait until the next event or the next poll is due. Run an instant if there are events."""
        due = self.queue.next_time()
        wait = self.settings.poll_seconds
        if due is not None:
            wait = min(wait, (due - self._elapsed()) / NS)
        if wait > 0:
            self._sleep(wait)
        now, limit = self._elapsed(), self.limits.time_limit
        self.queue.now = now
        if limit is not None and now >= to_ns(limit):
            self.stop("time_limit")
            return
        self._receive(self.pool.poll())
        self.queue.move_overdue()
        if self.queue.next_time() == now:
            self._last_event = now
            self.queue.run_instant(self._handle, self._conclude)
            self._end_instant()
        elif not self.in_flight and self.queue.next_time() is None:
            quiet_seconds = (now - self._last_event) / NS
            if quiet_seconds >= self.settings.wait_seconds:
                raise SimulationError(self._stuck_message(f"nothing has happened for {quiet_seconds:.0f} s"))

    def _elapsed(self) -> int:
        """Return the time since the start of the run (ns). It is always later than the last instant."""
        earliest = self.queue.now + 1 if self.queue.handled else self.queue.now
        return max(to_ns(self._read_clock() - self._start_time), earliest)

    def _receive(self, changes: GridChanges) -> None:
        """Add events to this instant for the changes at the nodes: replies, disconnected nodes and new nodes."""
        for task_end in changes.ended:
            self.tasks.receive(task_end)
        for node in changes.left:
            self.connections.connected[node.client] = False
            self.tasks.interrupt(node.client)
        self._add_nodes(changes)
        if changes.joined or changes.left:
            self._update_availability()

    def _add_nodes(self, changes: GridChanges) -> None:
        """Store the reports of new nodes: number of examples, speed and pause of their clients."""
        for node in changes.joined:
            self._samples[node.client] = node.samples
            self.speeds.seconds_per_step[node.client] = node.seconds_per_gradient
            self.connections.connected[node.client] = True
            self.connections.pause(node.client, self.queue.now, node.pause)

    def _update_availability(self) -> None:
        """Add an event to this instant that determines again which clients are online."""
        self.queue.add(self.queue.now, Phase.AVAILABILITY, ("availability", None))

    @override
    def client_data(self) -> dict[str, NDArray[Any]]:
        # The server's problem describes the configured data, not the local data of the nodes.
        return {"samples": self.samples} if self.pool.local_data else super().client_data()


class RemoteTasks(Lifecycle):
    """The tasks of a deployment. A task ends when its node replies or disconnects, or has not replied in time.

    In a simulation, :class:`~fedsim.simulation.lifecycle.Lifecycle` computes the end of a task when the task starts.
    """

    sim: Deployment

    def __init__(self, sim: Deployment) -> None:
        super().__init__(sim, sim.evaluation.finish_deferred, NoStates(sim.strategy.jobs, sim.layout))

    @override
    def dispatch(
        self, clients: Clients, start: Tensor | None, steps: Any, job: str, tag: Any,
        transfer: bool, send_start: bool, deadline: float | None,
    ) -> list[int]:  # fmt: skip
        # Nodes do not keep models, so the model is always sent.
        return super().dispatch(clients, start, steps, job, tag, transfer=True, send_start=True, deadline=deadline)

    @override
    def _transmit(self, task: LiveTask, payload: dict[str, Tensor], start: Tensor) -> dict[str, Tensor]:
        return self.sim.channel.decode_update(task.client, payload, start, self._untrained.get(task.id))

    @override
    def _untrained_payload(self, task: TaskInput) -> dict[str, Tensor]:
        # The server only has the initial state of a client. `receive` drops the result if the node has another.
        return super()._untrained_payload(dataclasses.replace(task, state=self.client_states.initial))

    @override
    def _has_uploaded(self, task: LiveTask, up_bytes: int) -> bool:
        return task.down_bytes > 0  # a node replies to every task that it gets, even if the server no longer waits

    @override
    def _start(self, tasks: Sequence[LiveTask]) -> None:
        sim, accountant = self.sim, self.sim.channel.accountant
        if sim.channel.clients_add_noise and accountant is not None and accountant.privacy.noise_multiplier:
            is_over = sim.limits.rounds is not None and sim.round >= sim.limits.rounds
            if is_over or accountant.is_spent():  # the run ends after this instant, and the replies would cost epsilon
                return
        for task in tasks:
            chosen_by_client = sim.pool.nodes[task.client].next_steps
            if sim.strategy.clients_choose_steps and chosen_by_client >= 0:
                task.steps = chosen_by_client
        # The second argument is for rules with `trains_at_dispatch`: a simulation trains their tasks here, to get the
        # number of steps. A deployment gets this number with the node's reply, so the function does nothing.
        self.preparation.prepare(tasks, lambda task: None)
        for task in tasks:
            task.status = Status.RUNNING
            task.trains_at = task.uploads_at = task.arrives_at = NOT_YET
        sim.pool.submit([task.input for task in tasks if task.input is not None])
        for task in tasks:
            if sim.pool.is_sent(task.id):
                self._schedule_deadline(task)
            else:
                task.down_bytes = 0
                self._stop_and_schedule_loss(task, "offline")

    def receive(self, task_end: TaskEnd) -> None:
        """Add an event to this instant for a task that its node has ended: an update arrives, or the task is lost."""
        task = self._open.get(task_end.task_id)
        if task is None or task.status is not Status.RUNNING or task.stops_at is not None:
            return  # the server has stopped this task already
        sim, now = self.sim, self.sim.queue.now
        if task_end.result is None:
            kind = "client code that raised" if task_end.why_lost == "failed" else "lost tasks"
            sim.warn(f"client {task.client} has lost task {task.id}: {task_end.error_text}", kind)
            self._stop_and_schedule_loss(task, task_end.why_lost)
            return
        self._store(task, task_end.result)
        if task_end.report is not None and task_end.report.state_changes:
            self._untrained.pop(task.id, None)
        self._set_times(task, task_end.report, now)
        task.end_event = sim.queue.add(now, Phase.ARRIVAL, ("arrive", task), task.client, task.id)

    def _set_times(self, task: LiveTask, report: TaskReport | None, now: int) -> None:
        """Set the measured times of a task, and update the speed of its client.

        The node reports only how long the training took, because the clocks of two machines may differ. One half of the
        remaining time counts as download, the other half as upload.

        Args:
            task: the task.
            report: the node's report; None if the update failed a check.
            now: when the update arrived (ns).
        """
        sim = self.sim
        total = now - task.arguments.dispatched_at
        training = 0 if report is None else min(to_ns(report.seconds), total)
        task.trains_at = task.arguments.dispatched_at + (total - training) // 2
        task.uploads_at = task.trains_at + training
        task.arrives_at = now
        if report is None:
            return
        rule = sim.strategy.jobs[task.arguments.job]
        if rule.trains_at_dispatch:
            task.steps = report.steps
            task.samples = int(rule.examples(np.array([task.steps]), np.array([report.samples]))[0])
        gradients = report.steps * task.gradients_per_step + task.extra_gradients
        sim.speeds.measure(task.client, gradients, training / NS, total / NS)
        if report.pause:
            sim.connections.pause(task.client, now, report.pause)
            sim._update_availability()

    def interrupt(self, client: int) -> None:
        """End the task of a client whose node has disconnected."""
        task = self.of_client.get(client)
        # If a task has an `end_event`, its update has arrived, and the task ends in this instant anyway.
        if task is not None and task.status is Status.RUNNING and task.end_event is None:
            self._stop_and_schedule_loss(task, "interrupted")

    @override
    def _why_invalid(self, result: TaskResult, spec: dict[str, TensorSpec]) -> str:
        return result.reason if isinstance(result, InvalidResult) else super()._why_invalid(result, spec)

    @override
    def _close(self, task: LiveTask, outcome: str, applied_version: int | None = None) -> None:
        super()._close(task, outcome, applied_version)
        self.sim.pool.record_use(task.id, used=outcome == "applied")


class NoStates(ClientStates):
    """The client states that the server of a deployment has: none, because each node keeps the state of its client."""

    @override
    def held(self, client: int) -> State:
        return {}


class WallClockQueue(EventQueue):
    """An event queue whose time is set from a real clock."""

    def move_overdue(self) -> None:
        """Move all overdue events to the current time, so that this instant handles them in its usual order.

        Timers keep the order in which they were due.
        """
        for index, (due, phase, client, task, sequence, event) in enumerate(self._heap):
            if due < self.now:
                # The queue sorts events of one phase by client, which is -1 for timers. Overdue timers get smaller
                # numbers, in the order of their due times, so they come before a timer that is due now.
                rank = due - self.now - 1 if phase == Phase.TIMER else client
                self._heap[index] = (self.now, phase, rank, task, sequence, event)
        heapify(self._heap)
