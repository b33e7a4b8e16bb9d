"""``as_strategy`` with good nodes: it equals Flower's strategies, has their interface, and refuses what cannot work."""

from __future__ import annotations

import inspect
import logging

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import strategy as flowers
from support.app_grid import AppGrid, descending
from support.flower_apps import arrays

import fedsim
from fedsim import ConfigError, ExampleNoise, LocalSGD, Round
from fedsim.aggregation.robust import Median
from fedsim.communication.privacy import GaussianNoise
from fedsim.flower import as_strategy
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.dylu import DyLU
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

MODELS = {
    "list": lambda: ArrayRecord([np.ones((2, 3), np.float32), np.zeros(3, ">f4")]),
    "mixed": lambda: arrays(
        w=np.float32([1, 2]), count=7, scalar=0.1, empty=np.zeros((0, 2)), ids=np.array([2**40, 3]), mask=[True, False]
    ),
}


def assert_same(ours: flowers.Result, theirs: flowers.Result) -> None:
    assert list(ours.arrays) == list(theirs.arrays)
    for mine, expected in zip(ours.arrays.to_numpy_ndarrays(), theirs.arrays.to_numpy_ndarrays(), strict=True):
        assert mine.shape == expected.shape
        np.testing.assert_allclose(mine, expected, rtol=1e-12, atol=1e-6)
    for name in ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp"):
        mine, expected = getattr(ours, name), getattr(theirs, name)
        assert {key: list(each) for key, each in mine.items()} == {key: list(each) for key, each in expected.items()}
        for number, metrics in expected.items():
            for key, value in metrics.items():
                assert mine[number][key] == pytest.approx(value, abs=1e-6)


def at_server(number: int, model: ArrayRecord) -> MetricRecord | None:
    return None if number == 2 else MetricRecord({"mean": float(model.to_numpy_ndarrays()[0].mean())})


@pytest.mark.oracle
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("weights", [(10, 20, 70), (0.1, 0.25, 0.05)])
def test_fedavg_equals_flowers(model: str, weights: tuple) -> None:
    keys = {"weighted_by_key": "n", "arrayrecord_key": "net"}
    grids = [AppGrid(descending(weights, "n"), (3, 1, 2)) for _ in range(2)]
    settings = {"train_config": ConfigRecord({"work": 2}), "evaluate_config": ConfigRecord({"split": "val"})}
    ours, theirs = (
        grid.start(strategy, MODELS[model](), 4, evaluate_fn=at_server, **settings)
        for grid, strategy in zip(grids, (as_strategy(FedAvg(), **keys), flowers.FedAvg(**keys)), strict=True)
    )
    assert_same(ours, theirs)
    sent = [(each.metadata.message_type, dict(each.content["config"])) for _, each in grids[0].pushed
            if each.metadata.dst_node_id == 101]  # fmt: skip
    of_round = (("train", {"work": 2}), ("evaluate", {"split": "val"}))
    assert sent == [(kind, {**config, "server-round": n}) for n in (1, 2, 3, 4) for kind, config in of_round]
    for name, first in MODELS[model]().items():  # only a mean of integers that is not whole changes its dtype
        assert ours.arrays[name].dtype == ("float64" if name == "count" else np.dtype(first.dtype).name)


def network() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))


def normalising() -> ClientApp:
    app = ClientApp()

    @app.train()
    def _(message, context):
        model, client = network(), context.node_config["partition-id"]
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        for batch in 0.1 * torch.randn(2 + client, 8, 2):
            model.zero_grad()
            (model(batch) - client).square().mean().backward()
            for each in model.parameters():
                each.data -= 0.01 * each.grad
        content = {"arrays": ArrayRecord(model.state_dict()), "m": MetricRecord({"num-examples": 16 + 8 * client})}
        return Message(RecordDict(content), reply_to=message)

    return app


def test_batch_normalisation_is_averaged_as_in_flower_and_never_extrapolated() -> None:
    def result(strategy) -> flowers.Result:
        with torch.random.fork_rng():
            return AppGrid(normalising()).start(strategy, ArrayRecord(network().state_dict()))

    assert_same(result(as_strategy(FedAvg(), fraction_evaluate=0)), result(flowers.FedAvg(fraction_evaluate=0)))
    far = result(as_strategy(FedAvg(server_lr=10), fraction_evaluate=0)).arrays
    assert far["1.running_var"].numpy().min() > 0  # a step of 10 from 1 towards 0.7 would end at -2


def test_a_robust_rule_equals_flowers() -> None:
    ours = as_strategy(FedAvg(weighting="uniform", aggregator=Median()))
    assert_same(AppGrid(descending()).start(ours), AppGrid(descending()).start(flowers.FedMedian()))


def test_start_has_flowers_arguments_and_can_be_called_again() -> None:
    ours, theirs = (inspect.signature(each.start).parameters for each in (as_strategy(FedAvg()), flowers.FedAvg()))
    expected = {name: each.default for name, each in theirs.items()} | {"initial_arrays": None}  # from a NumPyClient
    assert [(name, each.default) for name, each in ours.items()] == list(expected.items())
    strategy = as_strategy(FedAvg(server=fedsim.Adam()))
    assert_same(AppGrid(descending()).start(strategy), AppGrid(descending()).start(strategy, timeout=None))


def test_a_mask_with_infinite_values_is_kept() -> None:
    result = AppGrid(descending()).start(as_strategy(FedAvg()), arrays(x=[0.0], mask=[0.0, -np.inf]), 1)
    assert result.arrays["mask"].numpy().tolist() == [0, -np.inf]
    assert result.arrays["x"].numpy() == pytest.approx(0.8)


def test_shares_of_nodes_and_functions_for_metrics() -> None:
    grid = AppGrid(descending(), [1] * 6)

    def count(replies, key):
        return MetricRecord({"replies": len(replies), key: 0})

    functions = {"train_metrics_aggr_fn": count, "evaluate_metrics_aggr_fn": count}
    result, _ = grid.serve(FedAvg(), 5, fraction_train=0.5, fraction_evaluate=0.1, eval_every=2, **functions)
    assert {n: each["replies"] for n, each in result.train_metrics_clientapp.items()} == dict.fromkeys(range(1, 6), 3)
    assert {n: each["replies"] for n, each in result.evaluate_metrics_clientapp.items()} == {2: 2, 4: 2, 5: 2}


def test_each_round_is_evaluated_on_its_own_model_while_training_goes_on() -> None:
    grid = AppGrid(descending(), (1, 1, 9))
    result, run = grid.serve(FedAsync(rho=0, concurrency=3), 12, {"evaluate_fn": at_server}, cohort=1)
    assert list(result.train_metrics_clientapp) == list(range(1, 13))  # although two replies arrive in each poll
    for number in {*range(1, 13)} - {2}:
        expected = result.evaluate_metrics_serverapp[number]["mean"]
        if number in result.evaluate_metrics_clientapp:
            assert result.evaluate_metrics_clientapp[number]["mean"] == pytest.approx(expected)
    assert len(result.evaluate_metrics_clientapp) >= 6
    assert run.summary["time"] < 9  # no round has waited for the slow node
    assert [each.content["config"]["server-round"] for _, each in grid.sent("evaluate", 102)] == [12]


def test_updates_that_wait_at_the_end_have_their_metrics() -> None:
    result, run = AppGrid(descending()).serve(FedBuff(buffer_size=4), 2)
    assert (run.summary["version"], list(result.train_metrics_clientapp)) == (1, [1, 2])
    assert result.train_metrics_clientapp[2]["loss"] == pytest.approx(1.6)


def test_work_rate_and_penalty_are_sent_under_their_keys(caplog) -> None:
    grid, rule = AppGrid(descending()), LocalSGD(steps=3, prox=0.2, momentum=0.5, schedule=ExponentialDecay(0.5))
    grid.serve(FedAvg(rule), 2, {"train_config": {"rate": 0.4}}, steps_key="work", lr_key="rate")
    expected = [{"rate": rate, "work": 3, "proximal-mu": 0.2, "server-round": n} for n, rate in ((1, 0.4), (2, 0.2))]
    assert [dict(each.content["config"]) for _, each in grid.sent(node=100)] == expected
    assert "local.momentum=0.5: is not sent" in caplog.text
    assert "local.steps" not in caplog.text


def test_dylu_measures_the_speeds_first() -> None:
    grid = AppGrid(descending(), (10, 21, 44))
    grid.serve(DyLU(), 1, {"train_config": {"work": 9}}, epochs_key="work", fraction_evaluate=0)
    assert [each.content["config"]["work"] for _, each in grid.sent()[:6]] == [9, 9, 9, 9, 4, 2]


def test_a_run_directory_is_written(tmp_path) -> None:
    result, _ = AppGrid(descending()).serve(FedBuff(buffer_size=2), 4, out=tmp_path / "run")
    run = fedsim.load(tmp_path / "run")
    assert np.array_equal(run.model["0"].numpy(), result.arrays["0"].numpy())
    assert run.metrics["round"].tolist() == [0, 1, 2, 3, 4]
    assert run.clients.samples.tolist() == [10, 20, 70]
    assert (run.clock, run.summary["version"], run.summary["outcomes"]["applied"]) == ("wall", 6, 12)
    assert f"client_accuracy {result.evaluate_metrics_clientapp[4]['accuracy']:.4g}" in run.describe()
    grid = AppGrid(descending())
    with pytest.raises(ConfigError, match="overwrite"):
        grid.serve(FedAvg(), out=str(tmp_path / "run"))
    assert not grid.pushed


def test_the_server_clips_and_adds_secret_noise() -> None:
    def model(**privacy) -> tuple[np.ndarray, fedsim.Run]:
        strategy = FedAvg(weighting="uniform")
        result, run = AppGrid(descending()).serve(strategy, 1, privacy=GaussianNoise(noise_by="server", **privacy))
        return result.arrays["0"].numpy(), run

    # The updates have the lengths 0, 0.71 and 1.41.
    assert np.linalg.norm(model(clip=0.1, noise_multiplier=0)[0]) == pytest.approx(0.2 / 3)
    (first, run), (second, _) = model(clip=0.1, noise_multiplier=2), model(clip=0.1, noise_multiplier=2)
    assert not np.array_equal(first, second)
    assert 0 < run.guarantee.epsilon == run.metrics.epsilon.iloc[-1] < np.inf


class Sign(LocalSGD):
    def direction(self, ctx, x, batch):
        return super().direction(ctx, x, batch).sign()


REFUSED = [
    (lambda: as_strategy(Scaffold()), "train by the local rule .* fedsim deploy"),
    (lambda: as_strategy(FedAvg(Sign())), "local rule Sign"),
    (lambda: as_strategy(DPSGD()), "peers"),
    (lambda: as_strategy(AfaCd()), "steps_key=None: AfaCd chooses"),
    (lambda: as_strategy(DyLU()), "steps_key=None"),
    (lambda: as_strategy(FedAvg(round=Round(partial_work=0.5))), "steps_key=None"),
    (lambda: as_strategy(FedAvg(LocalSGD(schedule=ExponentialDecay()))), "lr_key=None"),
    (lambda: as_strategy(FedBuff(), privacy=GaussianNoise(noise_by="client")), "must be server"),
    (lambda: as_strategy(FedAvg(), privacy=ExampleNoise()), "needs private local steps"),
    (lambda: as_strategy(FedAvg(), privacy=GaussianNoise(noise_by="server")), "must be uniform"),
    (lambda: as_strategy(flowers.FedAvg()), "must be a fedsim.Strategy"),
    (lambda: as_strategy(FedAvg(), step_key="k"), "step_key='k': is no setting.*steps_key"),
    (lambda: as_strategy(FedAvg(), cohort=2, fraction_train=0.5), "give one of the two"),
    (lambda: as_strategy(FedAvg(), weighted_by_key=None), "must be the name of a key"),
    (lambda: as_strategy(FedAvg()).start(None, [np.zeros(2)]), "must be an ArrayRecord"),
    (lambda: as_strategy(FedAvg()).start(None, ArrayRecord()), "no parameters"),
    (lambda: as_strategy(FedAvg()).start(None, arrays(x=[1j])), "must have real numbers"),
    (lambda: as_strategy(FedAvg(), statistics=["y"]).start(None, arrays(x=[1.0])), "statistics='y'"),
    (lambda: as_strategy(FedAvg()).start(None, arrays(x=[1.0]), num_rounds=0), "num_rounds=0"),
    (
        lambda: as_strategy(FedBuff(), privacy=GaussianNoise(noise_by="server")).start(None, MODELS["mixed"]()),
        "published without noise",
    ),
    (lambda: as_strategy(FedAvg()).configure_train(1, None, None, None), "cannot be wrapped"),
]


@pytest.mark.parametrize(("call", "reason"), REFUSED, ids=[reason for _, reason in REFUSED])
def test_what_cannot_work_is_refused_before_the_grid_is_used(call, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        call()


DEEDS = {
    "steps_key=None": {"schedule": lambda self, fed: fed.dispatch(fed.idle(), steps=4)},
    "other tensors": {"message": lambda self, fed, task: {"control": fed.model}},
    "reads the state": {"start": lambda self, fed: fed.state(0, "own")},
    "peers": {"schedule": lambda self, fed: fed.send(0, 1, x=fed.model)},
}


@pytest.mark.parametrize("reason", DEEDS)
def test_a_users_strategy_is_refused_for_what_it_does(reason: str) -> None:
    grid = AppGrid(descending())
    with pytest.raises(ConfigError, match=reason):
        grid.serve(type("FedAvg", (FedAvg,), DEEDS[reason])())
    assert not grid.pushed


def test_a_users_strategy_is_served_whatever_its_name(caplog) -> None:
    def aggregate(self, fed, replies):
        return fed.model + sum(each["delta"] / each.task.steps for each in replies)

    kind = type("Scaffold", (fedsim.Synchronous,), {"aggregate": aggregate, "message": lambda *_: {}})
    with caplog.at_level(logging.WARNING, "fedsim"):
        result, _ = AppGrid(descending()).serve(kind(LocalSGD(steps=2)), 1, steps_key="work")
    assert result.arrays["0"].numpy() == pytest.approx(0.75 * (0 + 1 + 2) / 2)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]
    with pytest.raises(ConfigError, match="steps_key=None: Scaffold chooses or reads"):
        AppGrid(descending()).serve(kind())
