"""Small apps that use Flower in the ways of its own examples, which need downloads and further packages.

Each test names the example whose structure its app has. All devices take ``SECONDS`` for a step.
"""

from __future__ import annotations

import json
import random
import time

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import fixedclipping_mod, secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as older
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg, FedXgbBagging, Result
from support import Given, Scripted
from support.flower_apps import flower

from fedsim.devices import network

SECONDS = 0.25, 0.5, 0.125, 0.75


def simulated(server, client, system=None, **more):
    return flower(server, client, system={"compute": Given(*SECONDS), **(system or {})}, **more)


def reply_to(message, examples: int, model=None, **metrics) -> Message:
    content = RecordDict({"metrics": MetricRecord({"num-examples": examples, **metrics})})
    if model is not None:
        content["arrays"] = model
    return Message(content, reply_to=message)


def site(context) -> int:
    return context.node_config["partition-id"]


def test_a_strategy_with_its_own_start_and_clients_with_personal_layers(tmp_path) -> None:
    """As ``advanced-pytorch``: the server halves the rate and saves its best model, and a client keeps its bias."""
    server, client, biases = ServerApp(), ClientApp(), {}

    class Saving(FedAvg):
        def start(self, grid, initial_arrays, num_rounds=3, timeout=3600, train_config=None, evaluate_fn=None):
            result, best = Result(initial_arrays), evaluate_fn(0, initial_arrays)["loss"]
            for number in range(1, num_rounds + 1):
                messages = self.configure_train(number, result.arrays, train_config, grid)
                result.arrays, _ = self.aggregate_train(number, grid.send_and_receive(messages, timeout=timeout))
                train_config["lr"] /= 2
                loss = evaluate_fn(number, result.arrays)["loss"]
                if loss < best:
                    best = loss
                    torch.save(result.arrays.to_torch_state_dict(), tmp_path / "best.pt")
            return result

    def evaluate(number, model):
        return MetricRecord({"loss": (model.to_torch_state_dict()["weight"].item() - 2) ** 2})

    @server.main()
    def _(grid, context):
        first = ArrayRecord({"weight": torch.zeros(1, 1), "bias": torch.zeros(1)})
        Saving().start(grid, first, train_config=ConfigRecord({"lr": 0.25}), evaluate_fn=evaluate)

    @client.train()
    def _(message, context):
        net, x = torch.nn.Linear(1, 1), torch.tensor([[-1.0], [1.0]])
        net.load_state_dict(message.content["arrays"].to_torch_state_dict())
        if "own" in context.state:
            net.load_state_dict(context.state["own"].to_torch_state_dict(), strict=False)
        torch.nn.functional.mse_loss(net(x), 2 * x + site(context)).backward()
        torch.optim.SGD(net.parameters(), message.content["config"]["lr"]).step()
        context.state["own"] = ArrayRecord({"bias": net.bias.detach()})
        biases[site(context)] = net.bias.item()
        return reply_to(message, len(x), ArrayRecord(net.state_dict()))

    run = simulated(server, client)
    left = np.cumprod([1, 1 / 2, 3 / 4, 7 / 8])  # a step multiplies each error by 1 - 2 * lr
    assert run.metrics.time.tolist() == [0, 0.75, 1.5, 2.25]
    assert run.metrics.loss.tolist() == pytest.approx((2 * left) ** 2)
    assert biases == pytest.approx({each: each * (1 - left[-1]) for each in range(4)})
    assert torch.load(tmp_path / "best.pt")["weight"].equal(run.model["weight"])


def test_trees_are_bagged_from_an_empty_model() -> None:
    """As ``quickstart-xgboost``: a model is the bytes of a JSON text, which grows by a tree of each client."""
    server, client = ServerApp(), ClientApp()

    def trees(text: bytes) -> list[dict]:
        return json.loads(text)["learner"]["gradient_booster"]["model"]["trees"]

    @server.main()
    def _(grid, context):
        FedXgbBagging().start(grid=grid, initial_arrays=ArrayRecord([np.zeros(0, np.uint8)]), num_rounds=2)

    @client.train()
    def _(message, context):
        model = {"gbtree_model_param": {"num_trees": "1", "num_parallel_tree": "1"}, "iteration_indptr": [0, 1]}
        model |= {"tree_info": [0], "trees": [{"id": 0, "site": site(context)}]}
        text = json.dumps({"learner": {"gradient_booster": {"model": model}}})
        return reply_to(message, 64, ArrayRecord([np.frombuffer(text.encode(), np.uint8)]))

    @client.evaluate()
    def _(message, context):
        return reply_to(message, 16, trees=len(trees(message.content["arrays"]["0"].numpy().tobytes())))

    run = simulated(server, client)
    assert [each["site"] for each in trees(run.model["0"].numpy().tobytes())] == [2, 0, 1, 3] * 2  # as they arrive
    assert run.metrics.client_trees.tolist()[1:] == [4, 8]
    assert run.metrics.time.tolist() == [0, 2 * 0.75, 5 * 0.75]  # two steps of training, and one of evaluation


def test_histograms_are_queried_once_enough_nodes_are_there() -> None:
    """As ``quickstart-pandas``: the server has a loop of its own, and there is no model."""
    server, client, totals = ServerApp(), ClientApp(), []
    values = np.random.default_rng(0).uniform(size=(4, 30))

    @server.main()
    def _(grid, context):
        while len(nodes := list(grid.get_node_ids())) < 4:
            time.sleep(2)
        messages = [Message(RecordDict(), node, MessageType.QUERY) for node in random.sample(nodes, 4)]
        totals.extend(sum(np.array(each.content["found"]["counts"]) for each in grid.send_and_receive(messages)))

    @client.query()
    def _(message, context):
        counts, _ = np.histogram(values[site(context)], bins=5, range=(0, 1))
        return Message(RecordDict({"found": MetricRecord({"counts": counts.tolist()})}), reply_to=message)

    system = {"availability": Scripted((4.5, 1, True), absent=(1,)), "network": network.ConstantNetwork(latency=0.125)}
    run = simulated(server, client, system)
    assert totals == np.histogram(values, bins=5, range=(0, 1))[0].tolist()
    assert (run.summary["time"], run.summary["outcomes"]) == (6 + 2 * 0.125, {"answered": 4})


def test_clipped_updates_are_aggregated_securely() -> None:
    """As ``fl-dp-sa``: mods around a ``NumPyClient``, and a workflow around a wrapped strategy."""
    server = ServerApp()

    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [parameters[0] + [3, 4]], 32, {}

    @server.main()
    def _(grid, context):
        inner = older.FedAvg(fraction_evaluate=0, initial_parameters=ndarrays_to_parameters([np.zeros(2)]))
        strategy = older.DifferentialPrivacyClientSideFixedClipping(inner, 0, clipping_norm=1, num_sampled_clients=4)
        workflow = DefaultWorkflow(SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2, max_weight=32))
        workflow(grid, LegacyContext(context, ServerConfig(num_rounds=2), strategy))

    run = simulated(server, ClientApp(lambda context: Client().to_client(), mods=[secaggplus_mod, fixedclipping_mod]))
    assert run.model["0"].tolist() == pytest.approx([2 * 3 / 5, 2 * 4 / 5], abs=1e-3)
    assert run.metrics.time.tolist() == pytest.approx([0, 0.75, 1.5], abs=1e-6)  # each message takes a nanosecond
