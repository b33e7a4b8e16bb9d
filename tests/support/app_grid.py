"""A grid for any ClientApp, whose nodes take a given time for a message, and a clock that only sleeping moves."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import strategy_utils
from flwr.supercore.task_identity import TaskIdentity

from fedsim.flower import as_strategy, internals
from fedsim.flower.dropin import hosts


class AppGrid(Grid):
    """Node ``100 + i`` has the partition ``i``, and handles its messages one after the other."""

    set_run = create_message = None
    run = SimpleNamespace(run_id=1)

    def __init__(self, app: ClientApp, seconds: Iterable[float] = (1, 1, 1)) -> None:
        self.app, self.seconds, self.now = app, dict(enumerate(seconds, 100)), 0.0
        self.spans: dict[int, tuple[float, float]] = {}
        """When a node connects and disconnects; default: it is always there."""
        self.tamper: Callable[[Message], list[Message]] = lambda reply: [reply]
        self.pushed: list[tuple[float, Message]] = []
        self._due: dict[str, tuple[float, Message]] = {}
        self._free = dict.fromkeys(self.seconds, 0.0)
        self._states = {node: RecordDict() for node in self.seconds}
        self._ids = itertools.count()

    def get_node_ids(self) -> list[int]:
        spans = {node: self.spans.get(node, (0, math.inf)) for node in self.seconds}
        return [node for node, (first, last) in spans.items() if first <= self.now < last]

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        messages = list(messages)
        for message in messages:
            internals.set_id(message, str(next(self._ids)))
            node = message.metadata.dst_node_id
            config = next(iter(message.content.config_records.values()))
            work = config.get("work", 1) if message.metadata.message_type == "train" else 0.1
            self._free[node] = max(self._free[node], self.now) + self.seconds[node] * work
            self._due[message.metadata.message_id] = self._free[node], message
            self.pushed.append((self.now, message))
        return [each.metadata.message_id for each in messages]

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        due = [each for each in message_ids if each in self._due and self._due[each][0] <= self.now]
        return [reply for each in due for reply in self.tamper(self._answer(self._due.pop(each)[1]))]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        ids = self.push_messages(messages)
        self.now = max(self._free.values())
        return self.pull_messages(ids)

    def _answer(self, message: Message) -> Message:
        node = message.metadata.dst_node_id
        try:
            return self.app(message, Context(1, node, {"partition-id": node - 100}, self._states[node], {}))
        except Exception as error:  # as a supernode does
            return Message(Error(2, f"Traceback:\n{type(error).__name__}: {error}"), reply_to=message)

    def sent(self, kind: str = "train", node: int | None = None) -> list[tuple[float, Message]]:
        """The messages of a kind, with the times at which they were pushed."""
        of_kind = [each for each in self.pushed if each[1].metadata.message_type == kind]
        return [each for each in of_kind if node in (None, each[1].metadata.dst_node_id)]

    def _sleep(self, seconds: float) -> None:
        self.now += max(seconds, 1e-6)

    @contextmanager
    def as_server(self) -> Iterator[None]:
        """Within the block, be the process of a server app, on this grid's clock."""
        clock = SimpleNamespace(monotonic_ns=lambda: round(self.now * 1e9), sleep=self._sleep)
        with (
            mock.patch.object(hosts, "time", clock),
            mock.patch.multiple(strategy_utils, monotonic=lambda: self.now, sleep=self._sleep),
            mock.patch.multiple(TaskIdentity, _task_id=1, _run_id=1, _node_id=1),
        ):
            yield

    def start(self, strategy, first: ArrayRecord | None = None, rounds: int = 3, **arguments):
        """Run a strategy of Flower, or the result of ``as_strategy``."""
        with self.as_server():
            return strategy.start(self, ArrayRecord([np.zeros(2)]) if first is None else first, rounds, **arguments)

    def serve(self, strategy, rounds: int = 3, start: dict | None = None, **settings):
        """Run a strategy of fedsim; return Flower's result and the run."""
        drop_in = as_strategy(strategy, **settings)
        return self.start(drop_in, rounds=rounds, **(start or {})), drop_in.run


def descending(weights: Iterable[float] = (10, 20, 70, 5, 5, 5), key: str = "num-examples") -> ClientApp:
    """A client that moves each array towards its partition id, halfway in each unit of ``work``.

    The array ``count`` grows by the id; ``ids`` and ``mask`` stay.
    """
    app, weights = ClientApp(), list(weights)

    @app.train()
    def _(message, context):
        goal, left = context.node_config["partition-id"], 0.5 ** message.content["config"].get("work", 1)
        model = ArrayRecord()
        for name, array in next(iter(message.content.array_records.values())).items():
            x = array.numpy()
            moved = x + goal if name == "count" else x if name in ("ids", "mask") else goal + (x - goal) * left
            model[name] = Array(np.asarray(moved))
        metrics = MetricRecord({key: weights[goal], "loss": float(goal), "pair": [1.0, float(goal)]})
        return Message(RecordDict({"model": model, "numbers": metrics}), reply_to=message)

    @app.evaluate()
    def _(message, context):
        goal = context.node_config["partition-id"]
        x = next(iter(message.content.array_records.values())).to_numpy_ndarrays()[0]
        metrics = {key: weights[-1 - goal], "accuracy": float(x.mean()) + goal, "mean": float(x.mean())}
        return Message(RecordDict({"numbers": MetricRecord(metrics)}), reply_to=message)

    return app
