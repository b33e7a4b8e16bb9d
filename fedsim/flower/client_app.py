"""The node side of a deployment: the Flower ``ClientApp`` that trains the tasks of one client.

Each node runs a supernode, a program of Flower that receives messages from the deployment's server. ``fedsim
supernode`` runs this code in one process for each run. It returns one reply to each of four kinds of messages:

* ``describe``: the reply says which client the node is, how much data it has, and how fast it is.
* ``train``: the node trains one task, and the reply has the task's update. The message has a
  :class:`~fedsim.flower.messages.TaskRequest`, the model, and the extra tensors of the strategy.
* ``evaluate``: the reply has the metrics of a model on the held-out examples of the client.
* ``ping``: the reply is empty.

The training is the same as in a simulation: the process builds the problem and the local rules from the server's
configuration, and uses the same trainer and the same random numbers.

Some local rules keep *state* at the client between its tasks, such as control variates. As in a simulation, the new
state of a task replaces the old one only if the server uses the task's update. The node learns this from a later
``train`` message. Until then, :mod:`fedsim.flower.node.client_store` keeps the new state as *pending*, and the client's
next tasks start from it.
"""

from __future__ import annotations

import json
import secrets
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from flwr.app import ConfigRecord, Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from torch import Tensor

from fedsim.client import LocalSGD, TensorSpec
from fedsim.client.numbers import Numbers, check_numbers, is_changeable, with_numbers
from fedsim.client.settings import MAX_STEPS
from fedsim.core import __version__
from fedsim.core.checks import check_int, check_seconds
from fedsim.core.errors import FedsimError, user_traceback, with_place
from fedsim.core.randomness import Randomness
from fedsim.core.records.special_cases import NOT_STRICT
from fedsim.core.vectors import all_finite
from fedsim.devices.step_terms import STEP_TIMES
from fedsim.flower.bundles import bundle_mod
from fedsim.flower.checks.node_code import first_hashes
from fedsim.flower.checks.node_version import check_server_version
from fedsim.flower.checks.site_checks import FINDINGS, findings_record, may_quote_data, may_share, without_values
from fedsim.flower.internals import ErrorCode
from fedsim.flower.launch.app_files import use_named_code
from fedsim.flower.messages import (
    CASES,
    CODE,
    CONFIG_KEY,
    HELD_OUT,
    LOADER_KEY,
    LOSS,
    NOISE,
    NUMBERS,
    PASSES,
    SAMPLES,
    ClientOffer,
    MessageError,
    NodeDescription,
    TaskReport,
    TaskRequest,
    content_of,
    pack_tensors,
    unpack_tensors,
)
from fedsim.flower.node.client_store import ClientStore, store_for
from fedsim.flower.node.learner import Learner, has_local_data, learner_for, seconds_per_gradient
from fedsim.flower.node.node_evaluation import evaluate_model, held_out_counts
from fedsim.flower.node.step_times import time_terms
from fedsim.simulation.state.waiting import has_mirrored_vector, is_mirrored
from fedsim.simulation.tasks.starting import untrained_payload
from fedsim.training import TaskInput

app = ClientApp(mods=[bundle_mod])
"""The object that a supernode calls for each message."""


@app.query("describe")
def describe(message: Message, context: Context) -> Message:
    """Reply with a :class:`~fedsim.flower.messages.NodeDescription` of this node."""
    return _reply(message, context, _describe_node)


@app.train("task")
def train(message: Message, context: Context) -> Message:
    """Train one task and reply with its update."""
    return _reply(message, context, _train_task)


@app.evaluate("model")
def evaluate(message: Message, context: Context) -> Message:
    """Reply with the metrics of a model on the held-out examples of this node."""
    return _reply(message, context, evaluate_model)


@app.query("ping")
def ping(message: Message, context: Context) -> Message:
    """Reply without content."""
    return Message(RecordDict(), reply_to=message)


def _reply(message: Message, context: Context, handle: Callable[[RecordDict, Context], RecordDict]) -> Message:
    """Return the reply to a message. If the message or the configuration is invalid, the reply is an error.

    Args:
        message: the message from the server.
        context: the node's settings and state, and the configuration of the run.
        handle: a function that returns the records of the reply, given the records of the message.
    """
    use_named_code()
    try:
        return Message(handle(content_of(message), context), reply_to=message)
    except Exception as error:
        reported = error
        if may_quote_data(error) and has_local_data(context):
            details = str(error) if isinstance(error, FedsimError) else traceback.format_exc()
            reported = without_values(details, f"{type(error.__cause__ or error).__name__} at a site with its own data")
        if not isinstance(reported, FedsimError):
            raise
        if frames := user_traceback(error):  # folders and source lines stay at the node
            print(f"{frames}fedsim: {reported}", file=sys.stderr, flush=True)
        return Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, with_place(str(reported), error)), reply_to=message)


def _describe_node(content: RecordDict, context: Context) -> RecordDict:
    """Return the records of the reply to a ``describe`` message.

    The node's settings ``partition-id`` and ``num-partitions`` take precedence over the client id and the number of
    clients that the server offers. The server checks both.
    """
    offer = ClientOffer.unpack(content, "offer")
    config = context.node_config
    client = check_int("partition-id", config.get("partition-id", offer.client))
    clients = check_int("num-partitions", config.get("num-partitions", offer.clients), minimum=1)
    pause, next_steps = _pause_and_steps(config)
    description = NodeDescription(
        client=client,
        clients=clients,
        samples=0,
        parameters=0,
        seconds_per_gradient=0.0,
        pause=pause,
        next_steps=next_steps,
        fedsim=__version__,
    )
    if client >= offer.clients:  # the server rejects this node, and only needs its client and version
        return RecordDict({"description": description.pack()})
    check_server_version(content)
    learner, reply = learner_for(context, client, content), RecordDict()
    samples, private = int(learner.problem.samples[client]), next(iter(learner.jobs.values()))._private
    description = replace(
        description, samples=samples, parameters=learner.problem.layout.size, local_data=has_local_data(context)
    )
    if HELD_OUT in content:
        reply[HELD_OUT] = held_out_counts(learner.problem, client)
    if description.local_data:
        shares = may_share(not learner.sends_losses, config)
        reply[FINDINGS] = findings_record(learner.problem, bool(context.run_config.get(LOADER_KEY)), shares)
    if samples and private is not None:
        reply[NOISE] = ConfigRecord({"value": private.noise_multiplier(client, samples)})
    if samples:
        description = replace(description, seconds_per_gradient=seconds_per_gradient(learner, client))
        with suppress(Exception):  # the run does not need these rules, which a problem or a device may fail on
            reply[STEP_TIMES] = ConfigRecord({**time_terms(learner, client)})
    reply[CODE] = ConfigRecord({**first_hashes(context.node_id, str(context.run_config[CONFIG_KEY]))})
    reply["description"] = description.pack()
    return reply


def _train_task(content: RecordDict, context: Context) -> RecordDict:
    """Train a task, and return the records of the reply to its ``train`` message."""
    check_server_version(content)
    request = TaskRequest.unpack(content, "task")
    client = context.node_config.get("partition-id")
    if request.client < 0 or (client is not None and request.client != client):
        raise MessageError(f"the task is for client {request.client}, this node is client {client}")
    learner = learner_for(context, request.client, content)
    start, extra_tensors = _task_tensors(content, request, learner)
    is_strict = NOT_STRICT not in content.get(CASES, ())
    numbers = _task_numbers(content, learner.jobs[request.job])
    samples = int(learner.problem.samples[request.client])
    if SAMPLES in content and content[SAMPLES].get("value") != samples:
        return RecordDict({SAMPLES: ConfigRecord({"value": samples})})
    with store_for(request, context.state) as store:
        store.resolve(request.accepted, request.undecided, lambda name: is_mirrored(name, learner.jobs.values()))
        store.reconcile(request.state_changes)
        return _train_with_state(request, start, extra_tensors, learner, store, context.node_config, numbers, is_strict)


def _train_with_state(
    request: TaskRequest, start: Tensor, extra_tensors: dict[str, Tensor], learner: Learner, store: ClientStore,
    node_config: Mapping[str, Any], numbers: Numbers, is_strict: bool,
) -> RecordDict:  # fmt: skip
    """Train a checked task from the newest state in ``store``, and return the records of the reply."""
    rule = with_numbers(learner.jobs[request.job], numbers)
    pending = store.begin(request.task)
    state = {**learner.initial_state(), **store.current(), **pending}
    state_changes = store.state_changes() + bool(pending)
    task = TaskInput(
        request.task, request.client, request.earlier_tasks, request.job, start, extra_tensors,
        {name: tensor for name, tensor in state.items() if name not in rule.write_only_state},
        request.lr, request.steps, numbers=numbers, is_strict=is_strict,
    )  # fmt: skip
    untrained = untrained_payload(rule, task, learner.randomness)
    if state_changes:  # the server does not have this state, and could not add these vectors again
        untrained = {name: x for name, x in untrained.items() if name not in learner.channel.origins(untrained)}
    learner.trainer.prepare_alone(task)
    began = time.perf_counter()
    (result,) = learner.trainer.train([task])
    seconds = time.perf_counter() - began
    if result.error is not None:
        raise result.error
    result.check_steps(rule)
    store.put_pending(request.task, result.state)
    payload, channel = result.payload, learner.channel
    if channel.handles_updates:
        # The store keeps the client's feedback vectors, because the next task may have another process.
        channel.feedback_vectors[request.client] = store.feedback_vectors()
        channel.is_summed = has_mirrored_vector(learner.jobs.values(), learner.problem.layout)
        statistics = channel.take_statistics(payload)
        # A server that repeats a task must not get the same noise again, which it could subtract.
        channel.noise_source = Randomness(secrets.randbits(64))
        encoded = channel.encode_update(request.client, request.earlier_tasks, payload, start, untrained, request.round)
        payload = channel.pack(encoded, statistics)
        store.put_feedback_vectors(request.task, channel.feedback_vectors[request.client])
    pause, next_steps = _pause_and_steps(node_config)
    report = TaskReport(
        task=request.task,
        client=request.client,
        steps=result.steps,
        samples=int(learner.problem.samples[request.client]),
        seconds=seconds,
        state_changes=state_changes,
        pause=pause,
        next_steps=next_steps,
        has_state=bool(result.state),
        reset_at=store.reset_at(),
        has_mirrored_state=any(is_mirrored(name, learner.jobs.values()) for name in result.state),
    )
    reply = RecordDict({"report": report.pack(), "payload": pack_tensors(payload)})
    if result.special_cases:
        reply[CASES] = ConfigRecord(dict.fromkeys(result.special_cases, True))
    if result.loss is not None and learner.sends_losses:
        reply[LOSS] = ConfigRecord({"value": result.loss})
    if result.passes is not None and learner.sends_losses:  # a rule may choose its passes by the data
        reply[PASSES] = ConfigRecord(result.passes._asdict())
    return reply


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


def _task_numbers(content: RecordDict, rule: LocalSGD) -> Numbers:
    """Return the checked numbers of the local rule in a ``train`` message."""
    if NUMBERS not in content:
        return ()
    try:
        numbers = tuple(sorted(json.loads(str(content[NUMBERS].get("value"))).items()))
    except (ValueError, AttributeError, RecursionError):
        raise MessageError(f"'{NUMBERS}' must be a JSON object") from None
    for name, value in numbers:
        if not is_changeable(name, value) or callable(getattr(rule, name, None)):
            raise MessageError(f"local.{name[:40]}={str(value)[:40]}: is no number that may change during a run")
    check_numbers(rule, numbers)
    return numbers


def _pause_and_steps(config: Mapping[str, Any]) -> tuple[float, int]:
    """Return two settings of the node: the pause before its next task (s), and the local steps of this task or -1.

    With -1, the server chooses the number of steps.
    """
    pause = check_seconds("pause", config.get("pause", 0.0), minimum=0)
    return pause, check_int("steps", config.get("steps", -1), minimum=-1, maximum=MAX_STEPS)
