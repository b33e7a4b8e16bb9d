"""The event loop of a strategy in a Flower app.

It is the loop of a simulation on the clock of its host, as in :mod:`fedsim.flower.server.deployment`. The tasks that
start in an instant are sent with the next poll, after the evaluations of a round that has ended in this instant.

In an asynchronous run, a node that fails repeatedly is paused for 1, 2, 4 and up to 60 s. The run ends if all nodes
fail 3 times at the start, or 10 times in a row in an asynchronous run. After a timeout or a cancellation, a node gets
its next task after its late reply, or after twice the ``timeout``. During the initial training and evaluations, the
server stops waiting for a node after 20 times the longest reply time so far, but at least 5 s.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch import Tensor
from typing_extensions import override

from fedsim.client.sgd import has_default_rate, rate_of_client
from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import NS, Phase
from fedsim.federation import Reply
from fedsim.flower.dropin.arrays import ArrayModel
from fedsim.flower.dropin.federation import AppFederation
from fedsim.flower.dropin.mailboxes import Mailboxes, Request
from fedsim.flower.dropin.places import Places
from fedsim.flower.dropin.replies import read_weight
from fedsim.flower.dropin.rounds import EvaluateFunction, Rounds
from fedsim.flower.dropin.settings import DropInSettings
from fedsim.flower.dropin.stopping import StopFunction
from fedsim.flower.dropin.tasks import AppTasks
from fedsim.flower.messages import MessageError
from fedsim.flower.server.deployment import WallClockQueue
from fedsim.simulation.engine import Simulation
from fedsim.strategy import Strategy, Synchronous

logger = logging.getLogger("fedsim")


class AppRun(AppFederation):
    """One run of a strategy on the nodes of a user's ``ClientApp``.

    Args:
        strategy: the strategy.
        problem: the model.
        settings: the arguments of ``as_strategy``.
        mailboxes: sends the messages.
        places: the first nodes.
        rounds: number of rounds.
        configs: the user's configurations of ``train`` and ``evaluate`` messages.
        evaluate_fn: evaluates a model at the server.
        should_stop: returns True after the round that is to be the last.
    """

    queue: WallClockQueue
    tasks: AppTasks

    def __init__(
        self, strategy: Strategy, problem: ArrayModel, settings: DropInSettings, mailboxes: Mailboxes, places: Places,
        rounds: int, configs: tuple[Mapping[str, Any], Mapping[str, Any]], evaluate_fn: EvaluateFunction | None,
        should_stop: StopFunction | None = None,
    ) -> None:  # fmt: skip
        super().__init__(strategy, problem, settings, mailboxes, places, rounds)
        self.queue, self.tasks = WallClockQueue(limit=self.queue.limit), AppTasks(self, configs[0])
        self.history = Rounds(self, self.tasks, configs[1], evaluate_fn, should_stop)
        self._ended: deque[Request] = deque()
        """The ``train`` messages that have ended, and of which the strategy will hear next."""
        self._rounds = self._updates_before_round = 0
        self._origin = self._quiet_since = self.host.now()
        """The host's time at the start of the run, and when something last happened."""
        self._observers: Sequence[Callable[[Simulation], None]] = ()

    @property
    @override
    def round(self) -> int:
        return self.strategy.rounds(self) if self.strategy.redefines(Strategy, "rounds") else self._rounds

    @override
    def publish(self, vector: Tensor, used: Iterable[Reply]) -> None:
        version = self.version
        super().publish(vector, used)
        if self.version > version:
            message_ids, self.tasks.used_messages = self.tasks.used_messages, []
            self.host.publish(lambda: self.arrays(self.current), message_ids)

    @override
    def run(self, observers: Sequence[Callable[[Simulation], None]] = ()) -> None:
        self._observers = observers
        try:
            super().run(observers)
        finally:
            self._observers = ()  # they refer to this run
            self.history.write(everything=True)

    @override
    def _start(self) -> None:
        self._poll()
        self.connections.connected[:] = self._available()
        self.connections.advance(0)
        self._is_starting = True
        super()._start()
        self._before, self._has_changed = None, False
        self.tasks.sums = None  # their weights would need the numbers of examples beforehand
        self._origin = self._quiet_since = self.host.now()

    @override
    def _measure_nodes(self) -> None:
        if self._has_measured:
            return
        self._has_measured, rule, mailboxes = True, self.strategy.jobs["train"], self.mailboxes
        with self._own_code():
            clients = self.connected_clients()
            logger.info("%d nodes train the initial model once, to measure their data and speeds", len(clients))
            steps = np.maximum(rule.local_steps(np.arange(self.clients), self.samples), 1).tolist()
            rates = {}
            if not has_default_rate(rule):  # otherwise the clients keep their own
                rates = {i: rate_of_client(rule, i, 0) for i in clients}
            missing = {self.tasks.request(i, self.current, rates.get(i), steps[i], rule.prox): i for i in clients}
            for request in missing:
                request.group = "measure"
                mailboxes.post(request)
            began = self.host.now()
            self._poll()
            while True:
                while self._ended:
                    request = self._ended.popleft()
                    client = missing.pop(request)
                    self.host.settle(request.message_id, "applied")
                    with suppress(MessageError):  # the client's first task will be rejected with the reason
                        examples = read_weight(request.reply, self.settings.weighted_by_key) if request.reply else 0
                        done = self.host.work_done(client, steps[client]) if examples else 0
                        self.measure(client, examples, done, request.duration / NS)
                elapsed = self.host.now() - began
                if not missing or (2 * len(missing) <= len(clients) and elapsed >= mailboxes.patience):
                    break
                self._wait_and_poll()
            for request, client in missing.items():
                logger.warning("node %d counts as slow: no reply within %.3g s", request.node, elapsed / NS)
                mailboxes.cancel(request)
                self.speeds.measure(client, steps[client], elapsed / NS, elapsed / NS)
            self.connections.connected[:] = self._available()
            self.connections.advance(0)

    def _poll(self) -> None:
        """Find the connected nodes, collect the messages that have ended, and send those that wait."""
        connected = set(self.host.grid.get_node_ids())
        if connected != self._connected:
            self._connected = connected
            self.places.admit(connected)
            if len(self.places.nodes) > self.clients:
                self._grow(len(self.places.nodes))
        self.mailboxes.send()
        for request in self.mailboxes.poll(connected):
            self._quiet_since = self.host.now()
            if request.kind == "evaluate":
                self.history.receive(request)
            else:
                self._ended.append(request)
        self.mailboxes.send()

    def _wait_and_poll(self) -> None:
        """Wait for the nodes outside of the loop of instants. Observers can end the run meanwhile."""
        for observer in self._observers:
            observer(self)
        self.host.wait(self.mailboxes.next_deadline() or self.host.now(), self._quiet_since)
        self._poll()

    @override
    def _run_next_instant(self) -> None:
        """Poll the nodes. Run an instant if there are events, and otherwise wait."""
        if not self._ended:
            self._poll()
        self.history.check_stop()
        if self.stopped is not None:
            self._end_run()
            return
        available, due, elapsed = self._available(), self.queue.next_time(), self.host.now() - self._origin
        has_changed = bool((available != self.connections.connected).any())
        if not (self._ended or has_changed or (due is not None and due <= max(elapsed, self.queue.now))):
            self._wait(due)
            return
        self.queue.now = now = max(elapsed, self.queue.now + bool(self.queue.handled))
        self._quiet_since = self.host.now()
        for _ in range(min(len(self._ended), self._updates_at_once())):
            self.tasks.receive(self._ended.popleft())
        if has_changed:
            self.connections.connected[:] = available
            self.queue.add(now, Phase.AVAILABILITY, ("availability", None))
        self.queue.move_overdue()
        if self.queue.next_time() == now:
            self.queue.run_instant(self._handle, self._conclude)
            self._end_instant()

    def _updates_at_once(self) -> int:
        """Return how many updates one instant may have, so that at most one round ends in it."""
        if isinstance(self.strategy, Synchronous):
            return self.clients
        if self.strategy.redefines(Strategy, "rounds"):
            return 1
        return max(1, self.cohort - (self.tasks.valid_updates - self._updates_before_round))

    def _wait(self, due: int | None) -> None:
        """Wait for the nodes, at most until the next event at ``due``. Raises a SimulationError if that is in vain."""
        times = [self.mailboxes.next_deadline(), None if due is None else self._origin + due]
        if due is None and self.mailboxes.is_empty:
            seconds = (self.host.now() - self._quiet_since) / NS
            times.append(end := self._quiet_since + max(self.mailboxes.timeout, self.host.longest_absence))
            if self.host.now() >= end:
                raise SimulationError(self._stuck_message(f"nothing has happened for {seconds:.6g} s"))
        self.host.wait(min((each for each in times if each is not None), default=self.host.now()), self._quiet_since)

    @override
    def _end_instant(self) -> None:
        self._is_starting = False
        if self.tasks.valid_updates - self._updates_before_round >= self.cohort:
            self._rounds, self._updates_before_round = self._rounds + 1, self.tasks.valid_updates
        super()._end_instant()
        if self.stopped is None:
            self._evaluate_round()
        if self.stopped is not None:
            self._end_run()

    def _evaluate_round(self) -> None:
        """If a round has ended, begin its evaluation, and call ``should_stop`` if that is complete."""
        self.mailboxes.holds_training = self.history.stopping.holds_training
        self.history.after_instant()
        if self.mailboxes.holds_training and self.history.unwritten:
            self._await_evaluations()
        self.history.check_stop()
        self.mailboxes.holds_training = False

    def _end_run(self) -> None:
        self.tasks.finish(None)  # so that the tasks of a further round are not sent
        self.history.after_instant()
        self.tasks.require_update()
        self._await_evaluations()
        self.history.check_stop()

    def _await_evaluations(self) -> None:
        self._poll()
        while self.history.unwritten:
            self._wait_and_poll()
