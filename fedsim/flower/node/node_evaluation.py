"""Evaluates models at a node, on its client's held-out examples. Only metrics and counts leave the node."""

from __future__ import annotations

import numpy as np
from flwr.app import ConfigRecord, Context, RecordDict

from fedsim.client import TensorSpec
from fedsim.core.randomness import seeded
from fedsim.flower.checks.node_version import check_server_version
from fedsim.flower.messages import HELD_OUT, PEER_MODEL, EvaluationRequest, MessageError, unpack_tensors
from fedsim.flower.node.client_store import ClientStore, store_for
from fedsim.flower.node.learner import learner_for
from fedsim.problems import Problem
from fedsim.simulation.evaluating.personal_measure import PREFIXES


def held_out_counts(problem: Problem, client: int) -> ConfigRecord:
    """Return the number of examples in each part that a client holds out; 0 if its problem does not state it."""
    table = problem.client_table() if problem.client_parts else {}
    columns = {part: table.get(f"{part}_samples") for part in problem.client_parts}
    return ConfigRecord({part: 0 if each is None else int(each[client]) for part, each in columns.items()})


def evaluate_model(content: RecordDict, context: Context) -> RecordDict:
    """Return the records of the reply to an ``evaluate`` message, with the names of the columns of ``clients``."""
    check_server_version(content)
    request = EvaluationRequest.unpack(content, "evaluation")
    client = request.client
    if client < 0 or client != context.node_config.get("partition-id", client):
        raise MessageError(f"the evaluation is for client {client}, which this node is not")
    problem = learner_for(context, client, content).problem
    spec = TensorSpec((problem.layout.size,), problem.layout.dtype)
    models = {"": unpack_tensors(content, "model", {"model": spec})["model"]}
    with store_for(request, context.state) as store:
        state = ClientStore(RecordDict(dict(store.records)))  # a copy, because only a task decides on pending states
    state.resolve(request.accepted, ())
    if (own := state.current().get("own")) is not None:
        models["own_"] = own
    elif PEER_MODEL in content:
        models["own_"] = unpack_tensors(content, PEER_MODEL, {"model": spec})["model"]
    metrics = ConfigRecord()
    with seeded(0):
        for prefix, model in models.items():
            for part in problem.client_parts:
                for name, values in problem.evaluate_clients(model, np.array([client]), part).items():
                    metrics[prefix + PREFIXES[part] + name] = float(values[0])
    return RecordDict({"metrics": metrics, HELD_OUT: held_out_counts(problem, client)})
