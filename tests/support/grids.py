"""A Flower grid in the process of a test: nodes are contexts, and time is the test's own."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from threading import RLock
from typing import Any
from unittest.mock import patch

import pytest
from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp import Grid
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.supercore.task_identity import TaskIdentity

from fedsim.configuration.compose import compose_run
from fedsim.flower.client_app import app
from fedsim.flower.messages import TRAIN, DeploymentConfig, DeploymentSettings
from fedsim.flower.node.learner import Learner
from fedsim.flower.node.step_times import time_terms
from support import TESTS


class Ticks:
    """A clock that goes only while somebody sleeps, who is woken when something happens."""

    def __init__(self) -> None:
        self.seconds = 100.0
        self.at: list[tuple[float, Callable[[], None]]] = []

    def __call__(self) -> float:
        return self.seconds

    def sleep(self, seconds: float) -> None:
        end = self.seconds + seconds
        self.seconds = min([end, *(at for at, _ in self.at)])
        due = [each for each in self.at if each[0] <= self.seconds]
        self.at = [each for each in self.at if each[0] > self.seconds]
        for _, what in due:
            what()

    def later(self, seconds: float, what: Callable[[], None]) -> None:
        """Call ``what`` when so many seconds have passed."""
        self.at.append((self.seconds + seconds, what))


@dataclass
class OneNode:
    """A node: what it was started with, and how many seconds it takes for a local step."""

    config: dict[str, Any]
    per_step: float = 0.0
    name: str = ""
    """Under which its key has been registered."""
    silent: tuple[str, ...] = ()
    """Types of the messages that it leaves without an answer."""
    state: RecordDict = field(default_factory=RecordDict)
    free_at: float = 0.0
    """When it has handled all its messages, one by one."""


_TIMED: dict[tuple[Any, ...], dict[str, float]] = {}


def timed_once(learner: Learner, client: int) -> dict[str, float]:
    """As ``time_terms``, which takes half of a small deployment, but once for each kind of problem and model."""
    key = type(learner.problem), learner.problem.layout.size, learner.problem.layout.dtype, learner.device
    if key not in _TIMED:
        _TIMED[key] = time_terms(learner, client)
    return _TIMED[key]


class TestGrid(Grid):
    """Nodes in this process, by id; their messages go through Flower's own serialisation."""

    __test__ = False

    def __init__(self, run_config: dict[str, Any], clock: Ticks, client_app: ClientApp = app) -> None:
        self.run_config, self.clock, self.client_app = run_config, clock, client_app
        self.nodes: dict[int, OneNode] = {}
        self.asked: dict[str, tuple[Message, float]] = {}
        self.expiring: set[str] = set()
        self.pushed: list[Message] = []
        self.tamper: Callable[[Message, Message], Message] = lambda asked, reply: reply
        self.time_terms = timed_once
        self._count = 0
        TaskIdentity.run_id, TaskIdentity.node_id, TaskIdentity.task_id = 1, 1, 1

    def add(self, node: int, per_step: float = 0.0, **config: Any) -> None:
        """Start a node."""
        self.nodes[node] = OneNode({key.replace("_", "-"): value for key, value in config.items()}, per_step)

    def remove(self, node: int) -> None:
        """Kill a node."""
        del self.nodes[node]

    def restart(self) -> None:
        """Begin a new run of Flower. Nodes finish the tasks of the old run, and Flower forgets their states."""
        for message, _ in self.asked.values():
            if (node := self.nodes.get(message.metadata.dst_node_id)) is not None:
                self._answer(node, carried(message))
        self.asked.clear()
        for node in self.nodes.values():
            node.state, node.free_at = RecordDict(), 0.0

    # ---- Grid ----------------------------------------------------------------------------------------

    def _unexpected(self, *args: Any, **kwargs: Any) -> Any:
        """Fail. Stands for the methods of a grid that fedsim does not need."""
        raise AssertionError("this method of the grid should not be needed")

    set_run = create_message = send_and_receive = _unexpected
    run = property(_unexpected)

    def get_node_ids(self) -> Iterable[int]:
        return list(self.nodes)

    def get_nodes(self) -> Iterable[NodeInfo]:
        return [NodeInfo(node_id=node, name=held.name) for node, held in self.nodes.items()]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        ids = []
        for message in messages:
            self._count += 1
            name = f"message-{self._count}"
            message.metadata.__dict__["_message_id"] = name
            self.pushed.append(message)
            took = self._takes(message)
            self.asked[name] = (message, self.clock() + took)
            if took:
                self.clock.later(took, lambda: None)
            ids.append(name)
        return ids

    def _takes(self, message: Message) -> float:
        node = self.nodes.get(message.metadata.dst_node_id)
        if node is not None and message.metadata.message_type in node.silent:
            return message.metadata.ttl
        if node is None:
            return 0.0
        steps = message.content["task"]["steps"] if message.metadata.message_type == TRAIN else 0
        takes = max(node.free_at - self.clock(), 0.0) + node.per_step * steps
        node.free_at = self.clock() + takes
        if takes > message.metadata.ttl:
            self.expiring.add(message.metadata.message_id)
        return min(takes, message.metadata.ttl)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        replies = []
        for name in message_ids:
            if name not in self.asked:
                continue
            message, due = self.asked[name]
            node = self.nodes.get(message.metadata.dst_node_id)
            if node is None:  # Flower reports neither a node that is gone nor a message that has expired
                del self.asked[name]
            elif due <= self.clock():
                del self.asked[name]
                if message.metadata.message_type not in node.silent and name not in self.expiring:
                    replies.append(self.tamper(message, carried(self._answer(node, carried(message)))))
        return replies

    def _answer(self, node: OneNode, message: Message) -> Message:
        context = Context(1, message.metadata.dst_node_id, node.config, node.state, self.run_config)
        try:
            # A real node has its own process. Here the server may hold this lock while it waits for the pulling thread.
            lock = patch("fedsim.core.randomness._SEEDING", RLock())
            with lock, patch("fedsim.flower.client_app.time_terms", self.time_terms):
                return self.client_app(message, context)
        except Exception as error:  # as a SuperNode does
            return Message(
                Error(2, f"Traceback (most recent call last):\n{type(error).__name__}: {error}"), reply_to=message
            )


def carried(message: Message) -> Message:
    """What comes out of Flower's serialisation at the other end."""
    objects = get_all_nested_objects(message)
    contents = {name: each.deflate() for name, each in objects.items()}
    other = inflate_object_from_contents(message.object_id, contents)
    other.metadata.__dict__["_message_id"] = message.metadata.message_id
    return other


SMALL = ("problem=least_squares", "clients=3", "cohort=3", "rounds=2", "local.batch_size=50", "local.lr=0.01",
         "network=none")  # fmt: skip
IMAGES = ("problem=classification", "problem.validation=0.02", "model.hidden=[8]", "partition=iid")


@lru_cache
def composed(*overrides: str) -> tuple[dict[str, Any], dict[str, str]]:
    """A small configuration; Hydra takes longer than the run."""
    return compose_run([*SMALL, *overrides], TESTS)


def grid_of(
    tmp_path: Any, *overrides: str, speeds: tuple[float, ...] = (0.0, 0.0, 0.0), loader: str = "", **settings: Any
) -> TestGrid:
    """A grid for a small configuration, with a node of each speed (seconds per step), numbered from 1000."""
    config, choices = composed(*overrides)
    config = {**config, "out": str(tmp_path / "out")}
    given = DeploymentSettings(**{"poll_seconds": 0.1, **settings})
    grid = TestGrid(DeploymentConfig(config, choices, given, loader).run_config(), Ticks())
    for client, per_step in enumerate(speeds):
        grid.add(1000 + client, per_step, partition_id=client, num_partitions=len(speeds))
    return grid


def deployed(grid: TestGrid, **more: Any) -> Any:
    """The records of a deployment on a grid."""
    from fedsim.flower.server_app import deploy

    return deploy(grid, DeploymentConfig.parse(grid.run_config), read_clock=grid.clock, sleep=grid.clock.sleep, **more)


def killed(grid: TestGrid, when: Callable[[Any], bool]) -> None:
    """Run a deployment until ``when(deployment)`` holds after a poll, and leave its files as ``kill -9`` would."""
    out = Path(DeploymentConfig.parse(grid.run_config).config["out"])

    def kill(deployment: Any) -> None:
        if when(deployment):
            shutil.copytree(out, out.with_name("killed"))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        deployed(grid, observer=kill)
    shutil.rmtree(out)
    out.with_name("killed").rename(out)
    prepare_resume(grid)


def prepare_resume(grid: TestGrid) -> None:
    """Let the next deployment on a grid continue the last one."""
    grid.restart()
    grid.run_config = replace(DeploymentConfig.parse(grid.run_config), resume=True).run_config()
