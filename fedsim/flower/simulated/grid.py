"""The ``Grid`` of a simulated Flower app: it converts messages to tasks of simulated clients.

In Flower, a server app sends messages to nodes through a ``Grid``, and waits for their replies. :class:`VirtualGrid`
has the same interface, but its nodes are the simulator's clients. Everything runs in one thread::

    server app  ->  grid.send_and_receive(...)  ->  simulator runs its next events  ->  reply returned to the app

So virtual time only passes while the app waits in a call of the grid. The call runs the simulator until the reply has
arrived, the timeout is over, or the run has ended. Meanwhile, the simulator calls the grid for its own events:

1. A message of the app is in a queue until its client is idle. Then :meth:`VirtualGrid.dispatch` starts a task for it.
2. When the task ends, :meth:`VirtualGrid.deliver` stores the client's reply until the app fetches it. If the task is
   lost, :meth:`VirtualGrid.lose` stores an error instead.

An *instant* is all events of the simulator that have the same virtual time. A *poll* is a call with which the app
checks for replies or nodes without waiting.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Any, NoReturn

import numpy as np
from flwr.app import Error, Message, RecordDict
from flwr.serverapp import Grid
from typing_extensions import override

from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import NS, Phase, to_ns
from fedsim.federation import Reply, Task, Timer
from fedsim.flower import internals
from fedsim.flower.simulated.clients import FIRST_NODE, RUN, AppClients, message_bytes
from fedsim.flower.simulated.models import AppModels
from fedsim.flower.simulated.virtual_time import Timeline
from fedsim.simulation.engine import Simulation

CLIENT_APP_RAISED, EXPIRED, NODE_UNAVAILABLE = 2, 3, 5
"""The codes of errors in Flower's messages. Flower itself no longer replies to an expired message, and leaves 3 unused.
"""

ERRORS = {
    "offline": (NODE_UNAVAILABLE, "the node is offline"),
    "dropped": (NODE_UNAVAILABLE, "the node dropped out"),
    "interrupted": (NODE_UNAVAILABLE, "the node went offline during its task"),
    "failed": (CLIENT_APP_RAISED, "the client app raised an exception"),
    "deadline": (EXPIRED, "the message's time to live is over"),
}
"""The error code and text for each way in which a task can be lost."""

LONGEST_IDLE_POLLING = 8 * 86_400 * NS
"""How long (ns) a server app may poll for nodes while no message is under way. Then the run ends with an error. This is
more than a week, because availability often repeats every week."""

MIN_IDLE_POLLS = 1000
"""The run does not end with this error before the app has polled this many times, because it may sleep for days between
two polls."""

FREE_NODE_POLLS = 100_000
"""How often an app may list the nodes in a row without waiting. After that, fedsim assumes that the app waits for nodes
in a loop, and each call lets virtual time pass."""


class RunOverError(BaseException):
    """Ends the server app when the run is over. It is no ``Exception``, because apps catch exceptions."""


class VirtualGrid(Grid, Timeline):
    """A grid whose nodes are the simulator's clients.

    It is also the timeline of the server app: if the app sleeps, the simulator runs. ``clock`` shows this time to the
    app.

    Args:
        sim: the run.
        clients: the clients, which reply to messages.
        models: records the models that pass through the grid.
        advance: runs the next instant of the simulator, and returns False once the run is over.
    """

    def __init__(self, sim: Simulation, clients: AppClients, models: AppModels, advance: Callable[[], bool]) -> None:
        super().__init__()
        self.sim, self.clients, self.models, self.clock = sim, clients, models, clients.clock
        self.rounds = 0
        """The number of rounds that were complete when the app last sent training messages."""
        self.longest_ttl = math.inf
        """The longest time to live of a message (s). The app may set a shorter time for a message."""
        self.ended_by: BaseException | None = None
        """The exception that has ended the run: an error or RunOverError. All later calls of the app raise it again."""
        self._advance = advance
        self._run = internals.Run.create_empty(RUN)
        self._unsent: dict[int, deque[tuple[Message, float]]] = {}
        """The messages that were not sent to a client yet, and when each expires (virtual s), by client id."""
        self._unanswered: set[str] = set()
        """The ids of messages that have no reply yet."""
        self._arrived: dict[str, tuple[Message, Reply | None]] = {}
        """Replies that the app has not fetched yet, by the id of the message that they reply to, in order of arrival.
        Each entry has the reply for the app, and the simulator's record of it, or None if the task was lost."""
        self._abandoned: set[str] = set()
        """The ids of messages for whose replies the app no longer waits."""
        self._numbers = itertools.count(1)
        """Numbers for the ids of new messages."""
        self._idle_polls, self._idle_since = 0, 0
        """How often the app has polled since its last poll with a message under way, and the time of that poll (ns)."""
        self._equal_polls: Counter[frozenset[str] | None] = Counter()
        """How often the app has polled for the same messages, or for the nodes (None), without waiting in between."""

    # ---- Flower's interface, called by the server app -----------------------------------------------------

    @override
    def set_run(self, run: Any) -> None:
        self._run = run

    @property
    @override
    def run(self) -> Any:
        return self._run

    @override
    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    @override
    def get_node_ids(self) -> list[int]:
        self._begin_call()
        self._note_poll(None, free=FREE_NODE_POLLS)
        return [FIRST_NODE + client for client in self.sim.online.nonzero()[0].tolist()]

    @override
    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        self._begin_call()
        batch = list(messages)
        clients = [message.metadata.dst_node_id - FIRST_NODE for message in batch]
        for client in clients:
            if not 0 <= client < self.sim.clients:
                raise ValueError(f"there is no node {FIRST_NODE + client}; Grid.get_node_ids() lists the nodes")
        self.models.publish_sent(batch)
        if any(message.metadata.message_type.startswith("train") for message in batch):
            self.begin_round()
        for message, client in zip(batch, clients, strict=True):
            self._set_next_id(message)
            expires = self.sim.now + min(message.metadata.ttl, self.longest_ttl)
            # Copied, because the app may change its records before they are sent.
            self._unsent.setdefault(client, deque()).append((copy.deepcopy(message), expires))
            self._unanswered.add(message.metadata.message_id)
        if batch:
            self._equal_polls.clear()
            self._schedule_instant(self.sim.queue.now)  # so that the messages are sent
        return [message.metadata.message_id for message in batch]

    @override
    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> list[Message]:
        """Return the replies that have arrived to these messages, or to any. Flower has both names for the ids."""
        self._begin_call()
        if message_ids is None:
            message_ids = reply_to_message_ids
        elif reply_to_message_ids is not None:
            raise TypeError("pull_messages takes only one of reply_to_message_ids and message_ids")
        if message_ids is None:
            message_ids = self._unanswered | self._arrived.keys()
        ids = frozenset(message_ids)
        if not ids & self._arrived.keys():
            self._note_poll(ids, free=1)
        return self._fetch(ids)

    @override
    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        ids = frozenset(self.push_messages(messages))
        until = None if timeout is None else self.sim.queue.now + to_ns(timeout)
        while missing := ids & self._unanswered:
            due = self.sim.next_instant(until)
            if until is not None and (due is None or due > until):
                self._wait_until(until)
                self._abandoned |= missing
                break
            self._run_instant()
        return self._fetch(ids)

    def _begin_call(self) -> None:
        """Check that the run is not over. If the app has waited by reading the clock in a loop, let this time pass."""
        self._require_running()
        self.catch_up()

    def begin_round(self) -> None:
        """Count the completed rounds, and end the run if it has reached its limit ``rounds``."""
        self.rounds = self.models.rounds
        if self.sim.limits.rounds is not None and self.rounds >= self.sim.limits.rounds:
            self.sim.stop("rounds")
            self._require_running()

    def _fetch(self, ids: frozenset[str]) -> list[Message]:
        """Return the replies that have arrived to the messages with these ids, in order of arrival, and forget them."""
        fetched = self.take_arrived(ids)
        self.models.unused += [reply for _, reply in fetched if reply is not None]
        return [flower_reply for flower_reply, _ in fetched]

    def take_arrived(self, ids: frozenset[str]) -> list[tuple[Message, Reply | None]]:
        """Return the result of :meth:`_fetch` with the simulator's records, whose outcomes the caller must give."""
        return [self._arrived.pop(each) for each in list(self._arrived) if each in ids]

    # ---- Waiting ---------------------------------------------------------------------------------------------

    @override
    def now(self) -> int:
        return self.sim.queue.now

    @override
    def wait(self, duration: int) -> None:
        self._require_running()
        self._equal_polls.clear()
        self._wait_until(self.sim.queue.now + duration)

    def wait_for_instant(self, until: int) -> None:
        """Run the next instant of the simulator, or wait until a time (ns) if that is earlier."""
        self._begin_call()
        self._equal_polls.clear()
        self._idle_polls = 0  # the caller has its own limit
        due = self.sim.next_instant(until)
        if due is not None and due <= until:
            self._run_instant()
        else:
            self._wait_until(until)

    def wait_for_nodes(self, seconds: float) -> None:
        """Wait until a client comes online or goes offline.

        Flower's strategies call this method instead of ``sleep`` when they wait for nodes.

        Args:
            seconds: the time between two polls for nodes. The waiting time is a multiple of it.

        Raises:
            SimulationError: if no client will ever come online or go offline.
        """
        change = self.sim.system.availability.next_change()
        if change is None and not self._unanswered:
            self._give_up()
        periods = 1 if change is None else -((self.sim.queue.now - change) // to_ns(seconds))  # rounded up
        self.sleep(seconds * max(1, periods))

    def _note_poll(self, ids: frozenset[str] | None, free: int) -> None:
        """Count a poll of the app, and let virtual time pass if the app waits by polling in a loop.

        Args:
            ids: the ids of the messages for whose replies the app polls; None if it polls for nodes.
            free: how many equal polls in a row take no virtual time.

        Raises:
            SimulationError: if the app has polled for too long while no message was under way.
        """
        now = self.sim.queue.now
        self._idle_polls += 1
        if self._unanswered:
            self._idle_polls, self._idle_since = 0, now
        elif self._idle_polls > MIN_IDLE_POLLS and now - self._idle_since > LONGEST_IDLE_POLLING:
            self._give_up()
        self._equal_polls[ids] += 1
        if self._equal_polls[ids] > free:
            if self._unanswered:
                self._run_instant()
            else:  # there may be no further instant, so time passes by a second
                self._wait_until(now + NS)

    def _give_up(self) -> NoReturn:
        """End the run, because the server app would wait forever."""
        self.ended_by = SimulationError(
            f"the server app waits in vain at {self.sim.now:.6g} s of virtual time: no message is under way and "
            f"{int(self.sim.online.sum())} of {self.sim.clients} nodes are online; "
            "does it want more nodes than there are clients?"
        )
        raise self.ended_by

    def _wait_until(self, time: int) -> None:
        """Run the simulator until ``time`` (ns)."""
        if time > self.sim.queue.now:
            self._schedule_instant(time)
        while self.sim.queue.now < time:
            self._run_instant()

    def _schedule_instant(self, time: int) -> None:
        """Make sure that the simulator has an instant at ``time`` (ns)."""
        self.sim.queue.add(time, Phase.TIMER, ("timer", Timer(time / NS, None)))

    def _run_instant(self) -> None:
        """Run the next instant of the simulator.

        Raises:
            RunOverError: if the run has ended. This error, or any other, also becomes ``ended_by``.
        """
        try:
            with self.clock.show(None):
                running = self._advance()
            if self.clock.failure is not None:
                raise self.clock.failure
            if not running:
                raise RunOverError
        except BaseException as error:
            self.ended_by = error
            raise

    def _require_running(self) -> None:
        """Raise an error if the run is over, which ends the server app. It may have caught the same error before."""
        self.clock.require_app_thread()
        if self.ended_by is None and self.sim.stopped is not None:
            self.ended_by = RunOverError()
        if self.ended_by is not None:
            raise self.ended_by

    # ---- Events of the simulator, for which the strategy calls these methods ----------------------------------

    def dispatch(self) -> None:
        """Send the next message to each client that is idle. Expired messages get an error as reply."""
        for client in sorted(self._unsent):
            queue = self._unsent[client]
            while queue and queue[0][1] <= self.sim.now:
                expired, _ = queue.popleft()
                self._store_reply(expired, error_reply("deadline", expired), None)
            if queue and client not in self.sim.tasks.of_client:
                self._start_task(client, *queue.popleft())
            if not queue:
                del self._unsent[client]

    def _start_task(self, client: int, message: Message, expires: float) -> None:
        """Start the task in which a client replies to a message. The task is lost at the time ``expires`` (s)."""
        # Flower's message types are such as "train" or "train.name-of-function".
        job, _, action = message.metadata.message_type.partition(".")
        if job not in self.sim.strategy.jobs:  # older apps have other message types
            job = "query"
        tag = action or message.metadata.group_id or None
        (task,) = self.sim.dispatch(client, job=job, tag=tag, send_start=False, deadline=expires)
        # The client app's clock starts when the message has arrived.
        (download,) = self.sim.system.network.down(np.array([client]), np.array([message_bytes(message)]))
        self.clients.messages[task] = message, self.sim.queue.now + int(download)

    def deliver(self, reply: Reply) -> None:
        """Store the reply of a task that has arrived, until the app fetches the reply."""
        message, _ = self.clients.messages[reply.task.id]
        flower_reply = self.clients.take_reply(reply.task.id, reply.client)
        self._set_next_id(flower_reply)
        self._store_reply(message, flower_reply, reply)

    def lose(self, task: Task, why: str) -> None:
        """Store an error as reply to the message of a lost task."""
        message = self.clients.drop_task(task.id)
        self._store_reply(message, error_reply(why, message), None)

    def _store_reply(self, message: Message, flower_reply: Message, reply: Reply | None) -> None:
        """Store the reply to a message until the app fetches the reply, unless the app no longer waits for it.

        Args:
            message: the message.
            flower_reply: the reply for the app, which may be an error.
            reply: the simulator's record of this reply; None if the task was lost.
        """
        id = message.metadata.message_id
        self._unanswered.remove(id)
        if id not in self._abandoned:
            self._arrived[id] = flower_reply, reply
        elif reply is not None:
            self.sim.reject(reply, "late")

    def _set_next_id(self, message: Message) -> None:
        internals.set_id(message, f"message-{next(self._numbers)}")


def error_reply(why: str, message: Message) -> Message:
    """Return the error that replies to a message whose task is lost; ``why`` is a key of ``ERRORS``."""
    code, reason = ERRORS[why]
    return Message(Error(code=code, reason=f"Error: {reason}"), reply_to=message)
