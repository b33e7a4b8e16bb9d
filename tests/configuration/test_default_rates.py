"""Without a stated ``local.lr``, the rate is the method's own, or else the optimizer's."""

from __future__ import annotations

import copy
import dataclasses

import numpy as np
import pytest
import torch

import fedsim
from fedsim import ConfigError, LocalSGD
from fedsim.cli.deploy_source import settings_of
from fedsim.cli.main import main
from fedsim.configuration.compose import Composer, compose_run
from fedsim.core.messages.repeats import run_warnings
from fedsim.optimizers import AdamW, Nesterov, Optimizer, Schedule, TorchOptimizer
from fedsim.problems.huggingface import HuggingFace
from fedsim.problems.models import Logistic, Mlp
from fedsim.runs.preparation.own_defaults import apply_default_rate
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.fedamd import FedAMD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedhyper import FedHyper
from fedsim.strategies.lora import LoRA

FILES = {
    "short.yaml": "rounds: 3\n",
    "rated.yaml": "local.lr: 0.1\n",
    "plain.yaml": "strategy: fedamd\n",
    "listed.yaml": "defaults:\n  - override /strategy: fedamd\n  - override /model: logistic\n",
    "mine.yaml": "_target_: fedsim.strategies.fedamd.FedAMD\nweighting: uniform\n",
    "conf/local/own.yaml": "_target_: fedsim.SAM\n",
    "conf/local/rated.yaml": "_target_: fedsim.SAM\nlr: 0.1\n",
}
PRETRAINED = "model=huggingface model.name=x"


@pytest.mark.parametrize(
    ("command", "rate"),
    [
        ("", 0.1),
        ("optimizer=adam", 0.001),
        ("optimizer=adam local.lr=0.1", 0.1),
        ("optimizer=nesterov local=sam", 0.01),
        ("optimizer=torch optimizer.make=torch.optim.RMSprop", 0.01),
        ("optimizer=torch optimizer.make=torch.optim.SGD", 0.1),
        ("optimizer=adam experiment=rated.yaml", 0.1),
        ("optimizer=adam experiment=rated.yaml ~local.lr", 0.001),
        ("local=pfedme", 0.05),
        *((f"strategy=fedamd {more}", 0.01) for more in (
            "", "strategy.weighting=uniform", "schedule=cosine", "initial=model.safetensors", "experiment=short.yaml",
            "local=own", "local.steps=3", "model=mlp", "data=digits", "problem=quadratic", "optimizer=sgd",
        )),
        *((command, 0.01) for command in ("experiment=plain.yaml", "experiment=listed.yaml", "strategy=mine")),
        *((f"strategy=fedamd {more}", 0.1) for more in ("local.lr=0.1", "experiment=rated.yaml", "local=rated")),
        ("strategy=fedamd optimizer=adam", 0.001),
        ("strategy=fedamd problem=none", 0.1),
        ("strategy=async_fedavg server=adam", 0.0003),
        ("strategy=fedit model=logistic", 0.03),
        ("strategy=fedit strategy.rank=2", 0.0075),
        ("strategy=flora", 0.1),
        ("strategy=sapo problem=questions", 10),
        ("strategy=hyperfl", 0.02),
        ("strategy=hyperfl optimizer=adam", 0.001),
        ("strategy=diloco optimizer=adamw", 0.0004),
        ("local.momentum=0.9", 0.01),
        ("local.momentum=0.5 local=sam", 0.05),
        ("local.momentum=0.9 local.lr=0.1", 0.1),
        ("local.momentum=0.9 strategy=fedamd", 0.001),
        ("strategy=dfedavgm", 0.01),
        *((f"problem=regression {more}", 0.02) for more in (
            "", "problem.loss=squared", "model=logistic", "local=sam", "local.momentum=0.5",
            "optimizer=torch optimizer.make=torch.optim.SGD",
        )),
        *((f"problem=regression {more}", 0.1) for more in (
            "local.lr=0.1", "problem.loss=huber", "problem.targets=survival",
            "data=table data.path=x.csv data.duration=days data.event=dead",
        )),
        ("problem=regression local.momentum=0.9", 0.01),
        ("problem=step problem.step=torch.sum", 0.1),
        ("problem=regression optimizer=adagrad optimizer.norm=true", 0.3),
        ("problem=regression strategy=fedit model=logistic", 0.03),
        (f"{PRETRAINED} local.momentum=0.9", 0.001),
        (PRETRAINED, 0.01),
        (f"{PRETRAINED} optimizer=adam", 0.00005),
        (f"{PRETRAINED} strategy=async_fedavg", 0.0003),
        (f"{PRETRAINED} strategy=flora optimizer=adam", 0.001),
    ],
)  # fmt: skip
def test_the_rate_of_a_command(command, rate, tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    with run_warnings() as warned:
        assert compose_run(command.split(), tmp_path)[0]["local"]["lr"] == rate
    assert not warned


def test_each_run_of_a_sweep_gets_the_rate_for_its_numbers():
    composer = Composer()
    runs = [composer.settings(["strategy=flora", f"strategy.alpha={alpha}"]) for alpha in (8, 16, 64)]
    assert [each.values["local"]["lr"] for each in runs] == [0.1, 0.1, 0.0063]
    runs = [composer.settings([f"local.momentum={momentum}"]) for momentum in (0.0, 0.5, 0.9)]
    assert [each.values["local"]["lr"] for each in runs] == [0.1, 0.05, 0.01]


@pytest.mark.parametrize(
    ("make", "rate"),
    [
        (FedAvg, 0.1),
        (lambda: FedAvg(LocalSGD(optimizer=AdamW())), 0.001),
        (lambda: FedAvg(LocalSGD(lr=0.1, optimizer=AdamW())), 0.1),
        (lambda: FedAvg(LocalSGD(optimizer=AdamW()).replace(optimizer=Optimizer())), 0.1),
        (lambda: FedAvg(dataclasses.replace(LocalSGD(), optimizer=Nesterov())), 0.01),
        (lambda: FedAvg(LocalSGD(optimizer=TorchOptimizer(torch.optim.Adadelta))), 1.0),
        (lambda: FedAvg(LocalSGD(momentum=0.9)), 0.01),
        (lambda: FedAvg(LocalSGD(lr=0.1, momentum=0.9)), 0.1),
        (lambda: FedAvg(LocalSGD(momentum=0.9).replace(momentum=0.5)), 0.05),
        (lambda: FedAvg(LocalSGD(momentum=0.9).replace(momentum=0, optimizer=AdamW())), 0.001),
        (lambda: FedAvg(LocalSGD(lr=0.01, momentum=0.9).replace(momentum=0.5)), 0.01),
        (lambda: AsyncFedAvg(LocalSGD(momentum=0.9)), 0.00003),
        (FedAMD, 0.01),
        (lambda: copy.deepcopy(FedAMD(fedsim.SAM(steps=2, schedule=Schedule(warmup=3)), period=2)), 0.01),
        (lambda: FedAMD(LocalSGD(lr=0.1)), 0.1),
        (lambda: AsyncFedAvg(server=fedsim.Adam()), 0.0003),
    ],
)
def test_the_rate_in_python_with_a_given_problem(make, rate):
    strategy = make()
    run = fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=10)
    assert {rule.lr for rule in strategy.jobs.values()} == {run.setting("local.lr")} == {rate}


@pytest.mark.parametrize(
    ("strategy", "settings", "rate"),
    [
        (FedAvg(), {}, 0.01),
        (FedAvg(LocalSGD(optimizer=AdamW())), {}, 0.00005),
        (FedAvg(LocalSGD(optimizer=AdamW())), {"lora": 4}, 0.003),
        (LoRA(LocalSGD(optimizer=AdamW())), {}, 0.001),
        (LoRA(ranks=[2, 4]), {}, 0.0075),
    ],
)
def test_a_pretrained_model_has_its_rate_in_python(strategy, settings, rate):
    apply_default_rate(strategy, fedsim.Classification(model=HuggingFace("x", **settings)))
    assert {rule.lr for rule in strategy.jobs.values()} == {rate}


@pytest.mark.parametrize(
    ("settings", "rate"),
    [({}, 0.02), ({"loss": "huber"}, 0.1), ({"loss": torch.nn.L1Loss()}, 0.1), ({"targets": "survival"}, 0.1)],
)
def test_the_squared_error_has_its_rate_in_python(settings, rate):
    apply_default_rate(strategy := FedAvg(), fedsim.Regression(**settings))
    assert strategy.jobs["train"].lr == rate


@pytest.mark.parametrize("model", [Mlp(), Logistic()], ids=["mlp", "logistic"])
@pytest.mark.parametrize("features", [1, 2, 30])
def test_a_regression_with_the_default_rate_is_about_as_good_as_least_squares(features, model):
    generator = np.random.default_rng(0)
    cause = generator.normal(size=(1000, 1))
    x = cause + 0.5 * generator.normal(size=(1000, features))  # correlated, as the columns of real tables are
    y = cause[:, 0] + 0.3 * generator.normal(size=1000)
    problem = fedsim.Regression((x, y), model, metrics="r2")
    run = fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=30), clients=10)
    best = 1 - np.linalg.lstsq(x, y)[1].item() / np.square(y).sum()
    assert run.metrics.r2.iloc[-1] == pytest.approx(best, abs=0.08)


def test_a_strategy_that_keeps_its_rule_in_an_attribute_sees_the_rate_of_its_clients():
    class Keeping(FedAvg):
        def __init__(self):
            self.rule = LocalSGD()
            super().__init__(self.rule)

    apply_default_rate(strategy := Keeping(), fedsim.Regression())
    assert strategy.rule is strategy.jobs["train"]
    assert strategy.rule.lr == 0.02


@pytest.mark.parametrize("make", [FedAvg, lambda rule: FedHyper(rule, round_bound=2, step_bound=2)])
def test_a_run_with_the_problems_default_rate_equals_one_that_states_it(make):
    x = np.random.default_rng(0).normal(size=(100, 3))
    left_open, stated = (
        fedsim.simulate(make(rule), fedsim.Regression((x, x[:, 0])), stop=fedsim.Stop(rounds=3), clients=4)
        for rule in (LocalSGD(), LocalSGD(lr=0.02))
    )
    assert left_open.manifest["model_sha256"] == stated.manifest["model_sha256"]


def test_a_rule_shows_its_lowered_rate_before_the_run_and_stays_the_strategys():
    strategy = FedAvg(rule := LocalSGD(momentum=0.9))
    assert rule.lr == 0.01
    apply_default_rate(strategy, fedsim.Quadratic())
    assert strategy.jobs["train"] is rule


def test_a_method_that_brings_its_momentum_keeps_its_rate():
    class Heavy(FedAvg):
        @classmethod
        def own_defaults(cls, given):
            return {"local.lr": 0.02, "local.momentum": 0.9}

    apply_default_rate(strategy := Heavy(LocalSGD(momentum=0.9)), fedsim.Quadratic())
    assert strategy.jobs["train"].lr == 0.02


def make_adam(model, lr):
    return torch.optim.AdamW(model.parameters(), lr)


def make_sgd(model, lr):
    return torch.optim.SGD(model.parameters(), lr)


@pytest.mark.parametrize(("make", "more", "status"), [("adam", "", 2), ("adam", "local.lr=0.1", 0), ("sgd", "", 0)])
def test_a_commands_function_needs_a_rate_unless_it_makes_sgd(make, more, status, tmp_path):
    words = f"run problem=quadratic rounds=1 optimizer=torch optimizer.make={__name__}.make_{make} {more}"
    assert main([*words.split(), f"out={tmp_path}/run"]) == status
    assert status or fedsim.load(tmp_path / "run").manifest["settings"]["local"]["lr"] == 0.1


def test_a_function_without_a_default_rate_needs_one():
    rule = LocalSGD(optimizer=TorchOptimizer(make_adam))
    with pytest.raises(ConfigError, match=r"^local\.lr: must be given"):
        fedsim.simulate(FedAvg(rule), stop=fedsim.Stop(rounds=1))


@pytest.mark.parametrize(
    ("first", "then", "rate"),
    [
        ("optimizer=adam local.lr=0.1", "", 0.1),
        ("strategy=fedamd local.lr=0.1", "", 0.1),
        ("optimizer=adam", "", 0.001),
        ("optimizer=adam", "optimizer=sgd", 0.1),
        ("", "strategy=fedamd", 0.01),
    ],
)
def test_a_repeated_run_has_the_rate_of_its_command(first, then, rate, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["run", "problem=quadratic", "rounds=1", "out=first", *first.split()]) == 0
    assert compose_run(["experiment=first/config.yaml", *then.split()], tmp_path)[0]["local"]["lr"] == rate


@pytest.mark.parametrize(
    ("first", "then", "rate", "weighting"),
    [
        ("", "optimizer=adam aggregator=median", 0.001, "uniform"),
        ("optimizer=adam aggregator=median", "local=sam aggregator=mean", 0.001, "samples"),
        ("local.lr=0.05 strategy.weighting=uniform", "optimizer=adam aggregator=mean", 0.05, "uniform"),
    ],
)
def test_the_defaults_of_a_stored_run_follow_its_new_parts(first, then, rate, weighting, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["run", "problem=quadratic", "rounds=1", "out=first", *first.split()]) == 0
    repeated, _ = compose_run(["experiment=first/config.yaml", *then.split()], tmp_path)
    deployed, _ = settings_of(fedsim.load("first"), then.split())
    for config in (repeated, deployed):
        assert (config["local"]["lr"], config["strategy"]["weighting"]) == (rate, weighting)
