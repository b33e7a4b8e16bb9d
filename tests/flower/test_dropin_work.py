"""``as_strategy`` with clients that do not read the work that is sent to them."""

from __future__ import annotations

import copy

import pytest
from flwr.app import ConfigRecord
from omegaconf import OmegaConf
from support.app_grid import AppGrid, descending
from support.flower_apps import answering, flower, starting

from fedsim import LocalSGD
from fedsim.flower import as_strategy
from fedsim.flower.simulated.reads import find_lines
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedcompass import FedCompass

KEY = "local-epochs"
SET = {KEY: 2, "fit.local_epochs": 4}

CLIENTS = {
    "by name": (lambda message, run: message.content["config"][KEY], SET, 5, ""),
    "with a default": (lambda message, run: message.content["config"].get(KEY, run[KEY]), SET, 5, ""),
    "in a copy": (lambda message, run: copy.deepcopy(message).content["config"][KEY], SET, 5, ""),
    "in a dict": (lambda message, run: dict(message.content["config"])[KEY], {}, 5, ""),
    "merged": (lambda message, run: {**run, **message.content["config"]}[KEY], SET, 5, "may not read"),
    "of the run": (lambda message, run: OmegaConf.create(run)[KEY], SET, 2, "charged for local-epochs=2"),
    "of a table": (lambda message, run: run["a.local_epochs"], {"a.local_epochs": 4}, 4, "for a.local_epochs=4"),
    "by another name": (lambda message, run: run["num-epochs"], {"num-epochs": 4, "server-epochs": 9}, 4, "epochs=4"),
    "misspelt": (lambda message, run: message.content["config"].get("local_epochs", 3), {}, 3, "strategy.epochs"),
}


@pytest.mark.parametrize("name", CLIENTS)
def test_a_simulation_charges_the_epochs_that_a_client_has_read(name: str, caplog) -> None:
    read, run_config, epochs, warning = CLIENTS[name]

    def work(message, context):
        assert read(message, context.run_config) == epochs
        return message.content["arrays"]

    method = as_strategy(FedAvg(LocalSGD(epochs=5)), epochs_key="local-epochs", fraction_evaluate=0)
    settings = {"run_config": run_config, "costs": {"epochs": 3}, "clients": 2}
    run = flower(starting(lambda: method, 1), answering(64, work), **settings)
    assert run.events.steps.tolist() == [2 * epochs] * 2
    assert method.run.events.query("outcome == 'applied'").steps.tolist() == [epochs] * 2
    assert warning in caplog.text
    assert "overwritten" not in caplog.text
    assert caplog.text.count('read message.content["config"]["local-epochs"]') == bool(warning)


def test_epochs_under_another_key_of_the_message_are_charged(caplog) -> None:
    def work(message, context):
        assert message.content["config"]["epochs"] == 3
        return message.content["arrays"]

    method = as_strategy(FedAvg(LocalSGD(epochs=5)), epochs_key=KEY, fraction_evaluate=0)
    server = starting(lambda: method, 1, train_config=ConfigRecord({"epochs": 3}))
    assert flower(server, answering(32, work), clients=2, run_config=SET).events.steps.tolist() == [3, 3]
    assert 'in place of message.content["config"]["epochs"]' in caplog.text


@pytest.mark.parametrize("costs", [{}, {"epochs": 2, "batch_size": 1}])
def test_default_costs_that_the_app_contradicts_are_named(costs, caplog) -> None:
    server = starting(lambda: as_strategy(FedAvg(), fraction_evaluate=0), 1)
    flower(server, clients=2, run_config={KEY: 2, "batch-size": 8}, costs=costs)
    assert [caplog.text.count(f"set strategy.{each}") for each in ("epochs=2", "batch_size=8")] == [not costs] * 2


def test_the_line_to_change_is_found(tmp_path) -> None:
    (file := tmp_path / "client.py").write_text("lr = context.run_config['lr']\nn = c.run_config.fit.local_epochs\n")
    assert (find_lines(KEY, [file]), find_lines("steps", [file])) == (f" at {file}:2", "")


def test_an_unread_rate_is_named(caplog) -> None:
    flower(starting(lambda: as_strategy(FedAvg(LocalSGD(lr=0.5)), lr_key="lr", fraction_evaluate=0), 1))
    assert "does not read the 'lr' that is sent" in caplog.text


@pytest.mark.parametrize("key", ["work", "unread"])
def test_a_deployment_warns_if_times_do_not_follow_the_work(key: str, caplog) -> None:
    grid = AppGrid(descending(), (0.05, 0.1, 0.25))
    grid.serve(FedCompass(min_steps=1, max_steps=5), rounds=4, steps_key=key, fraction_evaluate=0)
    assert caplog.text.count(f"times do not follow '{key}'") == (key == "unread")
