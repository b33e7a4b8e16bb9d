"""``problem.evaluate_train``: the global model's metrics on the examples of all clients."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.grids import deployed
from support.sites import sites_grid
from torch import nn
from torch.utils.data import TensorDataset

import fedsim
from fedsim import Classification, ConfigError
from fedsim.communication.attacks import LabelFlip
from fedsim.communication.privacy import GaussianNoise
from fedsim.data.partitions import Iid, Sampled
from fedsim.problems.models import Logistic, Mlp
from fedsim.problems.sharing import PRIVATE
from fedsim.report.computed.choice import validation_column
from fedsim.runs.meanings import examples_in
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF

X = torch.randn(130, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(dim=1)


def problem_of(model=None, partition=None, data=None, evaluate_train=True, **more):
    data = data or fedsim.Dataset(X[:100], Y[:100], X[100:], Y[100:], 3)
    return Classification(data, model or Mlp(6), partition or Iid(), evaluate_train=evaluate_train, **more)


def run(problem, **more):
    return fedsim.simulate(
        FedAvg(weighting="uniform"), problem, stop=fedsim.Stop(rounds=2), clients=4, cohort=4, **more
    )


def measured(module, rows):
    with torch.no_grad():
        outputs = module.eval()(X[rows])
    return [nn.functional.cross_entropy(outputs, Y[rows]).item(), (outputs.argmax(1) == Y[rows]).double().mean().item()]


def last(done):
    return done.metrics[["train_set_loss", "train_set_accuracy"]].iloc[-1].tolist()


CASES = {
    "flipped labels": lambda: (problem_of(), {"attack": LabelFlip(share=0.5)}),
    "held out": lambda: (problem_of(client_test=0.3), {}),
    "shared examples": lambda: (problem_of(partition=Sampled(60)), {}),
    "BatchNorm": lambda: (problem_of(nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))), {}),
    "lazy": lambda: (
        problem_of(nn.Linear(5, 3), data=(TensorDataset(X[:100], Y[:100]), TensorDataset(X[100:], Y[100:]))),
        {},
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_the_metrics_are_those_of_each_training_example_with_its_true_label(name):
    problem, more = CASES[name]()
    done = run(problem, **more)
    module = problem.module_at(problem.initial())
    module.load_state_dict(done.model)
    rows = sorted({row for client in range(4) for row in problem.rows(client).tolist()})
    assert len(rows) <= 90
    assert last(done) == pytest.approx(measured(module, rows), abs=1e-6)
    assert examples_in("train_set_accuracy", done) == "the clients' training examples"


def test_with_private_layers_each_client_is_measured_on_its_own_examples():
    problem, models = problem_of(private="head", client_test=0.2), {}

    def keep(sim):
        for client, private in sim.states_on_demand(PRIVATE).items():
            models[client] = problem.module_at(problem.sharing.whole(sim.current, private))

    done = run(problem, observer=keep)
    each = [measured(models[client], problem.rows(client)) for client in range(4)]
    assert last(done) == pytest.approx(np.mean(each, axis=0), abs=1e-6)


def test_several_architectures_are_measured():
    problem = problem_of([Mlp(6), Logistic()], server_examples=0.2)
    done = fedsim.simulate(FedDF(steps=0), problem, stop=fedsim.Stop(rounds=1), clients=4, cohort=4)
    of_models = [done.metrics[f"architecture{number}_train_set_loss"].iloc[-1] for number in range(2)]
    assert done.metrics.train_set_loss.iloc[-1] == pytest.approx(np.mean(of_models))


def test_it_changes_nothing_else_and_goes_on_after_a_stop(tmp_path):
    plain = run(problem_of(evaluate_train=False), out=tmp_path / "plain")
    whole = run(problem_of(), out=tmp_path / "whole")
    resumed = interrupted(lambda **more: run(problem_of(), **more), tmp_path / "stopped", lambda sim: sim.round == 1)
    assert hashes(whole) == hashes(plain)
    assert whole.metrics.drop(columns=["train_set_loss", "train_set_accuracy"]).equals(plain.metrics)
    assert resumed.metrics.equals(whole.metrics)


def test_a_study_may_tune_by_it():
    assert validation_column("train_set_loss", ["loss", "val_loss", "train_set_loss"], {}) == "train_set_loss"


def test_a_private_run_lists_it_as_not_covered():
    for wanted in (False, True):
        done = run(problem_of(evaluate_train=wanted), privacy=GaussianNoise())
        assert ("the metrics on the training set" in done.summary["privacy"]["not_covered"]) == wanted


def test_a_server_without_the_data_of_its_nodes_rejects_it(tmp_path):
    with pytest.raises(
        ConfigError, match=r"problem\.evaluate_train=true: the nodes train on data that the server lacks"
    ):
        deployed(sites_grid(tmp_path, "problem.evaluate_train=true"))
