"""The clients of a simulated Flower app: they call the app's ``ClientApp`` and keep its state between calls.

In Flower, a server app sends messages to nodes, and a ``ClientApp`` replies to each message. In the simulation, each
message is a task of a simulated client. :class:`AppClients` is the *problem* of the run, and also its *trainer*, the
object that trains tasks. When a task starts, :meth:`AppClients.train` calls the ``ClientApp`` with the task's message.
It stores the reply and the client's new state until the reply arrives in virtual time. If the task is lost, both are
dropped.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD, TensorSpec
from fedsim.core.errors import ConfigError, TaskError, error_text
from fedsim.core.randomness import Draw, Randomness, seeded
from fedsim.core.vectors import Layout
from fedsim.flower.simulated.reads import Reads, find_alike, find_lines, watch
from fedsim.flower.simulated.virtual_time import AppClock, Timeline
from fedsim.training import Measurements, ProblemWithTrainer, TaskInput, TaskResult, Trainer

RUN = 1
"""The id of the run in Flower."""

FIRST_NODE = 10**9
"""Client ``i`` has the node id ``FIRST_NODE + i`` in Flower, which is easy to read, and never the server's id."""


class AppKeys(NamedTuple):
    """The keys of an app that tell how much work a client does, as far as the app has named them."""

    examples: str = "num-examples"
    """The metric in replies with the number of examples."""
    steps: str | None = None
    """The key in the configuration of ``train`` messages with the local steps."""
    epochs: str | None = None
    others: tuple[str, ...] = ()
    """Further keys that a strategy sends, and that the client must read."""


class AppClients(ProblemWithTrainer, Trainer):
    """The problem and the trainer of a run with a Flower app: all clients, with their states and messages.

    Args:
        run_config: the app's settings.
        count_work: returns how many local steps a client has made and how many examples it has processed, given a
            message and its reply.
    """

    client_app: ClientApp
    """The app's client side; set when the app is loaded."""

    keys = AppKeys()

    def __init__(
        self, run_config: Mapping[str, Any], count_work: Callable[[Message, Message], tuple[int, int]]
    ) -> None:
        self.clients = 0
        self.layout = Layout(names=(), shapes=(), dtype=torch.uint8)  # until `models` has found the app's model
        self.clock = AppClock()
        self.messages: dict[int, tuple[Message, int]] = {}
        """The message of each running task, and the time at which the client has received it (ns), by task id."""
        self._run_config, self._count_work = run_config, count_work
        self._replies: dict[int, tuple[Message, RecordDict]] = {}
        """The reply that has not arrived yet, and the client's new state, by task id."""
        self._states: dict[int, RecordDict] = {}
        """The state of each client in the app (``context.state``), by client id."""
        self._processed: dict[int, int] = {}
        """How many examples each client has processed for its last training message, by client id."""

    def begin(self, announce: Callable[[str, str], None], source_files: Sequence[Path], on_error: str) -> None:
        """Start a run. Attributes that are set here are no part of the problem's hash.

        Args:
            announce: warns once of each kind, given a text and its kind.
            source_files: the files of the app, as far as they are known.
            on_error: the setting ``faults.on_error``.
        """
        self.announce, self._source_files, self._on_error = announce, source_files, on_error
        self.own_work: dict[int, tuple[int | None, int]] = {}
        """For each client that has not read its work in its last training message: the number that it has
        under another key or in ``run_config``, if any, and the steps that it was charged."""
        self._unread: set[str] = set()

    def end(self) -> None:
        """Drop the functions of the run and of its strategy, which both hold this object."""
        del self.announce, self._count_work

    @override
    def train(self, group: Sequence[TaskInput]) -> list[TaskResult]:
        return [self._train_task(task) for task in group]

    def _train_task(self, task: TaskInput) -> TaskResult:
        """Let the app reply to the message of a task, and store the reply.

        The result has no payload and no state, because the app's server gets the reply itself.
        """
        message, received = self.messages[task.id]
        timeline, down_bytes = Timeline(received), message_bytes(message)
        context = Context(
            run_id=RUN,
            node_id=FIRST_NODE + task.client,
            node_config={"partition-id": task.client, "num-partitions": self.clients},
            state=copy.deepcopy(self._states.get(task.client, RecordDict())),
            run_config=dict(self._run_config),
        )
        records = message.content.config_records.values() if message.has_content() else ()
        config = {key: each for record in records for key, each in record.items()}
        reads = watch(message) if task.job == "train" and self.keys != AppKeys() else None
        error, has_model = None, _has_model(message)  # the app may empty its message
        try:
            reply = self._call_app(task, message, context, timeline)
        except (Exception, SystemExit) as raised:
            text = f"the client app raised {type(raised).__name__}: {error_text(raised)}"
            if "No evaluate function registered" in text:  # Flower's strategies evaluate by default
                text += "; give the app's strategy fraction_evaluate=0"
            fatal = isinstance(raised, (MemoryError, torch.OutOfMemoryError))
            text += f" (client {task.client}, task {task.id}, '{task.job}')"
            if self._on_error == "fail" and not fatal:
                text += "; to go on without this reply, as Flower does, set faults.on_error=drop"
            error = TaskError(text, task.id, fatal)
            error.__cause__ = raised
        timeline.catch_up()  # the app may have waited by reading the clock in a loop, instead of sleeping
        waited = timeline.now() - received
        if error is not None:
            measured = Measurements(samples=0, down_bytes=down_bytes, up_bytes=0, waited=waited)
            return TaskResult(payload={}, state={}, steps=0, error=error, measured=measured)
        if reads is None or reply.has_error():
            steps, samples = self._count_work(message, reply)
        else:
            steps, samples = self._count_done_work(task.client, message, reply, config, reads)
        if task.job == "train":
            self._processed[task.client] = samples
        self._replies[task.id] = reply, context.state
        # Secure aggregation also exchanges its keys in training messages, which have no model.
        is_update = task.job == "train" and not reply.has_error() and (steps > 0 or has_model or _has_model(reply))
        measured = Measurements(samples, down_bytes, message_bytes(reply), waited)
        return TaskResult(payload={}, state={}, steps=steps, finite=True, measured=measured, is_update=is_update)

    def _count_done_work(
        self, client: int, message: Message, reply: Message, config: dict[str, Any], reads: Reads
    ) -> tuple[int, int]:
        """Return the steps and examples of a task, given its configuration as it was sent. Warn of unread keys."""
        name, work_key = next(iter(message.content.config_records), "config"), self.keys.steps or self.keys.epochs
        is_own = False
        for key in _unread_keys((work_key, *self.keys.others), config, reads):
            other = find_alike(key, reads.keys) or find_alike(key, self._run_config)
            values = config if other in reads.keys else self._run_config
            warn = partial(self._warn_of_unread, key, other, name, values is config)
            if reads.is_copied:
                if other:
                    warn("may not read")
            elif key == work_key:
                is_own, config[key] = True, _as_work(values.get(other or ""))
                work = "strategy.epochs or strategy.local_steps" if config[key] is None else f"{other}={config[key]}"
                warn(f"is charged for {work}, because it does not read")
            else:
                warn("does not read")
        done = ConfigRecord({key: each for key, each in config.items() if each is not None})
        message.content = RecordDict({**message.content.array_records, name: done})
        steps, samples = self._count_work(message, reply)
        self.own_work.pop(client, None)
        if is_own:
            self.own_work[client] = config[work_key or ""], steps
        return steps, samples

    def _warn_of_unread(self, key: str, other: str | None, record: str, is_sent: bool, problem: str) -> None:
        """Warn once of a key in a record. The client may use ``other`` of this record, or else of ``run_config``."""
        if key not in self._unread:
            self._unread.add(key)
            source = "config" if record == "fitins.config" else f'message.content["{record}"]'
            place = f' in place of {source}["{other}"]' if is_sent else ""
            if other and not is_sent:
                place = f' in place of run_config["{other}"]{find_lines(other, self._source_files)}'
            text = f"the client app {problem} the '{key}' that is sent; read {source}[\"{key}\"]{place}"
            self.announce(text, f"unread {key}")

    def _call_app(self, task: TaskInput, message: Message, context: Context, timeline: Timeline) -> Message:
        """Call the ``ClientApp`` with the task's random numbers and the client's clock, and return its reply."""
        draw = self._randomness("flower client", task.client, task.earlier_tasks)
        with seeded_for_app(draw), self.clock.show(timeline):
            reply = self.client_app(message, context)
        if not isinstance(reply, Message):
            raise TypeError(f"it returned a {type(reply).__name__} instead of a Message")
        if reply.metadata.reply_to_message_id != message.metadata.message_id:
            raise ValueError("it returned a Message that is no reply to the one it got")
        return copy.deepcopy(reply)  # the client may keep the arrays of its reply, and change them later

    def take_reply(self, task: int, client: int) -> Message:
        """Return the reply of a task that has arrived, and make the client's new state current."""
        del self.messages[task]
        reply, self._states[client] = self._replies.pop(task)
        return reply

    def drop_task(self, task: int) -> Message:
        """Return the message of a task that is lost. The reply and the client's new state are dropped."""
        self._replies.pop(task, None)
        return self.messages.pop(task)[0]

    # ---- Methods of every problem. The server app has the model and evaluates it -------------------------------

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.clients = clients
        self.samples = np.ones(clients, dtype=np.int64)  # unknown; with 0 examples a client would get no tasks

    @override
    def initial(self) -> Tensor:
        return self.layout.zeros()

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        raise ConfigError("problem: the gradients of a Flower app are computed by the app alone")

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}

    @override
    def trainer(self, randomness: Randomness, device: torch.device) -> AppClients:
        if not hasattr(self, "client_app"):
            raise ConfigError("problem: a Flower app can only be trained by strategy=flower")
        if device.type != "cpu":
            raise ConfigError(f"device={device.type}: a Flower app chooses its device itself; leave pool.device=cpu")
        self._randomness = randomness
        return self

    @override
    def client_table(self) -> dict[str, NDArray[Any]]:
        return {"samples": np.array([self._processed.get(client, 0) for client in range(self.clients)], dtype=np.int64)}


class ReplyToMessage(LocalSGD):
    """The local rule of clients that reply to messages."""

    trains_at_dispatch = True  # because only the reply shows how many steps and bytes a task has

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {}


# ---- Functions for the other modules, too --------------------------------------------------------------------


@contextmanager
def seeded_for_app(draw: Draw) -> Iterator[None]:
    """Within the block, seed the global random generators for code of the app."""
    with seeded(draw.torch_seed()):
        torch.cuda.manual_seed_all(draw.torch_seed())  # the app may use any GPU
        yield


def array_items(array: Array) -> NDArray[Any]:
    """Return the items of an array. If only the app can deserialise the array, return its bytes."""
    if array.stype == "numpy.ndarray" and array.data:  # an array without data is the empty model of an older app
        return array.numpy()
    return np.frombuffer(array.data, dtype=np.uint8)


def message_bytes(message: Message) -> int:
    """Return the size of a message: the items of its arrays, and the values of type ``bytes`` in its configuration.

    In secure aggregation, such values contain masked models. Metrics, other settings and headers do not count, as with
    other strategies of fedsim.
    """
    if not message.has_content():
        return 0
    total = 0
    for record in message.content.array_records.values():
        for array in record.values():
            # Arrays of older apps only have dtype and shape in their data. For others, no data must be decoded here.
            if array.stype == "numpy.ndarray" and array.dtype:
                total += math.prod(array.shape) * np.dtype(array.dtype).itemsize
            else:
                total += array_items(array).nbytes
    for settings in message.content.config_records.values():
        for value in settings.values():
            values = value if isinstance(value, list) else [value]
            total += sum(len(each) for each in values if type(each) is bytes)
    return total


def _unread_keys(keys: Sequence[str | None], config: Mapping[str, Any], reads: Reads) -> list[str]:
    """Return those of the ``keys`` that were sent in ``config``, and that the client app has not read."""
    sent = [key for key in keys if key is not None and key in config]
    return [key for key in sent if not (key in reads.keys or (key == "proximal-mu" and "proximal_mu" in reads.keys))]


def _as_work(value: Any) -> int | None:
    """Return a value if it can be a number of steps or epochs."""
    return value if type(value) is int and 0 <= value <= 10**6 else None


def _has_model(message: Message) -> bool:
    return message.has_content() and first_arrays(message) is not None


def first_arrays(message: Message) -> ArrayRecord | None:
    """Return the first array record of a message, which is the model if the message has one; None if it has none."""
    return next(iter(message.content.array_records.values()), None)
