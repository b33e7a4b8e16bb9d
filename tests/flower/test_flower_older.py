"""Apps with Flower's older interface: ``server_fn``, ``client_fn``, workflows and secure aggregation."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, Server, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server.server import fit_clients
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp
from support import Given, Scripted
from support.flower_apps import flower

FIRST = [np.zeros((2, 3), dtype=np.float32), np.arange(2, dtype=np.float64)]
CLIENTS = 5


class Client(NumPyClient):
    """Adds its own number and one to the model; holds ten examples more than the client before."""

    def __init__(self, number):
        self.number = number

    def get_parameters(self, config):
        return FIRST

    def fit(self, parameters, config):
        return [each + self.number + 1 for each in parameters], 10 * (self.number + 1), {"seen": 1.0}

    def evaluate(self, parameters, config):
        return float(parameters[1][0]), 10, {"acc": 0.5}


def clients(*mods):
    return ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client(), mods=list(mods))


def fedavg(**settings):
    def mean(metrics):
        return {name: float(np.mean([each[name] for _, each in metrics])) for name in metrics[0][1]}

    def evaluate(number, model, config):
        return float(number), {"first": float(model[1][0]), "note": "text"}

    asked = {"min_fit_clients": CLIENTS, "min_available_clients": CLIENTS, "fraction_evaluate": 0.4}
    means = {"fit_metrics_aggregation_fn": mean, "evaluate_metrics_aggregation_fn": mean}
    return FedAvg(**{**asked, **means, "evaluate_fn": evaluate, **settings})


STEP = sum(10 * (n + 1) ** 2 for n in range(CLIENTS)) / sum(10 * (n + 1) for n in range(CLIENTS))
"""What a round adds to the model: the mean weighted by examples."""


GIVEN = ndarrays_to_parameters(FIRST)


def served(rounds=3, timeout=None, **components):
    """An app whose server is made by a function."""

    def server_fn(context):
        config = ServerConfig(num_rounds=rounds, round_timeout=timeout)
        return ServerAppComponents(config=config, **{"strategy": fedavg(initial_parameters=GIVEN), **components})

    return ServerApp(server_fn=server_fn)


@pytest.mark.parametrize("initial", [None, GIVEN])  # None takes a client's
def test_an_app_with_a_server_fn_runs(initial):
    run = flower(
        served(strategy=fedavg(initial_parameters=initial)), clients(), clients=CLIENTS, costs={"batch_size": 10}
    )
    np.testing.assert_allclose(run.model["1"].numpy(), FIRST[1] + 3 * STEP)
    np.testing.assert_allclose(run.model["0"].numpy(), FIRST[0] + 3 * STEP, rtol=1e-6)
    table = run.metrics
    assert table.version.tolist() == [0, 1, 2, 3]
    np.testing.assert_allclose(table["first"], np.arange(4) * STEP)
    assert table.loss.tolist() == [0, 1, 2, 3]
    np.testing.assert_array_equal(table.train_seen, [np.nan, 1, 1, 1])
    np.testing.assert_array_equal(table.client_acc, [np.nan, 0.5, 0.5, 0.5])
    np.testing.assert_allclose(table.client_loss, [np.nan, STEP, 2 * STEP, 3 * STEP])
    trained = run.events[run.events.job == "train"]
    assert trained.steps.tolist() == [1, 2, 3, 4, 5] * 3  # ten examples a step
    assert (trained.down_bytes == 4 * 6 + 8 * 2).all()


def test_its_round_timeout_counts_in_virtual_time():
    devices = {"compute": Given(1.0, 1.0, 1.0, 1.0, 50.0)}
    run = flower(served(timeout=10.0, rounds=1), clients(), clients=CLIENTS, system=devices)
    assert run.events[run.events.job == "train"].outcome.tolist() == ["applied"] * 4 + ["late"]
    assert run.metrics.time.tolist() == [0, 10]


def test_it_waits_for_nodes_in_virtual_time():
    presence = Scripted((300.5, 4, True), absent=(4,))
    run = flower(served(rounds=1), clients(), clients=CLIENTS, system={"availability": presence})
    assert run.events.dispatched[run.events.job == "train"].unique().tolist() == [301]


class Own(Server):
    """Keeps its history, and has a round of its own that calls an imported function of Flower."""

    def fit(self, num_rounds, timeout):
        self.history, seconds = super().fit(num_rounds, timeout)
        return self.history, seconds

    def fit_round(self, server_round, timeout):
        instructions = self.strategy.configure_fit(server_round, self.parameters, self.client_manager())
        replies = fit_clients(instructions, None, timeout, server_round)
        return *self.strategy.aggregate_fit(server_round, *replies), replies


def test_a_subclass_of_the_server_gives_the_run_of_flowers_own():
    own = Own(client_manager=SimpleClientManager(), strategy=fedavg(initial_parameters=GIVEN))
    system = {"compute": Given(1.0, 1.0, 1.0, 1.0, 50.0)}
    apps = served(timeout=10.0, server=own, strategy=None), served(timeout=10.0)
    run, expected = (flower(app, clients(), clients=CLIENTS, system=system) for app in apps)
    for key in ("model_sha256", "events_sha256"):
        assert run.manifest[key] == expected.manifest[key]
    assert run.metrics.equals(expected.metrics)
    assert own.history.losses_centralized == [(0, 0), (1, 1), (2, 2), (3, 3)]


def secure(rounds=2, timeout=None):
    app = ServerApp()

    @app.main()
    def _(grid, context):
        strategy = fedavg(initial_parameters=GIVEN)
        legacy = LegacyContext(context=context, config=ServerConfig(num_rounds=rounds), strategy=strategy)
        settings = {"num_shares": 3, "reconstruction_threshold": 2, "max_weight": 100}
        DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(**settings, timeout=timeout))(grid, legacy)

    return app


def test_secure_aggregation_finds_the_mean_and_is_charged_for_masked_models():
    run = flower(secure(), clients(secaggplus_mod), clients=CLIENTS, costs={"batch_size": 10})
    np.testing.assert_allclose(run.model["1"].numpy(), FIRST[1] + 2 * STEP, atol=1e-3)  # quantised to 16 / 2**22
    assert run.metrics.version.tolist() == [0, 1, 2]
    trained = run.events[run.events.steps > 0]
    assert run.summary["updates"] == 10  # each round has three more training messages, for the keys
    assert trained.steps[trained.job == "train"].tolist() == [1, 2, 3, 4, 5] * 2
    assert (trained.up_bytes[trained.job == "train"] > 8 * 8).all()
    again = flower(secure(), clients(secaggplus_mod), clients=CLIENTS, costs={"batch_size": 10})
    assert [run.manifest[name] for name in ("model_sha256", "events_sha256")] == [
        again.manifest[name] for name in ("model_sha256", "events_sha256")
    ]


def test_secure_aggregation_does_without_a_client_that_is_too_slow():
    devices = {"compute": Given(1.0, 1.0, 1.0, 1.0, 500.0)}
    run = flower(secure(rounds=1, timeout=100.0), clients(secaggplus_mod), clients=CLIENTS, system=devices)
    four = sum(10 * (n + 1) ** 2 for n in range(4)) / sum(10 * (n + 1) for n in range(4))
    np.testing.assert_allclose(run.model["1"].numpy()[0], four, atol=1e-3)
