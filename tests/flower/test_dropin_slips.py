"""``as_strategy`` for users who come from Flower: their arguments, their names of metrics, and their slips."""

from __future__ import annotations

import pytest
from flwr.app import MetricRecord
from flwr.serverapp import strategy as flowers
from support.app_grid import AppGrid, descending
from support.flower_apps import answering, flower, starting

from fedsim import ConfigError, FedsimError
from fedsim.flower import as_strategy
from fedsim.runs import main_metric
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


@pytest.mark.parametrize(("train", "evaluate"), [(3, 1), (1, 3)])
def test_the_fewest_nodes_of_a_round_are_those_of_flower(train: int, evaluate: int) -> None:
    settings = {"fraction_train": 0.1, "fraction_evaluate": 0.1, "min_train_nodes": train}
    for strategy in (
        flowers.FedAvg(**settings, min_evaluate_nodes=evaluate),
        as_strategy(FedAvg(), **settings, min_evaluate_nodes=evaluate),
    ):
        grid = AppGrid(descending(), (1, 1, 1, 1))
        grid.start(strategy, rounds=1)
        assert [each.metadata.message_type for _, each in grid.pushed] == ["train"] * train + ["evaluate"] * evaluate


@pytest.mark.parametrize("key", ["min_available_nodes", "min_train_nodes"])
def test_a_simulation_with_too_few_clients_names_both_settings(key: str) -> None:
    with pytest.raises(ConfigError, match=f"{key}=5: the simulation has clients=4"):
        flower(starting(lambda: as_strategy(FedBuff(), **{key: 5})))


@pytest.mark.parametrize(
    ("given", "remedy"),
    [(FedBuff, r"write FedBuff\(\)"), ("fedbuff", "such as fedsim.strategies"), (flowers.FedAvg(), "is Flower's")],
)
def test_what_is_no_strategy_gets_its_remedy(given, remedy: str) -> None:
    with pytest.raises(ConfigError, match=remedy):
        as_strategy(given)


def test_an_evaluate_fn_of_flowers_older_interface_is_named() -> None:
    with pytest.raises(ConfigError, match="evaluate_fn: must return a MetricRecord or None, not a tuple"):
        AppGrid(descending()).serve(FedBuff(), start={"evaluate_fn": lambda number, model: (0.5, {})})


def test_a_client_that_cannot_evaluate_gets_the_remedy() -> None:
    client = answering()
    del client._registered_funcs["evaluate.default"]
    with pytest.raises(FedsimError, match="fraction_evaluate=0"):
        flower(starting(lambda: as_strategy(FedBuff())), client)


@pytest.mark.parametrize("name", ["loss", "test_acc"])
def test_the_last_line_has_the_metric_of_evaluate_fn(name: str) -> None:
    server = starting(lambda: as_strategy(FedBuff()), evaluate_fn=lambda number, model: MetricRecord({name: 0.25}))
    assert f", {name} 0.25," in flower(server).describe()


@pytest.mark.parametrize(
    ("columns", "main"),
    [
        (["train_seconds", "loss"], "loss"),
        (["train_acc", "loss", "mae", "client_eval_acc"], "mae"),
        (["server_rate", "loss", "acc"], "acc"),
        (["test_loss", "test_acc"], "test_acc"),
        (["epsilon", "consensus"], None),
    ],
)
def test_what_the_server_measures_comes_before_what_clients_report(columns: list[str], main: str | None) -> None:
    assert main_metric(columns) == main
