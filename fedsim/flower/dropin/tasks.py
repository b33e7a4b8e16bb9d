"""The tasks of a strategy in a Flower app: each is a ``train`` message, and its update is computed from the reply."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from flwr.app import RecordDict
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD, TensorSpec
from fedsim.client.numbers import unplanned
from fedsim.client.sgd import has_default_rate
from fedsim.core.checks import check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import NS, Phase
from fedsim.core.records.costs import EXAMPLE_GRADIENTS
from fedsim.federation import Clients, Task
from fedsim.flower.dropin.federation import AppFederation
from fedsim.flower.dropin.mailboxes import Request
from fedsim.flower.dropin.replies import metrics_only, read_model, read_weight
from fedsim.flower.dropin.settings import PROX_KEY, ROUND_KEY, _RoundConfigs
from fedsim.flower.messages import MessageError
from fedsim.flower.programs.transfer_times import take_times
from fedsim.flower.server.failures import Failures
from fedsim.flower.server.node_pool import InvalidResult
from fedsim.flower.server.remote_tasks import NOT_YET, place_transfers
from fedsim.simulation.state.live_tasks import LiveTask, Status
from fedsim.simulation.tasks.lifecycle import Lifecycle
from fedsim.strategy import Synchronous
from fedsim.training import TaskInput, TaskResult

LONGEST_PAUSE = 60
"""A node that fails again and again gets its next asynchronous task after 1, 2, 4, ... and at most so many seconds."""


class AppTasks(Lifecycle):
    """The tasks of a run on a ``ClientApp``.

    Args:
        sim: the run.
        train_config: the user's configuration of ``train`` messages.
    """

    sim: AppFederation
    _measures_times = True

    def __init__(self, sim: AppFederation, train_config: Mapping[str, Any]) -> None:
        super().__init__(sim, sim.evaluation.finish_deferred)
        self.computation = None  # the app's code trains
        sim.evaluation.log.columns.pop(EXAMPLE_GRADIENTS, None)
        self.configs = _RoundConfigs(train_config, sim.settings, "on_fit_config_fn")
        self.valid_updates = 0
        self.used_messages: list[str] = []
        """The ids of the messages whose updates go into the next model."""
        self.round_replies: dict[int, RecordDict] = {}
        """The metrics of the updates of this round that the strategy has not rejected, by task id."""
        self._requests: dict[int, Request] = {}
        """The request of each open task that has started, by task id."""
        self._failures = Failures()
        self._first_rates: dict[str, float] = {}
        self._default_rates: dict[str, float | None] = {}
        """By job, fedsim's default rate if the job's first task had no other; otherwise None."""

        run = self.sim  # which is weak here; only the garbage collector frees the class below

        def unknown_steps(_: Task) -> int:
            run.settings.check(run.strategy, needs="steps")
            return 1

        # A strategy that reads the steps of a task needs to know them. Without a key for them, this rejects it.
        self._view: Any = type("Task", (Task,), {"steps": property(unknown_steps), "__slots__": ()})

    @override
    def dispatch(
        self, clients: Clients, start: Tensor | None, steps: Any, job: str, tag: Any,
        transfer: bool, send_start: bool, deadline: float | None,
    ) -> list[int]:  # fmt: skip
        settings = self.sim.settings
        if steps is not None and settings.work_key is None:
            settings.check(self.sim.strategy, needs="steps")
        # A ClientApp keeps no model, so the model is always sent.
        ids = super().dispatch(clients, start, steps, job, tag, transfer=True, send_start=True, deadline=deadline)
        if settings.work_key is None:
            for position, task in enumerate(self.dispatched[len(self.dispatched) - len(ids) :], -len(ids)):
                unknown = TaskOfUnknownWork(task.id, task.client, task.arguments, start_model=task.start_model)
                unknown.kind = self._view
                self._open[task.id] = self.of_client[task.client] = self.dispatched[position] = unknown
        return ids

    def request(self, client: int, start: Tensor, lr: float | None, steps: int | None, prox: float) -> Request:
        """Return the ``train`` message for a client; ``lr`` and ``steps`` are None to leave them to the client."""
        sim, settings = self.sim, self.sim.settings
        values = {settings.work_key: steps, settings.lr_key: lr, PROX_KEY: prox or None}
        sent = {key: each for key, each in values.items() if key is not None and each is not None}
        return sim.request(client, "train", start, {**self.configs[sim.round + 1], **sent, ROUND_KEY: sim.round + 1})

    @override
    def _start(self, tasks: Sequence[LiveTask]) -> None:
        sim, settings = self.sim, self.sim.settings
        if (work := self._changed(settings.work_key)) is not None:
            for task in tasks:
                if task.steps < 0:
                    task.steps = check_int(f"on_fit_config_fn: {settings.work_key}", work, minimum=1, maximum=10**6)
        chosen = {task.id for task in tasks if task.steps >= 0}
        self.preparation.prepare(tasks, lambda task: None)
        for task in tasks:
            given, task.input, rule = task.input, None, sim.strategy.jobs[task.arguments.job]
            assert given is not None
            if given.message:
                sim.settings.check(sim.strategy, needs="tensors")
            self._warn_of_unsent(given)
            rate = self._rate_to_send(given, rule)
            steps = task.steps if task.id in chosen or self._is_work_given(rule) else None
            request = self._requests[task.id] = self.request(task.client, given.start, rate, steps, rule.prox)
            request.subject = given
            task.status, task.samples = Status.RUNNING, 0
            task.trains_at = task.uploads_at = task.arrives_at = NOT_YET
            sim.mailboxes.post(request)
            self._schedule_deadline(task)

    def _changed(self, key: str | None) -> Any:
        """Return the value of a key in this round if it is not that of the first round, which the local rule has."""
        value = None if key is None else self.configs[self.sim.round + 1].get(key)
        return None if key is None or value == self.configs[1].get(key) else value

    def _rate_to_send(self, task: TaskInput, rule: LocalSGD) -> float | None:
        """Return the learning rate of a task; None if the user has given none, or no key for it."""
        key = self.sim.settings.lr_key
        if key is None or not self._is_rate_given(task, rule, key):
            return None
        of_round = self._changed(key)
        if of_round is not None and task.lr == rule.lr:
            task.lr = check_number(f"on_fit_config_fn: {key}", of_round, minimum=0)
        return task.lr

    def _is_rate_given(self, task: TaskInput, rule: LocalSGD, key: str) -> bool:
        """Return whether the rate of a task is the user's, or follows from it. Warn if only the key is named.

        Raises:
            ConfigError: if the strategy computes the rate from fedsim's default, or puts that in place of the user's.
        """
        if task.job not in self._default_rates:
            self._default_rates[task.job] = task.lr if has_default_rate(rule) else None
        default, name = self._default_rates[task.job], type(self.sim.strategy).__name__
        if default is None:
            return True
        if task.lr != default or key in self.configs[1]:
            raise ConfigError(f"lr_key={key}: {name} sets the rate itself; give its first value as LocalSGD(lr=...)")
        if key not in self.configs[self.sim.round + 1]:
            text = f"'{key}' is not sent: no rate is given; give it as LocalSGD(lr=...) or in train_config"
            self.sim.announce(text, "local rate")
        return False

    def _is_work_given(self, rule: LocalSGD) -> bool:
        """Return whether the user has said how much local work a task has. Warn if only the key is named."""
        key = self.sim.settings.work_key
        if key is None or key in self.configs[1] or rule.steps is not None or rule.epochs != 1:
            return True
        name = type(self.sim.strategy).__name__
        text = f"'{key}' is not sent: {name} does not choose it; put it into train_config or on_fit_config_fn"
        self.sim.announce(text, "local work")
        return False

    def _warn_of_unsent(self, task: TaskInput) -> None:
        if self.sim.settings.lr_key is None and self._first_rates.setdefault(task.job, task.lr) != task.lr:
            name = type(self.sim.strategy).__name__
            self.sim.announce(f"{name} changes local.lr, which is not sent; name the client's key in lr_key", "rates")
        for setting, value in unplanned(task.numbers):
            if setting != "prox":
                text = f"local.{setting}={value}: has changed, but is not sent to the ClientApp; use on_fit_config_fn"
                self.sim.announce(text, f"local.{setting}")

    def receive(self, request: Request) -> None:
        """Add an event to this instant for a ``train`` message that has ended: an update arrives, or a task is lost."""
        sim, now, given = self.sim, self.sim.queue.now, request.subject
        task = self._open.get(given.id)
        if task is None or task.stops_at is not None:
            sim.host.settle(request.message_id, "late")
            return
        if request.reply is None:
            kind = "client code that raised" if request.why_lost == "failed" else "lost tasks"
            sim.warn(f"client {task.client} (node {request.node}) has lost task {task.id}: {request.error_text}", kind)
            self._stop_and_schedule_loss(task, request.why_lost)
            if request.why_lost != "interrupted":
                self._count_failure(task.client, request.error_text)
            return
        try:
            self._store(task, TaskResult(self._read_update(task, request), {}, task.steps))
        except MessageError as error:
            self._store(task, InvalidResult(payload={}, state={}, steps=0, reason=str(error)))
            self._count_failure(task.client, str(error))
        request.reply = request.subject = None
        # Flower's own superlink does not say which part of the time were transfers.
        task.trains_at = max(now - request.duration, task.arguments.dispatched_at)
        task.uploads_at = task.arrives_at = now
        if sim.clock == "wall" and (times := take_times(request.message_id, sim._origin)):
            place_transfers(task, times, None, now)
        task.end_event = sim.queue.add(now, Phase.ARRIVAL, ("arrive", task), task.client, task.id)

    def _read_update(self, task: LiveTask, request: Request) -> dict[str, Tensor]:
        """Return the update in a reply, and store what the reply says about its client. Raises a MessageError."""
        sim, given, reply = self.sim, request.subject, request.reply
        assert reply is not None
        weight = read_weight(reply, sim.settings.weighted_by_key)
        model = sim.problem.vector(read_model(reply, sim.settings.arrayrecord_key))
        task.steps = sim.host.work_done(task.client, task.steps)
        sim.measure(task.client, weight, task.steps, request.duration / NS)
        task.samples = round(weight) * (task.steps if sim.settings.epochs_key else 1)
        self.round_replies[task.id] = metrics_only(reply)
        self.valid_updates += 1
        self._failures.in_a_row[task.client] = 0
        uploads, parameters = sim.strategy.jobs[given.job].uploads, sim.layout.size - sim.layout.statistics
        if uploads != "model":  # running statistics are sent as they are
            model[:parameters] -= given.start[:parameters]
        if uploads == "gradient":
            model[:parameters] /= -max(given.lr * task.steps, torch.finfo(model.dtype).tiny)
        return {uploads: model}

    def _count_failure(self, client: int, text: str) -> None:
        """Count a task without a valid update. Let its client pause, or end the run if no client works."""
        sim = self.sim
        self._failures.add(client, text)
        has_rounds, count = isinstance(sim.strategy, Synchronous), self._failures.in_a_row[client]
        if count > 1 and not has_rounds:
            sim.pause(client, min(2 ** min(count - 2, 10), LONGEST_PAUSE))
        self._failures.check(sim.connected_clients(), self.valid_updates, has_rounds)

    def require_update(self) -> None:
        """Raise a SimulationError if tasks have failed, and none has had a valid update."""
        self._failures.require(self.valid_updates)

    @override
    def _why_invalid(self, result: TaskResult, spec: dict[str, TensorSpec]) -> str:
        return result.reason if isinstance(result, InvalidResult) else super()._why_invalid(result, spec)

    @override
    def _close(self, task: LiveTask, outcome: str, applied_version: int | None = None) -> None:
        request = self._requests.pop(task.id, None)
        if request is not None:
            self.sim.mailboxes.cancel(request)
            if not request.message_id:
                task.down_bytes = 0
            elif outcome == "applied":
                self.used_messages.append(request.message_id)
            elif outcome != "pending":
                self.sim.host.settle(request.message_id, "rejected" if outcome == "rejected" else "late")
            if self.sim.mailboxes.is_blocked(request.node):
                self.sim.block(task.client)
        if outcome not in ("applied", "pending"):
            self.round_replies.pop(task.id, None)
        super()._close(task, outcome, applied_version)


class TaskOfUnknownWork(LiveTask):
    """A task whose local work only the ``ClientApp`` decides."""

    kind: type[Task]
    """The class of the task for the strategy."""

    @override
    def view(self) -> Task:
        return self.kind._make(super().view())
