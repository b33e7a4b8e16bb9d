"""``as_strategy`` with Flower's older interface: ``NumPyClient``, ``server_fn`` and subclasses of ``Server``."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import strategy as flowers
from flwr.serverapp import ServerApp
from support.app_grid import AppGrid
from support.flower_apps import arrays, flower, serving

import fedsim
from fedsim.core.errors import TaskError
from fedsim.devices import Faults
from fedsim.flower import as_strategy
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

FIRST = [np.ones((2, 3), np.float32), np.zeros(2, np.float32), np.ones(2, np.float32), np.array(0)]
"""A weight, and the mean, the variance and the counter of batch normalisation."""


class Client(NumPyClient):
    """Moves towards its number by ``rate``, and counts one more batch than the client before."""

    def __init__(self, number, configs):
        self.number, self.configs = number, configs

    def get_parameters(self, config):
        return FIRST

    def fit(self, parameters, config):
        self.configs.append(dict(config))
        if self.number == config.get("failing"):
            raise OSError("no data")
        moved = [each + config.get("rate", 0.5) * (self.number - each) for each in parameters[:-1]]
        return [*moved, parameters[-1] + self.number], 10 * (self.number + 1), {"loss": self.number, "site": "a"}

    def evaluate(self, parameters, config):
        return (
            float(parameters[0].mean()) + self.number,
            7 - self.number,
            {"loss": config.get("shift", 0.0), "one": np.float64(1)},
        )


def clients(configs=None, kind=Client):
    configs = [] if configs is None else configs
    return ClientApp(lambda context: kind(context.node_config["partition-id"], configs).to_client())


class Keeper(Server):
    def fit(self, num_rounds, timeout):
        self.history, seconds = super().fit(num_rounds, timeout)
        return self.history, seconds


def served(strategy, kind=Keeper):
    server = kind(client_manager=SimpleClientManager(), strategy=strategy)
    return server, ServerApp(server_fn=lambda _: ServerAppComponents(server=server, config=ServerConfig(num_rounds=3)))


def by_site(metrics):
    return {"loss": sum(count * each["loss"] for count, each in metrics), "site": metrics[0][1].get("site", "")}


ARGUMENTS = {
    "min_available_clients": 4,
    "on_fit_config_fn": lambda number: {"rate": 0.5 / number, "failing": 3 if number == 2 else -1},
    "on_evaluate_config_fn": lambda number: {"shift": 1.0 * number},
    "evaluate_fn": lambda number, model, config: (float(model[0].sum()), {"count": float(model[3])}),
    "fit_metrics_aggregation_fn": by_site,
    "evaluate_metrics_aggregation_fn": by_site,
    "inplace": False,  # in place, Flower multiplies integers by 0
}


@pytest.mark.parametrize("initial", [None, ndarrays_to_parameters(FIRST)])
def test_fedavg_in_a_server_fn_equals_that_of_flower(initial) -> None:
    arguments, system = {**ARGUMENTS, "initial_parameters": initial}, {"faults": Faults(on_error="drop")}
    (theirs, their_app), (ours, our_app) = map(
        served, (flowers.FedAvg(**arguments), as_strategy(FedAvg(), **arguments))
    )
    expected, run = (flower(app, clients(), system=system) for app in (their_app, our_app))
    for one, other in zip(*(parameters_to_ndarrays(each.parameters) for each in (ours, theirs)), strict=True):
        np.testing.assert_allclose(one, other, atol=1e-6)
    for name in ("losses_centralized", "losses_distributed"):
        np.testing.assert_allclose(getattr(ours.history, name), getattr(theirs.history, name), atol=1e-6)
    np.testing.assert_allclose(*(each.history.metrics_centralized["count"] for each in (ours, theirs)), atol=1e-6)
    assert ours.history.metrics_distributed_fit == theirs.history.metrics_distributed_fit
    assert ours.history.metrics_distributed == theirs.history.metrics_distributed
    columns = ["version", "time", "loss", "count", "train_loss"]
    np.testing.assert_allclose(run.metrics[columns], expected.metrics[columns], atol=1e-6)


def test_real_nodes_show_their_kind_of_client_and_lose_no_task() -> None:
    configs = []
    grid = AppGrid(clients(configs), (0.01,) * 3)
    first = arrays(**dict(zip(("w", "running_mean", "running_var", "count"), FIRST, strict=True)))
    start = {"first": first, "train_config": ConfigRecord({"rate": 1.0})}
    result, run = grid.serve(FedAvg(fedsim.LocalSGD(prox=0.1)), rounds=2, start=start)
    assert list(result.arrays) == list(first)
    np.testing.assert_allclose(result.arrays["w"].numpy(), np.average([0, 1, 2], weights=[1, 2, 3]), atol=1e-6)
    assert result.evaluate_metrics_clientapp[2]["one"] == pytest.approx(1)
    assert run.events.outcome[run.events.down_bytes > 0].tolist() == ["applied"] * 6
    assert (len(grid.sent()), len(configs), configs[-1]["proximal_mu"]) == (9, 6, 0.1)
    assert result.evaluate_metrics_clientapp[2]["loss"] == pytest.approx(
        4 / 3 + np.average([0, 1, 2], weights=[7, 6, 5])
    )


def test_a_server_fn_runs_on_real_nodes() -> None:
    grid = AppGrid(clients(), (0.01,) * 3)
    server, app = served(as_strategy(FedBuff(), min_available_clients=3, evaluate_fn=ARGUMENTS["evaluate_fn"]))
    with grid.as_server():
        app(grid, None)
    assert [number for number, _ in server.history.losses_centralized] == [0, 1, 2, 3]
    assert all("fitins.config" in message.content for _, message in grid.sent())


def test_variances_in_a_list_get_no_server_step() -> None:
    server, app = served(as_strategy(FedAvg(server=fedsim.Adam(lr=10.0)), on_fit_config_fn=lambda _: {"rate": 1.0}))
    flower(app, clients())
    weight, mean, variance, _ = parameters_to_ndarrays(server.parameters)
    np.testing.assert_allclose([mean, variance], np.average(range(4), weights=range(1, 5)), atol=1e-6)
    assert abs(weight - variance[0]).min() > 0.1


def test_work_and_rate_may_change_with_the_round() -> None:
    configs, keys = [], {"epochs_key": "epochs", "lr_key": "rate"}
    _, app = served(as_strategy(FedAvg(), on_fit_config_fn=lambda r: {"epochs": r, "rate": 1 / r}, **keys), Server)
    run = flower(app, clients(configs), clients=2)
    assert [(each["epochs"], each["rate"]) for each in configs[::2]] == [(1, 1), (2, 1 / 2), (3, 1 / 3)]
    assert run.events.query("job == 'train'").steps.tolist() == [1, 1, 2, 2, 3, 3]


class Resuming(Server):
    """Sets attributes of its strategy before the run, and evaluates after it."""

    def fit(self, num_rounds, timeout):
        self.strategy.initial_parameters = ndarrays_to_parameters([each + 3 for each in FIRST])
        self.strategy.on_fit_config_fn = lambda number: {"rate": 0.1}
        self.strategy.fraction_evaluate -= 1
        history, self.seconds = super().fit(1, timeout)
        self.loss, _ = self.strategy.evaluate(1, self.parameters)
        return history, self.seconds


def test_a_server_changes_and_calls_its_strategy_as_that_of_flower() -> None:
    arguments = {"evaluate_fn": ARGUMENTS["evaluate_fn"]}
    theirs, ours = (
        served(each, Resuming) for each in (flowers.FedAvg(**arguments), as_strategy(FedAvg(), **arguments))
    )
    for server, app in (theirs, ours):
        assert flower(app, clients(), clients=2).summary["time"] == pytest.approx(server.seconds)
    assert ours[0].loss == pytest.approx(theirs[0].loss, rel=1e-6)
    with pytest.raises(fedsim.ConfigError, match=r"^fraction_fit=2: must"):
        ours[0].strategy.fraction_fit = 2


class TrainsOnly(Client):
    evaluate = NumPyClient.evaluate


def test_mistakes_in_a_server_fn_get_their_remedy(caplog) -> None:
    with pytest.raises(fedsim.ConfigError, match=r"as_strategy\(FedBuff\(\)\)"):
        flower(served(FedBuff())[1], clients())
    with pytest.raises(fedsim.ConfigError, match=r"^min_fit_clients=9: the simulation has clients=4"):
        flower(served(as_strategy(FedAvg(), min_fit_clients=9))[1], clients())
    with pytest.raises(TaskError, match=r"no data.*set faults.on_error=drop$"):
        flower(served(as_strategy(FedAvg(), on_fit_config_fn=lambda _: {"failing": 1}))[1], clients())
    flower(served(as_strategy(FedAvg()))[1], clients(kind=TrainsOnly))
    assert (caplog.text.count("fraction_evaluate=0"), caplog.text.count("has not evaluated")) == (1, 0)


class Idle(NumPyClient):
    def __init__(self, number, configs): ...


def test_a_client_without_a_method_is_named() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"^initial_parameters: must be given, get_parameters of node"):
        flower(served(as_strategy(FedAvg()))[1], clients(kind=Idle))
    server = serving(lambda grid: as_strategy(FedBuff()).start(grid, ArrayRecord(FIRST[:1])))
    with pytest.raises(fedsim.SimulationError, match=r"no node has sent a valid update.*does not implement `fit`"):
        flower(server, clients(kind=Idle))


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"fraction_fit": 2}, "fraction_fit=2: must"),
        ({"fraction_fit": 0.5, "fraction_train": 0.5}, "give one of the two"),
        ({"accept_failures": False}, "leave it out"),
        ({"initial_parameters": FIRST}, "ndarrays_to_parameters"),
        ({"min_fit_client": 3}, "min_fit_clients"),
    ],
)
def test_a_wrong_argument_has_the_users_name(settings, text) -> None:
    with pytest.raises(fedsim.ConfigError, match=text):
        as_strategy(FedAvg(), **settings)
