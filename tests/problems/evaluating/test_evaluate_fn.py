"""``problem.evaluate_fn``: a user's function measures a copy of the global model."""

from __future__ import annotations

import json
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from support import gpu_runs
from support.grids import IMAGES, deployed, grid_of
from support.second_device import DEVICE, pool_on_device, second_device
from torch import nn

import fedsim
from fedsim import Classification, ConfigError, Regression
from fedsim.cli.main import main
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import Interrupted
from fedsim.data.partitions import Iid
from fedsim.problems.models import Mlp
from fedsim.problems.sharing import PRIVATE
from fedsim.problems.step import StepProblem
from fedsim.runs.meanings import examples_in
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.local import Local

X = torch.randn(130, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(dim=1)
DATA = fedsim.Dataset(X[:100], Y[:100], X[100:], Y[100:], 3)
FUNCTION = """
import torch


def norm(module, power=1):
    weights = torch.cat([each.flatten() for each in module.parameters()])
    (gradient,) = torch.autograd.grad(weights.square().sum() / 2, weights)
    next(module.parameters()).data.zero_()
    return {"norm": gradient.norm() ** power, "val_norm": gradient.norm()}
"""
SETTING = "problem.evaluate_fn={_target_: measuring.norm}"
SMALL = ["data=digits", "clients=4", "cohort=2"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("measuring.py").write_text(FUNCTION)


def vandal(module):
    """Measures the test loss and its curvature, draws random numbers, and spoils all of its copy."""
    assert not module.training
    loss, weights = nn.functional.cross_entropy(module(X[100:]), Y[100:]), list(module.parameters())
    gradients = torch.autograd.grad(loss, weights, create_graph=True)
    sum(each.square().sum() for each in gradients).backward()
    numbers = {"again": loss, "curved": weights[0].grad.norm(), "drawn": torch.rand(()) + np.random.rand()}
    module.train()(X * random.random())
    for each in module.state_dict().values():
        each.zero_()
    return numbers | {"unknown": None}


def norm_of(run):
    return float(torch.cat([each.flatten() for each in run.model.values()]).norm())


def problem_of(*middle, **more):
    return Classification(DATA, gpu_runs.network(*middle), Iid(), **more)


def simulate(problem, strategy=None, **more):
    more = {"stop": fedsim.Stop(rounds=3), "clients": 4, "cohort": 2} | more
    return fedsim.simulate(strategy or FedAvg(gpu_runs.rule()), problem, **more)


class Drawing(FedAvg):
    def metrics(self, fed):
        return {"next": torch.rand(()) + np.random.rand() + random.random()}


class OwnEvaluation(Classification):
    def evaluate(self, x):
        return {"loss": nn.functional.cross_entropy(self.module_at(x)(X[100:]), Y[100:]).item()}


def step(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


RUNS = {
    "kernel": lambda **more: simulate(Classification(DATA, Mlp(6), Iid(), **more)),
    "batch norm, dropout": lambda **more: simulate(problem_of(nn.BatchNorm1d(6), nn.Dropout(), **more)),
    "own loss": lambda **more: simulate(problem_of(loss=lambda out, y: nn.functional.cross_entropy(out, y), **more)),
    "step": lambda **more: simulate(StepProblem(DATA, gpu_runs.network(), Iid(), step, **more)),
    "own evaluate": lambda **more: simulate(OwnEvaluation(DATA, gpu_runs.network(), Iid(), validation=0, **more)),
    "asynchronous": lambda **more: simulate(problem_of(**more), FedBuff(gpu_runs.rule())),
    "privacy": lambda **more: simulate(problem_of(**more), FedAvg(weighting="uniform"), privacy=GaussianNoise()),
    "a strategy that draws": lambda **more: simulate(problem_of(**more), Drawing(gpu_runs.rule())),
    "grid of time": lambda **more: simulate(problem_of(**more), eval_seconds=0.05),
}


@pytest.mark.parametrize("name", RUNS)
def test_the_function_gets_each_evaluated_model_and_changes_nothing(name):
    plain, measured = RUNS[name](), RUNS[name](evaluate_fn=vandal)
    gpu_runs.assert_same_model(plain, measured)
    assert measured.metrics.drop(columns=["again", "curved", "drawn"]).equals(plain.metrics)
    assert list(measured.metrics["again"]) == pytest.approx(list(plain.metrics["loss"]), rel=1e-5)
    assert (measured.metrics["curved"] > 0).all()
    assert measured.metrics["drawn"].nunique() == 1


def test_it_measures_a_regression():
    data = fedsim.Dataset.from_arrays(X, X[:, :1], targets="numbers")
    run = simulate(Regression(data, nn.Linear(4, 1), evaluate_fn=lambda module: {"bias": module.bias}))
    assert run.metrics["bias"].iloc[-1] == run.model["bias"].item()


@pytest.mark.parametrize(
    "words",
    [
        "strategy=dpsgd",
        "strategy=heterofl",
        "strategy=centralized",
        "strategy=fedsam",
        "problem.channels_last=true model=cnn",
    ],
)
def test_a_command_measures_the_global_model_of_any_method(words):
    words = [*SMALL, "rounds=2", *words.split()]
    assert main(["run", *words, SETTING, "out=measured"]) == main(["run", *words, "out=plain"]) == 0
    measured, plain = fedsim.load("measured"), fedsim.load("plain")
    gpu_runs.assert_same_model(plain, measured)
    assert measured.metrics["norm"].iloc[-1] == pytest.approx(norm_of(plain), rel=1e-5)
    assert measured.metrics.drop(columns=["norm", "val_norm"]).equals(plain.metrics)


def test_with_private_layers_it_is_the_mean_over_the_clients_own_models():
    sims = []
    problem = problem_of(private="head", client_test=0.2, evaluate_fn=lambda module: {"last": module[-1].bias[-1]})
    run = simulate(problem, stop=fedsim.Stop(rounds=1), observer=sims.append)
    trained, initial = sims[-1].states_on_demand(PRIVATE), gpu_runs.network()[-1].bias[-1].item()
    assert len(trained) == 2
    expected = (sum(float(trained[client][-1]) for client in trained) + 2 * initial) / 4
    assert list(run.metrics["last"]) == pytest.approx([initial, expected])


def test_with_several_architectures_it_is_the_mean_over_the_clients():
    def width(module):
        return {"width": len(next(module.parameters()))}

    problem = Classification(DATA, [Mlp(4), Mlp(8)], Iid(), evaluate_fn=width)
    last = simulate(problem, Local(gpu_runs.rule())).metrics.iloc[-1]
    assert list(last[["width", "architecture0_width", "architecture1_width"]]) == [6, 4, 8]


def test_clients_that_train_alone_are_measured_one_by_one():
    metrics = simulate(problem_of(evaluate_fn=vandal), Local(gpu_runs.rule())).metrics
    assert list(metrics["again"]) == pytest.approx(list(metrics["loss"]), rel=1e-5)


def test_a_strategy_without_a_global_view_has_its_published_model_measured():
    class Other(FedAvg):
        def views(self, fed):
            return {"half": fed.model / 2}

    metrics = simulate(problem_of(evaluate_fn=vandal), Other(gpu_runs.rule())).metrics
    assert list(metrics["again"]) == pytest.approx(list(simulate(problem_of()).metrics["loss"]), rel=1e-5)
    assert "half_again" not in metrics


def test_a_resumed_run_has_the_same_numbers():
    with pytest.raises(Interrupted):
        simulate(problem_of(evaluate_fn=vandal), out="run", observer=gpu_runs.interrupt)
    resumed = simulate(problem_of(evaluate_fn=vandal), out="run", resume=True)
    assert resumed.metrics.equals(simulate(problem_of(evaluate_fn=vandal)).metrics)


@pytest.mark.parametrize("middle", [(), (nn.BatchNorm1d(6),)])
def test_a_run_on_a_gpu_gives_a_copy_in_main_memory(middle):
    places = []

    def note(sim):
        places.append(sim.model.device)

    note.works_on_any_device = True
    with second_device():
        plain = simulate(problem_of(*middle), pool=pool_on_device())
        measured = simulate(problem_of(*middle, evaluate_fn=vandal), pool=pool_on_device(), observer=note)
    assert places[-1] == DEVICE
    gpu_runs.assert_same_model(plain, measured)
    assert list(measured.metrics["again"]) == pytest.approx(list(plain.metrics["loss"]), rel=1e-5)


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_evaluations_that_wait_for_the_workers_of_ray_have_the_same_numbers():
    from fedsim.pool.ray import RayPool

    def bias(module):
        return {"bias": module[-1].bias[0]}

    inline, on_ray = (simulate(problem_of(nn.Tanh(), evaluate_fn=bias), **more) for more in ({}, {"pool": RayPool(1)}))
    assert on_ray.metrics.equals(inline.metrics)
    assert on_ray.metrics["bias"].nunique() == 4


def test_the_server_of_a_deployment_calls_it(tmp_path):
    run = deployed(grid_of(tmp_path, *IMAGES, "rounds=2", "problem.evaluate_fn={_target_: support.sizes.weight_norm}"))
    assert run.metrics["weight_norm"].nunique() == 3
    assert run.metrics["weight_norm"].iloc[-1] == pytest.approx(norm_of(run), rel=1e-5)


def test_a_sweep_takes_a_function_from_python():
    def size(module):
        return {"size": sum(each.square().sum() for each in module.parameters()) ** 0.5}

    settings = {"data": "digits", "clients": 4, "cohort": 2, "rounds": 1, "problem.evaluate_fn": size}
    runs = fedsim.sweep({"strategy": ["fedavg", "fedbuff"]}, out="runs", jobs=1, **settings)
    assert list(runs.table["final_size"]) == pytest.approx([norm_of(run) for run in runs], rel=1e-5)


def test_a_study_ranks_and_tunes_by_its_numbers():
    settings = {"data": "digits", "clients": 4, "cohort": 2, "problem.better": {"norm": "smaller"}}
    settings["problem.evaluate_fn"] = {"_target_": "measuring.norm", "power": 2}
    methods = {"A": {"grid": {"local.lr": [0.01, 0.3]}}}
    study = {"settings": settings, "budget": {"rounds": 2}, "seeds": [0], "metric": "norm", "methods": methods}
    Path("study.yaml").write_text(json.dumps(study))
    with pytest.raises(ConfigError, match="names code"):
        fedsim.compare("study.yaml", out="study", jobs=1)
    result = fedsim.compare("study.yaml", out="study", jobs=1, trust=True)
    assert (result.choices["A"].criterion.column, result.chosen["A"]) == ("val_norm", {"local.lr": 0.01})
    (run,) = result.groups["A"]
    assert result.report.rankings["late"].estimates["A"].value == pytest.approx(norm_of(run) ** 2, rel=1e-5)
    assert [examples_in(name, run) for name in ("norm", "val_norm", "loss")] == [None, None, "the test set"]


@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("sharpness", "evaluate_fn=sharpness: must be a function of the module"),
        (lambda number, arrays: {}, "must take only the module"),
        (lambda module: None, "returns None, must return a dict of numbers by name"),
        (lambda module: (0.5, {}), r"returns \(0.5, {}\), must return a dict"),
        (lambda module: {"all": torch.ones(2)}, r"its entry 'all': has the shape \[2\], must be one number"),
        (lambda module: {"text": "1"}, "its entry 'text': is '1', must be one number"),
        (lambda module: {"loss": 1}, "its entry 'loss' has the name of another column"),
        (lambda module: {"train_loss": 1}, "its entry 'train_loss' has the name of another column"),
        (lambda module: {"seed": 1}, "its entry 'seed' has the name of another column"),
        (lambda module: {"round": 1}, "its entry 'round' has the name of another column"),
    ],
)
def test_a_wrong_function_is_rejected(function, message):
    with pytest.raises(ConfigError, match=message):
        simulate(problem_of(evaluate_fn=function))


def test_an_assigned_function_is_rejected():
    problem = problem_of()
    problem.evaluate_fn = vandal
    with pytest.raises(ConfigError, match=r"problem\.evaluate_fn: was assigned"):
        simulate(problem)


def test_the_function_is_no_part_of_the_data():
    class Recording:
        def __init__(self):
            self.seen = [torch.ones(2)]

        def __call__(self, module):
            return {}

    assert fedsim.content_sha256(problem_of(evaluate_fn=Recording())) == fedsim.content_sha256(problem_of())
