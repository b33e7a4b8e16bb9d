"""The states of tasks, from the strategy's call of ``fed.dispatch`` to a row in the table ``events``.

A **task** is one piece of local training by one client. Its **job** is the name of the local rule that the client
computes. Its **result** is everything that the training returns. The **update** is the part of the result that the
client sends to the server. The strategy gets the update as a ``Reply``.

A task has one of four statuses, which events change. A closed task has an outcome:

===================  =======================================================  ===========  ===================
status               event                                                    next status  outcome
===================  =======================================================  ===========  ===================
dispatched           the task starts                                          running
running              the update arrives                                       arrived
running              the client was offline at the start, or drops out        closed       dropped
running              the client went offline                                  closed       interrupted
running              the deadline of the task has passed                      closed       late
running              the client's code has raised an error                    closed       failed
running              an update with wrong shapes or infinite values arrives   closed       rejected
arrived              the strategy publishes a model made from the update      closed       applied
arrived              the strategy rejects the update                          closed       late if that is the
                                                                                           reason, or rejected
running, arrived     the task began from rejected state, see below            closed       rejected
dispatched, running  the strategy cancels the task                            closed       cancelled
any but closed       the run ends                                             closed       pending
===================  =======================================================  ===========  ===================

**Start.** All tasks that are dispatched at the same virtual time start together, after all other events of that time.
Their inputs are copied then, and the device models give the times at which their updates will arrive.
A limited link of the server makes them later (:mod:`fedsim.simulation.network.transfers`). If the server takes time
itself, an update that has arrived first waits in a queue, and its task is still running
(:mod:`fedsim.simulation.tasks.server_queue`).

**Training** is deferred, so that the pool can train many tasks together, and need not train those that will be too late
(:mod:`fedsim.simulation.tasks.handover`). The real duration of training has no effect on virtual time.

**Lost tasks.** A client may drop out, which is a random fault of one task (``faults.dropout``), or go offline. If it
stops before its update has arrived, the server notices this after a delay. Only then is the task closed and the client
idle. With the setting ``faults.on_offline=pause``, a client that goes offline only pauses its task, and continues when
it is online again.

**Client state.** A task starts from the state of its client's newest waiting update. If that update is rejected later,
the task may be rejected with it (:mod:`fedsim.simulation.state.waiting`).

The usual task passes through ``dispatch``, ``start_dispatched``, ``arrive``, ``apply`` and ``_close``; read these
first. They run once for every task, and with a small model they are a large part of a run's time. Therefore they test
for a rare feature before they call its method, also where that method could make the test itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.aggregation import Mean
from fedsim.client import TensorSpec
from fedsim.communication import Channel
from fedsim.communication.privacy import PrivateMean
from fedsim.core.errors import ConfigError, SimulationError, TaskError
from fedsim.core.event_queue import NS, Phase, to_ns
from fedsim.core.process import HeapGaps
from fedsim.core.randomness import needs_seeding
from fedsim.core.records.log import EVENT_COLUMNS, Log
from fedsim.core.records.special_cases import NOT_STRICT
from fedsim.core.tensors.budget import loaded
from fedsim.core.vectors import RunningSum, all_finite, widened
from fedsim.federation import Clients, Reply
from fedsim.simulation.accounts.base import AccountedRun
from fedsim.simulation.evaluating.records import recorded_numbers, with_recorded
from fedsim.simulation.network.transfers import ServerLink
from fedsim.simulation.state.computation import Computation, counts_computation
from fedsim.simulation.state.live_tasks import (
    ARRIVED,
    CLOSED,
    DISPATCHED,
    RUNNING,
    DispatchArguments,
    LiveTask,
    Plans,
    named_tuple,
    whole_numbers,
)
from fedsim.simulation.state.run_state import ClientStates, weakly
from fedsim.simulation.tasks.failures import DroppedTaskError, end_run, error_to_keep
from fedsim.simulation.tasks.handover import Handover
from fedsim.simulation.tasks.large_models import large_bytes
from fedsim.simulation.tasks.server_queue import ServerQueue
from fedsim.simulation.tasks.starting import Preparation, log_made_steps, plan_times, timed_steps, untrained_payload
from fedsim.simulation.tasks.submodels import HELD, Submodel, job_of
from fedsim.strategy import Peers, Strategy, Synchronous
from fedsim.training import TaskInput, TaskResult

if TYPE_CHECKING:
    import pyarrow as pa

ARRIVAL = int(Phase.ARRIVAL)
"""``Phase.ARRIVAL`` as a plain number, which is faster to look up; every task uses it."""

TWO_FORMS = "two forms of a local step"
"""The topic of the warning in ``TaskResult.warning``, which a run shows only once."""

OUTCOMES = {
    "offline": "dropped",
    "dropped": "dropped",
    "interrupted": "interrupted",
    "deadline": "late",
    "failed": "failed",
}
"""Outcomes of tasks that are lost before their update arrives, by the reason that ``on_lost`` gets."""


class Lifecycle:
    """All tasks of a run, and the table ``events``, which gets a row for each task.

    Strategies call :meth:`dispatch`, :meth:`cancel`, :meth:`apply` and :meth:`reject` through their federation. The
    event loop calls the methods for events, such as :meth:`start_dispatched`, :meth:`arrive` and :meth:`lose`.

    Args:
        sim: state of the run, such as its clock, model and devices. Strategies get the same object, as ``fed``.
        while_training: a function that does other work in this process before the run waits for workers.
        client_states: the tensors that clients keep between their tasks; default: the initial state of each client.
    """

    _measures_times = False
    """True in deployments and Flower apps, where the times of a task are measured, and not planned at its start."""

    def __init__(
        self, sim: AccountedRun, while_training: Callable[[], None], client_states: ClientStates | None = None
    ) -> None:
        self.sim = weakly(sim)
        self.log = Log(EVENT_COLUMNS)
        """The table ``events``."""
        self.outcomes: Counter[str] = Counter()
        """Number of closed tasks by outcome."""
        if client_states is None:
            client_states = ClientStates(sim.strategy.jobs, sim.layout)
        self.client_states = client_states
        self.preparation = Preparation(sim, self.client_states)
        self.of_client: dict[int, LiveTask] = {}
        """The task of each busy client."""
        self.is_busy = np.zeros(sim.clients, dtype=np.bool_)
        """Whether each client has a task. Listing :attr:`of_client` after each update would be slow."""
        self.dispatched: list[LiveTask] = []
        """Tasks that will start after all other events of the current time."""
        self._open: dict[int, LiveTask] = {}
        """All tasks that are not closed, by id."""
        self._untrained: dict[int, dict[str, Tensor]] = {}
        """Results of :meth:`fedsim.LocalSGD.untrained_payload` by id, if the channel changes the task's update."""
        self._errors: dict[int, TaskError] = {}
        """Errors of client code by task id. :meth:`release` removes their causes, whose tracebacks hold the run."""
        self._closed_bytes = 0, 0
        """Bytes that all closed tasks have sent down and up."""
        self.computation: Computation | None = Computation()
        """How much the clients have computed. It is None if this is unknown: for the clients of a Flower app, and in a
        resumed run whose release did not count it."""
        if not counts_computation(sim.problem):
            self.computation = None
        self._plans = Plans()
        """The planned times of the open tasks, from which :meth:`bytes_moved` and :meth:`computed` get their shares."""
        self._next_id = 0
        self._lost_in_a_row = 0
        """Number of tasks that were lost or cancelled since an update last arrived."""
        self._on_offline = _rule_for_offline_clients(sim)
        """What happens to the task of a client that goes offline: ``finish``, ``lose`` or ``pause``."""
        self.server_link = ServerLink(sim.system.network, sim.system.edges, sim.edge_of, sim.strategy.works_at_edges)
        self.server_queue = _server_queue(sim)
        self._while_training = while_training
        self._large_bytes = large_bytes(sim.layout)
        """The size of a large model, of which the run keeps as few copies as it can; 0 for other models."""
        self._handover = Handover(self._large_bytes)
        self._gaps = HeapGaps(self._large_bytes, is_driver=True)
        self.sums: dict[str, RunningSum] | None = None
        """The running sums of the updates that wait at the server, by name of the tensor; None if the run has none."""
        self._copies_updates = False
        """Whether each update gets its own memory. Tasks that are trained together return rows of one tensor, so the
        update of one straggler would otherwise keep those of its whole group on the GPU."""

    def move(self, device: torch.device) -> None:
        """Keep states and updates on a GPU; called before the first task."""
        self.client_states.move(device)
        self._copies_updates = not isinstance(self.sim.strategy, Synchronous | Peers)

    # ---- dispatch and start ----------------------------------------------------------------------------

    def dispatch(
        self, clients: Clients, start: Tensor | None, steps: Any, job: str, tag: Any,
        transfer: bool, send_start: bool, deadline: float | None,
    ) -> list[int]:  # fmt: skip
        """Create tasks; arguments, result and errors are those of :meth:`fedsim.Federation.dispatch`."""
        sim = self.sim
        ids = whole_numbers("clients", clients).tolist()
        if not isinstance(ids, list):  # `clients` is one number
            ids = [ids]
        if job not in sim.strategy.jobs:
            raise ValueError(f"no job '{job}', the strategy has {sorted(sim.strategy.jobs)}")
        # Asynchronous strategies dispatch one client at a time, which this short test accepts without the full check.
        is_one_idle_client = len(ids) == 1 and 0 <= ids[0] < sim.clients and ids[0] not in self.of_client
        if not is_one_idle_client:
            self._check_idle(ids)

        steps_of = None
        if steps is not None:
            steps_of = _steps_per_task(steps, len(ids))
        start_models = None
        learns_statistics = False
        if start is not None:
            start_models = self._start_models(start, len(ids))
            if transfer and send_start:
                sim.channel.reject_compressed_models(type(sim.strategy).__name__)
            learns_statistics = _learns_own_statistics(sim)
        if ids:
            self.preparation.rule_changes.note_dispatch(sim, job, is_first=not self.dispatched)
        deadline_ns = None
        if deadline is not None:
            deadline_ns = to_ns(deadline)
        arguments = named_tuple(DispatchArguments, (job, tag, sim.queue.now, transfer, send_start, deadline_ns))

        architecture_of = self.preparation.architecture_of
        task_ids: list[int] = []
        for client in ids:
            position = len(task_ids)
            task = LiveTask(self._next_id, client, arguments)
            if steps_of is not None:
                task.steps = steps_of[position]
            if start_models is not None:
                task.start_model = start_models[position]
                if learns_statistics:
                    task.statistics = task.start_model[-sim.layout.statistics :].clone()
            if architecture_of is not None:  # each architecture has its own version of the job
                task.arguments = arguments._replace(job=job_of(job, architecture_of.item(client)))
            self._open[task.id] = task
            self.of_client[client] = task
            self.is_busy[client] = True
            self.dispatched.append(task)
            task_ids.append(task.id)
            self._next_id += 1
        return task_ids

    def _check_idle(self, ids: list[int]) -> None:
        """Raise a ValueError if a client does not exist, is busy, or is given twice."""
        if ids and not 0 <= min(ids) <= max(ids) < self.sim.clients:
            raise ValueError(f"clients are 0 to {self.sim.clients - 1}, asked for {min(ids)} to {max(ids)}")
        has_duplicates = len(set(ids)) < len(ids)
        has_busy_clients = not self.of_client.keys().isdisjoint(ids)
        if has_duplicates or has_busy_clients:
            counts = Counter(ids)
            busy = min(client for client in ids if client in self.of_client or counts[client] > 1)
            raise ValueError(f"client {busy} has a task already: one live task per client")

    def _start_models(self, start: Tensor, count: int) -> Sequence[Tensor]:
        """Return the model that each of ``count`` tasks starts from.

        The models are copied, because the tasks are trained later, and the strategy may have changed ``start`` by then.
        """
        size = self.sim.layout.size
        if tuple(start.shape) not in ((size,), (count, size)):
            raise ValueError(f"start has shape {tuple(start.shape)}, needs [{size}] or [{count}, {size}]")
        copied = start.detach().to(self.sim.layout.device, self.sim.layout.dtype).clone()
        if copied.ndim == 1:
            return [copied] * count
        return list(copied)

    def start_dispatched(self) -> None:
        """Start all tasks that were dispatched since the last call."""
        version = self.sim._version
        online = self.sim.system.availability.online
        dispatched = self.dispatched
        self.dispatched = []
        reachable = []
        for task in dispatched:
            if task.status != DISPATCHED:  # it was cancelled
                continue
            task.version = version
            if online[task.client]:
                reachable.append(task)
                self.client_states.waiting.begin_task(task.client)
            else:
                self._start_offline(task)
        if reachable:
            self._start(reachable)

    def _start_offline(self, task: LiveTask) -> None:
        """Start a task whose client is offline, and plan its loss."""
        task.status = RUNNING
        # The client stops now. It never reaches a later time, so the task's row in `events` leaves these three empty.
        never = self.sim.queue.now + 1
        task.trains_at = task.uploads_at = task.arrives_at = never
        self._stop_and_schedule_loss(task, "offline")

    def _start(self, tasks: Sequence[LiveTask]) -> None:
        """Start tasks whose clients are online: copy their inputs, plan their times, and add their events.

        The tasks are not trained here. They wait in ``_handover`` until :meth:`_result` needs the first of them.
        """
        self.preparation.prepare(tasks, self._train_now)
        now = self.sim.queue.now
        plan_times(tasks, self.sim.system, now, timed_steps)
        if self.server_link.carries_tasks:
            for task in tasks:
                self.server_link.begin(task)
        if self.server_queue.step_ends_at > now and not self.sim.strategy.works_at_edges:
            self._wait_for_step(tasks)
        if self.sim.trains_from:
            self._wait_for_reports(tasks)
        for task in tasks:
            self._schedule_end(task)
            if task.stops_at is not None:
                task.input = task.result = None  # there will be no update, so there is no need to train
            elif task.result is None:
                self._handover.waiting[task.id] = task

    def ready_at(self) -> int:
        """Return when the download of a task begins that starts now (ns). Edges do not wait for the server's step."""
        now = self.sim.queue.now
        if self.sim.strategy.works_at_edges:
            return now
        return max(now, self.server_queue.step_ends_at)

    def _wait_for_step(self, tasks: Sequence[LiveTask]) -> None:
        """Postpone the downloads of tasks that start now until the server's step ends."""
        now = self.sim.queue.now
        ready_at = self.server_queue.step_ends_at
        for task in tasks:
            # `postpone` moves the times after `now - 1`, and so also the end of a download that takes no time.
            task.postpone(now - 1, ready_at - now)
            task.ready_at = ready_at

    def _wait_for_reports(self, tasks: Sequence[LiveTask]) -> None:
        """Postpone the training of clients that were chosen by their losses until the last loss has arrived."""
        for task in tasks:
            earliest = self.sim.trains_from.pop(task.client, 0)
            if earliest > task.trains_at:
                task.postpone(self.sim.queue.now - 1, earliest - task.trains_at)

    def _train_now(self, task: LiveTask) -> None:
        """Train a task before its times are planned, because its duration depends on the result.

        There are two such cases. Clients may choose their number of local steps while they train
        (``LocalSGD.trains_at_dispatch``). And if a rule does not declare how many passes through the model it makes,
        its first task is trained early to count them (:mod:`fedsim.simulation.tasks.further_passes`).
        """
        self._train([task])
        result = self._result(task)
        if not self.sim.strategy.jobs[task.arguments.job].trains_at_dispatch:
            return
        if result.measured is not None:  # the client is a Flower app, whose work is only known after it has run
            task.steps = result.steps
            task.samples, task.down_bytes, task.up_bytes, task.waited = result.measured
        elif result.error is not None:
            task.steps = task.samples = 0
        else:
            log_made_steps(self.sim, task, result.steps)

    def _schedule_end(self, task: LiveTask) -> None:
        """Add the events for the end and the deadline of a task that starts, stops or continues now."""
        self._handover.plans_changed = True
        self._plans.changed[task.id] = task
        self.carry_on(task, self.sim.queue.now)
        if task.arguments.deadline is not None:
            self._schedule_deadline(task)

    def carry_on(self, task: LiveTask, now: int) -> None:
        """Add the event that ends a running task: its update arrives, or the server notices that the task is lost.

        If the task shares a limited link of the server, the time of this event is not known yet. This method then puts
        the task's next transfer on the link, and ``Simulation.next_instant`` calls it again when that transfer has
        ended. In such a call, ``now`` may be later than the clock.
        """
        if self.server_link.carries_tasks and self.server_link.carry(task, now):
            return
        queue = self.sim.queue
        if task.stops_at is None:
            task.end_event = queue.add(task.arrives_at, ARRIVAL, ("arrive", task), task.client, task.id)
        else:
            noticed_at = max(task.stops_at, queue.now)
            # The server cannot connect to a client that is offline at the start, and notices this at once.
            if task.why_lost != "offline":
                noticed_at += self.sim.system.faults.detect_ns
            task.end_event = queue.add(noticed_at, Phase.TASK_LOST, ("lose", task), task.client, task.id)

    def _schedule_deadline(self, task: LiveTask) -> None:
        """Add the event for the deadline of a running task, unless there is no deadline or the event exists already."""
        deadline = task.arguments.deadline
        queue = self.sim.queue
        if deadline is not None and task.deadline_event is None:
            due = max(deadline, queue.now + 1)  # every task takes at least a nanosecond, so that the clock advances
            task.deadline_event = queue.add(due, Phase.TASK_LOST, ("expire", task), task.client, task.id)

    # ---- training --------------------------------------------------------------------------------------
    #
    # The real training does not follow the virtual time. A running task is in one of four stages:
    #
    #     stage          task.input   task.result   in `_handover.waiting`
    #     waiting        yes          no            yes
    #     at the pool    yes          no            no
    #     trained        no           yes           no
    #     will be lost   no           no            no

    def _result(self, task: LiveTask) -> TaskResult:
        """Return the result of a task. If this task is not trained yet, train it together with other such tasks."""
        # Each of the three steps may store the result, and the remaining ones are then skipped.
        if task.result is None:
            tasks = self._handover.choose(self.sim, self.of_client.values(), self.server_link, task)
            if tasks:
                self._train(tasks)
        if task.result is None and self.sim.pool.trains_in_background:
            self._fetch_ready([task])  # the workers get their next tasks before this process does other work
        if task.result is None:
            self._while_training()
            with self.sim.stopwatch.part("training"):
                self._store(task, self.sim.pool.result(task.id))
        assert task.result is not None
        return task.result

    def _train(self, tasks: Sequence[LiveTask]) -> None:
        """Give tasks to the pool, and store their results if it has trained them in this process."""
        pool = self.sim.pool
        for task in tasks:
            self._handover.waiting.pop(task.id, None)
            if task.input is not None and task.input.state:
                task.input.state = loaded(task.input.state)  # a memory budget may have moved it to the disk
        if pool.trains_in_background:
            pool._expect_due_times(self._handover.due_times(self.sim, tasks))
        with self.sim.stopwatch.part("training"):
            pool.submit(self._inputs(tasks))
        if not pool.trains_in_background:
            self._fetch_ready(tasks)

    def _inputs(self, tasks: Iterable[LiveTask]) -> list[TaskInput]:
        """Return the inputs of tasks that go to the pool now."""
        inputs = [task.input for task in tasks if task.input is not None]
        is_strict = NOT_STRICT not in self.sim.special_cases
        for each in inputs:
            each.is_strict = is_strict
        return inputs

    def _fetch_ready(self, tasks: Iterable[LiveTask]) -> None:
        """Store the results of those tasks that the pool has finished."""
        with self.sim.stopwatch.part("training"):
            results = self.sim.pool.ready([task.id for task in tasks])
        for task_id, result in results.items():
            self._store(self._open[task_id], result)

    def _store(self, task: LiveTask, result: TaskResult) -> None:
        """Store the result of a task and delete its input, which is no longer needed."""
        if task.downloaded is not None and task.input is not None:
            self._untrained[task.id] = self._untrained_payload(task.input)
        if result.state and self.client_states.budget is not None:
            result.state = self.client_states.budget.keep(result.state)
        if self._copies_updates:
            result.payload = {name: each.clone() for name, each in result.payload.items()}
        if result.error is not None:
            result.error = self._errors[task.id] = error_to_keep(self.sim, result.error)
        if result.warning:
            self.sim.announce(result.warning, TWO_FORMS)
        for case in result.special_cases:
            self.sim.note_case(case)
        task.result = result
        task.group_size = result.group_size
        task.input = None

    def _untrained_payload(self, task: TaskInput) -> dict[str, Tensor]:
        """Return what a task would send without any training; see :meth:`fedsim.LocalSGD.untrained_payload`."""
        rule = self.preparation.rule_changes.rule_of(task, self.sim.strategy.jobs[task.job])
        if not task.start.is_cpu:  # the budget may have put the state into main memory
            task = replace(task, state={name: x.to(task.start.device) for name, x in task.state.items()})
        return untrained_payload(rule, task, self.sim.randomness)

    # ---- arrival ---------------------------------------------------------------------------------------

    def wait_at_server(self, task: LiveTask) -> None:
        """Put an update that arrives now into the server's queue.

        The task still counts as running, but it cannot be lost any more: it has met its deadline, and the server has
        the update even if the client goes offline.
        """
        task.end_event = None
        task.at_server = True
        self._remove_deadline(task)
        self.server_queue.add(task, self.sim.queue)

    def arrive(self, task: LiveTask) -> None:
        """Check the update of a task that arrives now, and pass it to the strategy."""
        sim = self.sim
        result = task.result
        if result is None:
            result = self._result(task)
        if result.error is not None:
            self._fail(task, result.error)
            return
        result.check_steps(sim.strategy.jobs[task.arguments.job])
        task.end_event = None
        task.status = ARRIVED
        self._release_client(task)
        self._count_arrival(task, result)  # before the checks, because an invalid update has cost its work, too

        payload = {**result.payload}  # a copy, because the strategy may change it, and tasks may share a result
        # If there is nothing to train, all tasks of a job share one result. It needs no check, compression or noise.
        if result is not self.preparation.known_results.get(task.arguments.job):
            reason = self._why_invalid(result, self.preparation.specs[task.arguments.job])
            if reason:
                sim.warn(f"rejected the result of client {task.client}, task {task.id}: {reason}", "rejected results")
                self._reject_unasked([task])
                return
            payload = self._receive_valid(task, result, payload)
        if task.arguments.transfer:
            # The client has this version, so its next compressed download only needs the changes since then.
            sim.channel.client_versions[task.client] = task.version
        else:
            for call in sim.accounts.on_local_result:
                call(sim, task)

        if task.id in self.client_states.waiting.revoked:  # it began from the state of an update that was rejected
            self._reject_unasked([task])
            return
        self.client_states.add_waiting(task.client, task.id, result.state)
        reply = Reply(task.view(), task.arrives_at / NS, sim.samples.item(task.client), payload)
        if self._large_bytes:
            self._deliver_large(task, result, reply)
        else:
            sim.strategy.on_reply(sim, reply)

    def _count_arrival(self, task: LiveTask, result: TaskResult) -> None:
        """Add a task whose update has arrived to the run's counters of updates, examples and computation."""
        sim = self.sim
        if result.is_update:
            sim.updates += 1
        if result.steps < task.steps and result.group_size:  # a group size of 0 stands for no training
            log_made_steps(sim, task, result.steps, self._measures_times)
        sim.samples_done += task.samples
        if result.passes is not None:
            self.preparation.task_work.note_passes(sim, task, result.passes)
            self._plans.changed[task.id] = task
        if self.computation is not None:
            self.computation.of_updates += task.computation
        self._lost_in_a_row = 0

    def _receive_valid(self, task: LiveTask, result: TaskResult, payload: dict[str, Tensor]) -> dict[str, Tensor]:
        """Count the training loss of a valid update, and return the tensors that the strategy gets."""
        sim = self.sim
        if result.loss is not None:
            sim.loss_sum += result.loss
            sim.loss_count += 1
        if sim.channel.has_feedback and task.downloaded is not None:
            # Compression changes the client's error feedback. If the update is not used, this change is undone.
            sim.channel.remember_feedback(task.client, task.id)
        if task.units is None:
            return self._receive(task, payload, sim.channel)
        return self._receive_narrow(task, task.units, payload, result)

    def _receive(self, task: LiveTask, payload: dict[str, Tensor], channel: Channel) -> dict[str, Tensor]:
        """Pass an update through the channel, and return the tensors that the strategy gets.

        Running statistics, such as BatchNorm's, bypass the channel. They are always sent in full, and must have no
        effect on the norms and distances of updates. So the update gets zeros in their place, and the task keeps them
        until ``fed.publish`` averages them.
        """
        statistics_at_start = task.statistics  # None unless `_learns_own_statistics`
        statistics = channel.take_statistics(payload)
        task.statistics = statistics
        if task.downloaded is not None:  # the run has attacks, noise or compression
            payload = self._transmit(task, payload, task.downloaded, channel)
        if statistics is None:
            return payload
        if "model" in payload:  # a whole model needs its statistics
            payload["model"][-len(statistics) :] = statistics
        if statistics_at_start is not None and "delta" in payload and task.units is None:
            change_of_parameters = payload["delta"][: -len(statistics_at_start)]
            payload["delta"] = torch.cat([change_of_parameters, statistics - statistics_at_start])
        return payload

    def _receive_narrow(
        self, task: LiveTask, units: tuple[Tensor, ...], payload: dict[str, Tensor], result: TaskResult
    ) -> dict[str, Tensor]:
        """Do :meth:`_receive` for a task that has trained only some ``units`` of each hidden layer.

        The update passes through the channel in its narrow size. Then the update and the client's new state are put
        into vectors of the whole model's size, so that updates of different widths can be combined. The further tensor
        ``HELD`` marks the numbers that the task has held.
        """
        submodel = Submodel(self.sim, self.preparation.narrowings[task.arguments.job], units)
        with submodel.channel(task.client) as channel:
            payload = self._receive(task, payload, channel)
        if result.state:
            states = self.client_states
            result.state = submodel.put_into(states.held(task.client), result.state)
            if states.budget is not None:
                result.state = states.budget.keep(result.state)
        return submodel.put_into({}, payload) | {HELD: submodel.held()}

    def _deliver_large(self, task: LiveTask, result: TaskResult, reply: Reply) -> None:
        """Pass the update of a large model to the strategy, and free all vectors that are no longer needed."""
        sim = self.sim
        result.payload = {}
        task.downloaded = None
        self._untrained.pop(task.id, None)
        sim.strategy.on_reply(sim, reply)
        if self.sums is not None and task.status == ARRIVED:
            self._add_to_sums(self.sums, reply)
        # Freed vectors leave gaps in the heap. If this process trains the tasks itself, its trainer handles these.
        if sim.pool.trains_in_background:
            self._gaps.before_tasks(1)

    def _add_to_sums(self, sums: dict[str, RunningSum], reply: Reply) -> None:
        """Add the tensors of a waiting update to the running sums, so that the server need not keep each update.

        In the reply, each tensor is replaced by a placeholder for its part of the sum; see
        :meth:`fedsim.Strategy.weights_on_arrival`.
        """
        strategy = self.sim.strategy
        payload: dict[str, Any] = reply.payload
        for name, weight in strategy.weights_on_arrival(self.sim, reply).items():
            vector = payload[name]
            dtype = vector.dtype
            norm = np.nan
            if isinstance(strategy.aggregator, PrivateMean):  # it could not clip single updates in a sum
                vector, norm = strategy.aggregator.clipped(vector)
            if name not in sums:
                sums[name] = RunningSum(widened(torch.zeros_like(vector)), dtype)
            payload[name] = sums[name].add(vector, float(weight), norm)

    def _transmit(
        self, task: LiveTask, payload: dict[str, Tensor], start: Tensor, channel: Channel
    ) -> dict[str, Tensor]:
        """Apply simulated attacks, privacy noise and compression to an update, and return what the server receives.

        Args:
            task: the task.
            payload: the tensors that the client sends.
            start: the model from which the client started.
            channel: the channel for vectors of this size.
        """
        untrained = self._untrained.get(task.id)
        encoded = channel.encode_update(task.client, task.earlier_tasks, payload, start, untrained, task.round)
        return channel.decode_update(task.client, encoded, start, untrained)

    def _fail(self, task: LiveTask, error: TaskError) -> None:
        """End the run because client code raised an error, or only lose the task, depending on ``faults.on_error``."""
        if not isinstance(error, DroppedTaskError):
            end_run(self.sim, error, task.id)
        self.sim.warn(str(error), "client code that raised")
        self._errors.pop(task.id, None)
        task.stops_at = task.uploads_at  # the client trains to the end, but uploads nothing
        task.why_lost = "failed"
        self.lose(task)

    def _why_invalid(self, result: TaskResult, spec: dict[str, TensorSpec]) -> str:
        """Return why an update is invalid; an empty text if it is valid.

        Args:
            result: the result with the update.
            spec: the expected shape and dtype of each tensor, by name.
        """
        payload = result.payload
        if payload.keys() != spec.keys():
            return f"it holds {sorted(payload)}, expected {sorted(spec)}"
        for name, (shape, dtype) in spec.items():
            tensor = payload[name]
            if tuple(tensor.shape) != shape or tensor.dtype != dtype:
                return f"'{name}' is {tuple(tensor.shape)} {tensor.dtype}, expected {shape} {dtype}"
            if not (result.finite or all_finite(tensor)):
                return f"'{name}' has non-finite values"
        return ""

    # ---- lost and cancelled tasks ----------------------------------------------------------------------

    def lose(self, task: LiveTask) -> None:
        """Close a task whose loss the server notices now, and call the strategy's ``on_lost``."""
        task.end_event = None
        self._release_client(task)
        self._close(task, OUTCOMES[task.why_lost])
        self._count_lost_task(task)
        self.sim.strategy.on_lost(self.sim, task.view(), task.why_lost)

    def expire(self, task: LiveTask) -> None:
        """Lose a task whose deadline is now."""
        task.deadline_event = None
        self._stop(task, "deadline")
        self.lose(task)

    def cancel(self, task_id: int) -> None:
        """Close a task whose update has not arrived; see :meth:`fedsim.Federation.cancel`."""
        task = self._open.get(task_id)
        if task is None or task.status == ARRIVED:
            raise ValueError(f"task {task_id} is not in flight")
        if task.status == DISPATCHED:
            task.version = self.sim.version  # usually set at the start; the task's row in `events` needs it
        else:
            self._stop(task, "cancelled")
        self._release_client(task)
        self._close(task, "cancelled")
        self.server_queue.skip(task, self.sim.queue)
        self._count_lost_task(task)

    def _count_lost_task(self, task: LiveTask) -> None:
        """Count a task that has ended without an update.

        Raises:
            SimulationError: after very many such tasks in a row, because the run may never end.
        """
        self._lost_in_a_row += 1
        # The limit allows 100 losses of every client. Its constant part is for runs with few clients.
        if self._lost_in_a_row > 10_000 + 100 * self.sim.clients:
            raise SimulationError(
                f"the last {self._lost_in_a_row} tasks were all lost without one result (the last one: "
                f"{task.why_lost or 'cancelled'}): look at faults, availability and deadlines"
            )

    def _stop_and_schedule_loss(self, task: LiveTask, why: str) -> None:
        """Stop the client of a running task now; the task is closed later, when the server notices this."""
        self._stop(task, why)
        self._schedule_end(task)

    def _stop(self, task: LiveTask, why: str) -> None:
        """Stop the client of a running task now, and discard its training. The caller must close the task."""
        now = self.sim.queue.now
        self._halt(task)
        task.awaited = ()
        # A client that has delivered its update, or has stopped before for another reason, keeps its recorded times.
        has_stopped_before = task.stops_at is not None and task.stops_at <= now
        if not task.at_server and not has_stopped_before:
            task.stops_at = task.active_until(now)
            task.why_lost = why
        if self._handover.is_at_pool(task):
            self.sim.pool.forget(task.id)
        self._handover.waiting.pop(task.id, None)
        task.input = task.result = None

    def _halt(self, task: LiveTask) -> bool:
        """Remove the event or transfer that :meth:`carry_on` has added, and return False if the task had neither."""
        self._plans.changed[task.id] = task
        if task.end_event is None:
            return self.server_link.release(task, self.sim.queue.now)
        self.sim.queue.cancel(task.end_event)
        task.end_event = None
        return True

    def _release_client(self, task: LiveTask) -> None:
        """Make the client of a task idle, and remove the event at the task's deadline."""
        self._remove_deadline(task)
        if self.of_client.get(task.client) is task:
            del self.of_client[task.client]
            self.is_busy[task.client] = False

    def _remove_deadline(self, task: LiveTask) -> None:
        if task.deadline_event is not None:
            self.sim.queue.cancel(task.deadline_event)
            task.deadline_event = None

    # ---- availability ----------------------------------------------------------------------------------

    def change_availability(self, came_online: NDArray[np.int64], went_offline: NDArray[np.int64]) -> None:
        """Apply a change of availability to the accounts and to the running tasks."""
        for call in self.sim.accounts.on_availability:
            call(self.sim, came_online, went_offline)
        self.went_offline(went_offline)
        self.came_online(came_online)

    def went_offline(self, clients: NDArray[np.int64]) -> None:
        """Continue, lose or pause the tasks of clients that go offline now, depending on ``faults.on_offline``."""
        if self._on_offline == "finish":
            return
        now = self.sim.queue.now
        for client in clients.tolist():
            task = self.of_client.get(client)
            if task is None or task.status != RUNNING or task.at_server:
                continue
            self.server_link.update_plan(task, now)
            if task.stops_at is not None and task.stops_at <= now:  # it is lost already, but the server has not noticed
                continue
            if self._on_offline == "lose":
                self._stop_and_schedule_loss(task, "interrupted")
            else:  # pause the task until `came_online` continues it
                was_under_way = self._halt(task)
                if was_under_way:
                    task.paused_at = now

    def came_online(self, clients: NDArray[np.int64]) -> None:
        """Continue the paused tasks of clients that come online now."""
        for client in clients.tolist():
            task = self.of_client.get(client)
            if task is not None and task.paused_at is not None:
                for call in self.sim.accounts.on_task_resume:
                    call(self.sim, task)
                paused_at = task.paused_at
                task.paused_at = None
                # Until `ready_at` the task would have waited for the server's step anyway, so that time delays nothing.
                pause = self.sim.queue.now - max(paused_at, task.ready_at)
                task.postpone(paused_at, max(0, pause))
                self._schedule_end(task)

    # ---- outcomes --------------------------------------------------------------------------------------

    def apply(self, replies: Sequence[Reply], version: int) -> None:
        """Close the tasks of updates that the strategy uses, and store the new states of their clients.

        Args:
            replies: the updates.
            version: version of the model that the updates are applied to.
        """
        if self.sums:
            self.sums = {}  # a published model must use all updates in the running sums
        for reply in replies:
            task = self._store_state(reply)
            if task.result is not None and not task.result.is_update:  # such as an evaluation in a Flower app
                self._close(task, "answered")
                continue
            self.sim.staleness_sum += version - task.version
            self._close(task, "applied", version)

    def accept(self, reply: Reply) -> None:
        """Store the state of an update's client, and free the task's vectors; see :meth:`fedsim.Federation.accept`."""
        task = self._store_state(reply)
        self._untrained.pop(task.id, None)
        task.result = task.downloaded = None

    def _store_state(self, reply: Reply) -> LiveTask:
        """Make the client's state and error feedback after a used update permanent, and return the update's task."""
        task = self._arrived_task(reply)
        self.client_states.accept(task.client, task.id)
        self.sim.channel.settle_feedback(task.client, task.id, is_used=True)
        return task

    def record(self, reply: Reply, values: Mapping[str, Any]) -> None:
        """Keep values for the row of an update's task; see :meth:`fedsim.Federation.record`."""
        task = self._open.get(reply.task.id)
        if task is None:
            raise ValueError(
                f"fed.record({', '.join(values)}): the update of task {reply.task.id} was used or rejected before; "
                "record its values before fed.publish, fed.reject or super().on_reply"
            )
        earlier = task.recorded or {}
        task.recorded = earlier | recorded_numbers(self.log, values)

    def waiting(self) -> list[int]:
        """Return the client of each update that waits at the server, neither used nor rejected yet."""
        return [task.client for task in self._open.values() if task.status == ARRIVED]

    def statistics_of(self, reply: Reply) -> Tensor:
        """Return the running statistics that a client has sent with its update."""
        statistics = self._arrived_task(reply).statistics
        if statistics is None:  # its architecture may have none
            return self.sim.current[:0]
        return statistics

    def reject(self, reply: Reply, why: str) -> None:
        """Close the task of an update that the strategy does not use; see :meth:`fedsim.Federation.reject`."""
        states = self.client_states.waiting
        if reply.task.id in states.revoked:  # it was rejected with an earlier update of its client
            return
        task = self._arrived_task(reply)
        if states.is_irrevocable(task.client, task.id):
            self._report_irrevocable_state(reply)
        if why == "late":
            self._close_unused(task, "late")
        else:
            self._close_unused(task, "rejected")
        # Later updates of the client may have been computed from the state that is dropped now.
        later_updates = states.reject(task.client, task.id, self._running_task(task.client))
        self._reject_unasked([self._open[task_id] for task_id in later_updates])

    def _report_irrevocable_state(self, reply: Reply) -> None:
        """Report that the strategy rejects an update after it has used a later one that began from its state.

        This is wrong if the server mirrors that state, as SCAFFOLD's server does with the control variates. fedsim's
        own rules declare which state is mirrored, so for them it is an error. The state of a user's rule counts as
        mirrored unless the rule says otherwise, so the run may be right, and only gets a warning.
        """
        error = self._use_of_rejected_state(reply)
        has_rule_of_user = needs_seeding(*self.sim.strategy.jobs.values())
        if not has_rule_of_user:
            raise error
        self.sim.announce(str(error), "updates from rejected state")

    def _reject_unasked(self, tasks: Sequence[LiveTask]) -> None:
        """Reject updates that have arrived, although the strategy has not asked for it, and call its ``on_lost``."""
        for task in tasks:
            self._close_unused(task, "rejected")
        for task in tasks:
            self.sim.strategy.on_lost(self.sim, task.view(), "rejected")

    def _close_unused(self, task: LiveTask, outcome: str) -> None:
        """Close the task of an update that has arrived and is not used, and roll back the client's feedback vectors."""
        self._close(task, outcome)
        is_rolled_back = self.sim.channel.settle_feedback(task.client, task.id, is_used=False)
        if not is_rolled_back:
            return
        # A real client that is already at its next task still has the old feedback, and would send the compression
        # error of the unused update with its next one. So that task is rejected, too.
        running = self._running_task(task.client)
        if running is not None:
            self.client_states.waiting.revoked.add(running)

    def _running_task(self, client: int) -> int | None:
        """Return the id of the client's running task; None if it has none."""
        task = self.of_client.get(client)
        if task is None or task.status != RUNNING:
            return None
        return task.id

    def _use_of_rejected_state(self, reply: Reply) -> ConfigError:
        return ConfigError(
            f"{type(self.sim.strategy).__name__} rejects an update of client {reply.client} and uses a later one that "
            "began from its state, so the server's copy of this state is wrong. Reject a client's updates in the "
            "order of their arrival, and drop those that on_lost names. If the server has no copy, list the state's "
            "names in unmirrored_state of the local rule"
        )

    def _arrived_task(self, reply: Reply) -> LiveTask:
        """Return the task of a reply, and raise an error unless its update still waits to be used or rejected."""
        task = self._open.get(reply.task.id)
        if task is not None and task.status == ARRIVED:
            return task
        if reply.task.id in self.client_states.waiting.revoked:
            raise self._use_of_rejected_state(reply)
        raise ValueError(f"the reply of task {reply.task.id} (client {reply.client}) was used or rejected before")

    def _close(self, task: LiveTask, outcome: str, applied_version: int | None = None) -> None:
        """Record the outcome of a task as its row in ``events``."""
        now = self.sim.queue.now
        if task.status == ARRIVED:
            down = task.down_bytes
            up = task.up_bytes
            computed = task.computation
        else:  # the task has ended early, so only a part of its work and bytes counts
            computed = task.computed(now)
            down, up = task.transferred(now, self.sim.system.network)
            if self._has_uploaded(task, up):
                self.sim.channel.count_upload(task.client)  # even a part of an update spends privacy
        if self._untrained:
            self._untrained.pop(task.id, None)
        closed_down, closed_up = self._closed_bytes
        self._closed_bytes = closed_down + down, closed_up + up
        if self.computation is not None:
            self.computation.ended += computed

        row = task.row(now, outcome, (down, up), applied_version)
        if task.recorded:
            row = with_recorded(self.log, row, task.recorded)
        self.log.put(task.id, row)
        for call in self.sim.accounts.on_task_close:
            call(self.sim, task, outcome)
        self.outcomes[outcome] += 1

        task.status = CLOSED
        task.result = None
        del self._open[task.id]
        self._plans.remove(task)

    def _has_uploaded(self, task: LiveTask, up_bytes: int) -> bool:
        """Return whether a part of an update that has not arrived may have left its client.

        In a simulation, ``up_bytes`` have left it. A deployment overrides this method, because a node replies to every
        task that it gets, even if the server no longer waits.
        """
        return up_bytes > 0

    def finish(self, failed: int | None) -> None:
        """Close all open tasks at the end of the run, with the outcome ``pending``.

        Args:
            failed: id of the task whose error ended the run; this task gets the outcome ``failed``. None if the run
                ended without such an error.
        """
        for task in list(self.open_tasks()):
            if task.id == failed:
                self._close(task, "failed")
            else:
                self._close(task, "pending")

    def release(self) -> None:
        """Undo the reference cycles of tasks, which would keep their tensors. The run cannot go on afterwards."""
        for error in self._errors.values():
            error.__cause__ = None  # its traceback has the frames that hold the error, and the whole run
        for task in self.of_client.values():
            task.awaited = ()
        self.server_link.forget_owners()

    def open_tasks(self) -> Iterable[LiveTask]:
        """Return the tasks that are not closed. Their times include the delays on the server's link until now."""
        if self.server_link.carries_tasks:
            for task in self.of_client.values():
                self.server_link.update_plan(task, self.sim.queue.now)
        return self._open.values()

    def pending_error(self) -> TaskError | None:
        """Return the error with which an open task will end the run; None if there is none."""
        for task in self._open.values():
            if task.result is not None and not isinstance(task.result.error, DroppedTaskError | None):
                return task.result.error
        return None

    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes that all tasks have sent down and up so far, including parts of unfinished transfers."""
        down, up = self._closed_bytes
        if self._open:
            open_bytes = self._present_plans().transferred(self.sim.queue.now, self.sim.system.network)
            open_down, open_up = open_bytes.sum(axis=0).tolist()
            down += open_down
            up += open_up
        return down, up

    def computed(self) -> float | None:
        """Return how many gradients of single examples clients have computed so far; None if this is unknown."""
        if self.computation is None:
            return None
        total = self.computation.until(self.sim.queue.now)
        if self._open:
            total += self._present_plans().computed(self.sim.queue.now)
        # A forward pass counts as a third of a gradient. Rounding errors in sums of thirds could let the total fall.
        return round(total, 3)

    def _present_plans(self) -> Plans:
        """Return the planned times of the open tasks as of now."""
        # A shared link, or the times that a deployment measures, may change any plan without noting it in `_plans`.
        if self.server_link.carries_tasks or self._measures_times:
            self._plans = Plans(self.open_tasks())
        return self._plans

    # ---- checkpoints -----------------------------------------------------------------------------------

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`. Its objects are shared with the run, not copied.

        If workers still train a task on a CPU, the checkpoint has its input, and a resumed run trains it again, with
        the same bits. On a GPU, the last bits depend on which tasks are trained together, and a resumed run would form
        other groups. So for a GPU this method waits for the results.
        """
        self._fetch_ready(task for task in self._open.values() if self._handover.is_at_pool(task))
        if self.sim.pool.trains_in_background and self.sim.pool.device != "cpu":
            for task in filter(self._handover.is_at_pool, self._open.values()):
                with self.sim.stopwatch.part("training"):
                    self._store(task, self.sim.pool.result(task.id))
        rows_on_disk = self.log.count_before_open()  # the run directory has the rows before the first open task
        return {
            "outcomes": self.outcomes,
            "closed_bytes": self._closed_bytes,
            "computation": self.computation,
            "further_passes": self.preparation.task_work.further.snapshot(),
            "busy": list(self.of_client.values()),
            "open": list(self._open.values()),
            "started": self.preparation.started,
            "rule_changes": self.preparation.rule_changes.snapshot(self.sim.strategy),
            "untrained": self._untrained,
            "next_id": self._next_id,
            "sums": self.sums,
            "client_states": self.client_states.stored,
            "waiting_states": self.client_states.waiting.snapshot(),
            "lost_in_a_row": self._lost_in_a_row,
            "server_link": vars(self.server_link),
            "server_queue": vars(self.server_queue),
            "columns": list(self.log.columns),
            "rows": rows_on_disk,
            "later_rows": self.log.rows(rows_on_disk),
        }

    def restore(self, snapshot: dict[str, Any], rows: list[pa.Table]) -> None:
        """Load a state returned by :meth:`snapshot`; ``rows`` are the first rows of ``events``, read from disk."""
        self.outcomes = snapshot["outcomes"]
        self._closed_bytes = snapshot["closed_bytes"]
        self.computation = snapshot["computation"]
        self.preparation.task_work.further.restore(snapshot["further_passes"])
        self.of_client = {task.client: task for task in snapshot["busy"]}
        self.is_busy = np.isin(np.arange(self.sim.clients), list(self.of_client))
        self._open = {task.id: task for task in snapshot["open"]}
        self._plans = Plans(snapshot["open"])
        self._handover.waiting = {task.id: task for task in snapshot["open"] if task.input is not None}
        self.preparation.started = snapshot["started"]
        self._next_id = snapshot["next_id"]
        self._untrained = snapshot["untrained"]
        self.sums = snapshot["sums"]
        self.client_states.stored = snapshot["client_states"]
        self.client_states.waiting.restore(snapshot["waiting_states"])
        self._lost_in_a_row = snapshot["lost_in_a_row"]
        vars(self.server_link).update(snapshot["server_link"])
        vars(self.server_queue).update(snapshot["server_queue"])
        self.log.add_columns(snapshot["columns"])
        for table in rows:  # `fed.record` may have added columns to the files after the checkpoint
            self.log.add_columns(table.column_names)
        self.log.load(rows, snapshot["later_rows"])


def _rule_for_offline_clients(sim: AccountedRun) -> str:
    """Return the setting ``faults.on_offline``, or its default for the run's availability model."""
    if sim.system.faults.on_offline:
        return sim.system.faults.on_offline
    if sim.system.availability.slotted:
        # Such a model only states when a client can start a task, so it does not interrupt running tasks.
        return "finish"
    return "lose"


def _server_queue(sim: AccountedRun) -> ServerQueue:
    """Return the queue in which updates wait while the server is busy."""
    if not sim.strategy.has_server:
        return ServerQueue(update_seconds=0, step_seconds=0)
    compute = sim.system.compute
    return ServerQueue(compute.server_update, compute.server_step, has_other_work=compute.server_gflops is not None)


def _learns_own_statistics(sim: AccountedRun) -> bool:
    """Return whether ``delta`` has the change of the running statistics for tasks with a start model of their own.

    Usually ``delta`` has zeros there, and ``fed.publish`` averages the statistics of the global model. A strategy with
    ``own_models``, such as one for each cluster, only adds ``delta`` to them, so their statistics would never change.
    With a robust aggregator the zeros stay, because statistics must have no effect on its norms and distances.
    """
    strategy = sim.strategy
    has_own_models = strategy.redefines(Strategy, "own_models")
    return sim.layout.statistics > 0 and has_own_models and type(strategy.aggregator) is Mean


def _steps_per_task(steps: Any, count: int) -> list[int]:
    """Return the argument ``steps`` of :meth:`Lifecycle.dispatch` as one number for each of ``count`` tasks."""
    numbers = whole_numbers("steps", steps)
    if numbers.ndim and numbers.shape != (count,):
        raise ValueError(f"steps: {list(numbers.shape)} numbers for {count} clients; give one, or one per client")
    requested = np.broadcast_to(numbers, (count,))
    if count and requested.min() < 0:
        raise ValueError(f"steps={requested.min()}: must be >= 0")
    return [int(each) for each in requested]
