"""The node side of a deployment: the Flower ``ClientApp`` that trains the tasks of one client.

Each node runs a supernode, a program of Flower that receives messages from the deployment's server. For each message,
the supernode starts a new process, which runs this code and returns one reply. There are two kinds of messages:

* ``describe``: the reply says which client the node is, how much data it has, and how fast it is.
* ``train``: the node trains one task, and the reply has the task's update. The message has a
  :class:`~fedsim.flower.messages.TaskRequest`, the model, and the extra tensors of the strategy.

The training is the same as in a simulation: the process builds the problem and the local rules from the server's
configuration, and uses the same trainer and the same random numbers.

Some local rules keep *state* at the client between its tasks, such as control variates. As in a simulation, the new
state of a task replaces the old one only if the server uses the task's update. The node learns this from a later
``train`` message. Until then, :class:`ClientStore` keeps the new state as *pending*.
"""

from __future__ import annotations

import copy
import secrets
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.common.constant import ErrorCode
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD, TensorSpec
from fedsim.client.sgd import MAX_STEPS
from fedsim.communication import Channel
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.constructors import locate
from fedsim.core import __version__
from fedsim.core.checks import check_int, check_seconds
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import all_finite
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import LabelTable, Partition
from fedsim.data.partitions.base import Indices
from fedsim.flower.messages import (
    CONFIG_KEY,
    LOADER_KEY,
    ClientOffer,
    DeploymentConfig,
    MessageError,
    NodeDescription,
    TaskReport,
    TaskRequest,
    content_of,
    pack_tensors,
    unpack_tensors,
)
from fedsim.problems import Problem
from fedsim.problems.supervised import Supervised
from fedsim.runs.noise_level import choose_noise
from fedsim.simulation.tasks import untrained_payload
from fedsim.training import TaskInput, Trainer
from fedsim.training.backend import trainer_for

app = ClientApp()
"""The object that a supernode calls for each message."""


@app.query("describe")
def describe(message: Message, context: Context) -> Message:
    """Reply with a :class:`~fedsim.flower.messages.NodeDescription` of this node."""
    return _reply(message, context, _describe_node)


@app.train("task")
def train(message: Message, context: Context) -> Message:
    """Train one task and reply with its update."""
    return _reply(message, context, _train_task)


def _reply(message: Message, context: Context, handle: Callable[[RecordDict, Context], RecordDict]) -> Message:
    """Return the reply to a message. If the message or the configuration is invalid, the reply is an error.

    Args:
        message: the message from the server.
        context: the node's settings and state, and the configuration of the run.
        handle: a function that returns the records of the reply, given the records of the message.
    """
    try:
        return Message(handle(content_of(message), context), reply_to=message)
    except FedsimError as error:
        return Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, str(error)), reply_to=message)


def _describe_node(content: RecordDict, context: Context) -> RecordDict:
    """Return the records of the reply to a ``describe`` message.

    The node's settings ``partition-id`` and ``num-partitions`` take precedence over the client id and the number of
    clients that the server offers. The server checks both.
    """
    offer = ClientOffer.unpack(content, "offer")
    config = context.node_config
    client = check_int("partition-id", config.get("partition-id", offer.client))
    clients = check_int("num-partitions", config.get("num-partitions", offer.clients), minimum=1)
    samples, parameters, seconds = 0, 0, 0.0
    if client < offer.clients:  # otherwise the server rejects the node
        learner = _learner_for(context, client)
        samples, parameters = int(learner.problem.samples[client]), learner.problem.layout.size
        seconds = _seconds_per_gradient(learner, client) if samples else 0.0
    pause, next_steps = _pause_and_steps(config)
    description = NodeDescription(
        client=client,
        clients=clients,
        samples=samples,
        parameters=parameters,
        seconds_per_gradient=seconds,
        pause=pause,
        next_steps=next_steps,
        fedsim=__version__,
    )
    return RecordDict({"description": description.pack()})


def _train_task(content: RecordDict, context: Context) -> RecordDict:
    """Train a task, and return the records of the reply to its ``train`` message."""
    request = TaskRequest.unpack(content, "task")
    client = context.node_config.get("partition-id")
    if request.client < 0 or (client is not None and request.client != client):
        raise MessageError(f"the task is for client {request.client}, this node is client {client}")
    learner = _learner_for(context, request.client)
    start, extra_tensors = _task_tensors(content, request, learner)
    store = ClientStore(context.state)
    store.resolve(request.accepted, request.undecided)
    rule = learner.jobs[request.job]
    state = {**learner.initial_state(), **store.current()}
    task = TaskInput(
        request.task, request.client, request.earlier_tasks, request.job, start, extra_tensors,
        {name: tensor for name, tensor in state.items() if name not in rule.write_only_state},
        request.lr, request.steps,
    )  # fmt: skip
    untrained = untrained_payload(rule, task, learner.randomness)
    if store.state_changes():  # the server does not have this state, and could not add these vectors again
        untrained = {name: x for name, x in untrained.items() if name not in learner.channel.origins(untrained)}
    began = time.perf_counter()
    (result,) = learner.trainer.train([task])
    seconds = time.perf_counter() - began
    if result.error is not None:
        raise result.error
    store.put_pending(request.task, result.state)
    payload, channel = result.payload, learner.channel
    if channel.handles_updates:
        # The channel is new in each process, so the store keeps the client's feedback vectors between tasks.
        channel.feedback_vectors[request.client] = store.feedback_vectors()
        statistics = channel.take_statistics(payload)
        # A server that repeats a task must not get the same noise again, which it could subtract.
        channel.noise_source = Randomness(secrets.randbits(64))
        encoded = channel.encode_update(request.client, request.earlier_tasks, payload, start, untrained)
        payload = channel.pack(encoded, statistics)
        store.put_feedback_vectors(channel.feedback_vectors[request.client])
    pause, next_steps = _pause_and_steps(context.node_config)
    report = TaskReport(
        task=request.task,
        client=request.client,
        steps=result.steps,
        samples=int(learner.problem.samples[request.client]),
        seconds=seconds,
        state_changes=store.state_changes(),
        pause=pause,
        next_steps=next_steps,
    )
    return RecordDict({"report": report.pack(), "payload": pack_tensors(payload)})


def _task_tensors(content: RecordDict, request: TaskRequest, learner: Learner) -> tuple[Tensor, dict[str, Tensor]]:
    """Check the values of a ``train`` message, and return the model ``[d]`` and the extra tensors of the strategy.

    Raises:
        MessageError: if a value or tensor is invalid.
    """
    if request.job not in learner.jobs:
        raise MessageError(f"there is no job '{request.job[:40]}', this node's are {sorted(learner.jobs)}")
    if min(request.task, request.earlier_tasks, request.steps, request.lr) < 0 or request.steps > MAX_STEPS:
        raise MessageError(
            f"task {request.task}, earlier_tasks {request.earlier_tasks}, steps {request.steps} and lr {request.lr} "
            "are out of range"
        )
    layout = learner.problem.layout
    start = unpack_tensors(content, "start", {"start": TensorSpec((layout.size,), layout.dtype)})["start"]
    extra_tensors = unpack_tensors(content, "extra_tensors")
    for name, tensor in {"start": start, **extra_tensors}.items():
        if not all_finite(tensor):
            raise MessageError(f"'{name}' has non-finite values")
    return start, extra_tensors


def _pause_and_steps(config: Mapping[str, Any]) -> tuple[float, int]:
    """Return two settings of the node: the pause before its next task (s), and the local steps of this task or -1.

    With -1, the server chooses the number of steps.
    """
    pause = check_seconds("pause", config.get("pause", 0.0), minimum=0)
    return pause, check_int("steps", config.get("steps", -1), minimum=-1, maximum=MAX_STEPS)


# ---- The client's state ------------------------------------------------------------------------------------

CURRENT = "fedsim.committed"
"""The name of the record that holds the client's current state."""

PENDING = "fedsim.pending."
"""The beginning of the names of records with pending states. The id of the task follows."""

FEEDBACK = "fedsim.feedback"
"""The name of the record with the vectors by which the client corrects the errors of the compression in its next
update."""

STATE_CHANGES = "fedsim.state_changes"
"""The name of the record that counts how often the current state has changed."""


class ClientStore:
    """The client's state, in records that Flower keeps for this node between the messages of a run.

    The new state of a task is pending until the server has used or discarded the task's update.

    Args:
        records: the attribute ``state`` of the Flower context.
    """

    def __init__(self, records: RecordDict) -> None:
        self.records = records

    def resolve(self, accepted: Iterable[int], undecided: Iterable[int]) -> None:
        """Replace the current state by the pending states of accepted tasks, and delete the states of discarded tasks.

        Args:
            accepted: ids of tasks whose updates the server has used, in this order. The server may list a task more
                than once, so tasks without a pending state are ignored.
            undecided: ids of tasks whose updates the server may still use. Their states stay pending.
        """
        for task in accepted:
            state = self.records.pop(f"{PENDING}{task}", None)
            if isinstance(state, ArrayRecord):
                self.records[CURRENT] = ArrayRecord({**self.records.get(CURRENT, {}), **state})
                self.records[STATE_CHANGES] = ConfigRecord({"count": self.state_changes() + 1})
        still_pending = {f"{PENDING}{task}" for task in undecided}
        for name in [each for each in self.records if each.startswith(PENDING) and each not in still_pending]:
            del self.records[name]

    def state_changes(self) -> int:
        """Return how often the current state has changed."""
        return int(str(self.records[STATE_CHANGES]["count"])) if STATE_CHANGES in self.records else 0

    def current(self) -> dict[str, Tensor]:
        """Return the current state; empty before the server has used an update with a state."""
        return unpack_tensors(self.records, CURRENT) if CURRENT in self.records else {}

    def feedback_vectors(self) -> dict[str, Tensor]:
        """Return the feedback vectors of the compression, by tensor name."""
        return unpack_tensors(self.records, FEEDBACK) if FEEDBACK in self.records else {}

    def put_feedback_vectors(self, vectors: dict[str, Tensor]) -> None:
        """Store the feedback vectors of the compression, which are valid even if the server discards the update."""
        if vectors:
            self.records[FEEDBACK] = pack_tensors(vectors)

    def put_pending(self, task: int, state: dict[str, Tensor]) -> None:
        """Store the new state that a task has produced, until :meth:`resolve` makes it current or deletes it."""
        if state:
            self.records[f"{PENDING}{task}"] = pack_tensors(state)


# ---- Problem, local rules and trainer ----------------------------------------------------------------------


@dataclass(frozen=True)
class Learner:
    """The objects that all tasks of a node need."""

    problem: Problem
    """Data, model and loss."""
    jobs: Mapping[str, LocalSGD]
    """The local rules by name. A local rule is what a client computes in one task."""
    trainer: Trainer
    randomness: Randomness
    channel: Channel
    """Changes an update before it is sent: simulated attacks, privacy noise and compression."""

    def initial_state(self) -> dict[str, Tensor]:
        """Return the client's state before its first task."""
        return {
            name: tensor
            for rule in self.jobs.values()
            for name, tensor in rule.initial_state(self.problem.layout).items()
        }


def _learner_for(context: Context, client: int) -> Learner:
    """Return the learner of a client, for the configuration in a Flower context."""
    text, loader = context.run_config.get(CONFIG_KEY), context.run_config.get(LOADER_KEY)
    # Without a loader, all clients have the same learner. Its key in the cache must not depend on the client.
    data_owner = (client, tuple(context.node_config.items())) if loader else None
    return _build_learner(text, loader, data_owner)


@lru_cache(maxsize=8)  # for processes that handle many messages, such as the tests
def _build_learner(text: Any, loader: Any, data_owner: tuple[int, tuple[tuple[str, Any], ...]] | None) -> Learner:
    """Build the learner of a configuration.

    Args:
        text: the whole configuration as a JSON string.
        loader: ``package.module:function`` that loads the node's local data; empty or None if there are none.
        data_owner: the client id of the node, and the node's settings as pairs; None without local data.
    """
    config = DeploymentConfig.parse({CONFIG_KEY: text, LOADER_KEY: loader or ""})
    # `out` and `initial` are paths on the server's machine.
    assembly = Assembly({**config.config, "out": None, "initial": None}, config.choices)
    problem, randomness = assembly.problem, Randomness(assembly.seed)
    if data_owner is not None:
        client, node_config = data_owner
        problem = _with_local_data(problem, config.loader, client, dict(node_config))
    torch.set_num_threads(1)  # several threads would add numbers in another order, and are slower for small models
    problem.prepare(assembly.clients, randomness)
    if data_owner is not None and problem.samples[client] != problem.samples.sum():
        raise ConfigError(f"loader={config.loader}: all examples of its Problem must belong to client {client}")
    jobs = copy.deepcopy(dict(assembly.strategy.jobs))
    for rule in jobs.values():
        rule.prepare(problem)
    channel = assembly.channel(problem.layout, randomness)
    channel.poison(problem)  # a simulated attack may change the examples of its clients
    if channel.clients_add_noise and channel.accountant is not None:
        channel.accountant.neighbours = channel.accountant.privacy.neighbours_if(absence_leaves_gap=False)
        choose_noise(channel.accountant, assembly.strategy, assembly.stop)
    return Learner(problem, jobs, trainer_for(problem, jobs, randomness), randomness, channel)


def _seconds_per_gradient(learner: Learner, client: int) -> float:
    """Return how long one gradient takes on this node, measured on three steps of plain SGD."""
    jobs = {"probe": LocalSGD(batch_size=next(iter(learner.jobs.values())).batch_size)}
    trainer = trainer_for(learner.problem, jobs, learner.randomness)
    start = learner.problem.initial()

    def train(steps: int) -> None:
        trainer.train([TaskInput(0, client, 0, "probe", start, {}, {}, lr=0.0, steps=steps)])

    train(steps=1)  # not measured, because the first step includes preparations
    began = time.perf_counter()
    train(steps=3)
    return (time.perf_counter() - began) / 3


# ---- Local data --------------------------------------------------------------------------------------------


class OneHolder(Partition):
    """A partition that gives all examples to one client."""

    def __init__(self, client: int) -> None:
        self.client = client

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        return np.full(len(table), self.client, dtype=np.int64)


def _with_local_data(problem: Problem, loader: str, client: int, node_config: Mapping[str, Any]) -> Problem:
    """Return the configured problem with the node's local data, which a user's function loads.

    Args:
        problem: the configured problem, which defines the model.
        loader: ``package.module:function``. The function receives ``node_config`` and returns a ``Problem``, or a
            ``Dataset`` whose training examples are all used by this client.
        client: the client id of this node.
        node_config: the settings that the supernode was started with.

    Raises:
        ConfigError: if there is no such function or its result cannot be used; the message names ``loader``.
    """
    module, colon, name = loader.partition(":")
    if not colon:
        raise ConfigError(f"loader={loader}: must be package.module:function")
    data = locate(f"{module}.{name}", "loader")(dict(node_config))
    if isinstance(data, Problem):
        return data
    if not isinstance(data, Dataset):
        raise ConfigError(f"loader={loader}: returned a {type(data).__name__}, must return a fedsim Dataset or Problem")
    if not isinstance(problem, Supervised):
        name = type(problem).__name__
        raise ConfigError(f"loader={loader}: returned a Dataset, which {name} cannot use; return a Problem")
    return problem.with_data(data, OneHolder(client))
