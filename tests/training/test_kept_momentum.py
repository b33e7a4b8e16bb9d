"""With ``keep_optimizer``, clients train as if each had made its ``torch.optim.SGD`` once."""

from copy import deepcopy

import pytest
import torch
from torch import nn

import fedsim
from fedsim import LocalSGD
from fedsim.data.partitions import Natural
from fedsim.local_rules import SAM, Ditto
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fednova import FedNova
from fedsim.training import steppers

X = torch.randn(40, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
STEPS = [2, 5]
KEPT = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1, "steps": STEPS, "batch_size": None, "keep_optimizer": True}


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 6), nn.ReLU(), nn.Linear(6, 3))


def trained(strategy):
    data = fedsim.Dataset(X, Y, X, Y, 3, train_ids=torch.arange(40) // 20)
    problem = fedsim.Classification(data, network(), Natural(), validation=0)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=3), clients=2, cohort=2).model


def by_loop(steps=STEPS, momenta=(0.9, 0.9, 0.9)):
    models = [network() for _ in steps]
    optimizers = [torch.optim.SGD(each.parameters(), 0.1, weight_decay=0.1) for each in models]
    mean = deepcopy(models[0].state_dict())
    for momentum in momenta:
        for model, sgd, rows, count in zip(models, optimizers, torch.arange(40).chunk(len(steps)), steps, strict=True):
            model.load_state_dict(mean)
            sgd.param_groups[0]["momentum"] = momentum
            for _ in range(count):
                sgd.zero_grad()
                nn.functional.cross_entropy(model(X[rows]), Y[rows]).backward()
                sgd.step()
        mean = {key: sum(each.state_dict()[key] for each in models) / len(models) for key in mean}
    return mean


class OwnLoss(LocalSGD):
    def client_loss(self, module, batch, client):
        return nn.functional.cross_entropy(module(batch.inputs), batch.targets)


@pytest.mark.parametrize(
    ("rule", "more"), [(LocalSGD, {}), (OwnLoss, {}), (fedsim.CorrectedSGD, {}), (SAM, {"rho": 0}), (Ditto, {})]
)
def test_clients_with_unequal_steps(rule, more):
    torch.testing.assert_close(trained(FedAvg(rule(**KEPT, **more))), by_loop())


def test_the_steps_of_large_models(monkeypatch):
    monkeypatch.setattr(steppers, "LARGE", 0)
    torch.testing.assert_close(trained(FedAvg(OwnLoss(**KEPT))), by_loop())


class Pausing(FedAvg):
    def dispatch(self, fed, clients):
        self.jobs["train"].momentum = (0.9, 0.0, 0.5)[fed.version % 3]
        return super().dispatch(fed, clients)


def test_a_strategy_may_change_the_momentum():
    torch.testing.assert_close(trained(Pausing(LocalSGD(**KEPT))), by_loop(momenta=(0.9, 0.0, 0.5)))


def test_a_reference():
    torch.testing.assert_close(trained(Centralized(LocalSGD(**KEPT | {"steps": 2}))), by_loop([2]))


@pytest.mark.parametrize("keeps", [True, False])
def test_a_single_step_uses_only_a_kept_momentum(keeps):
    assert ("local.momentum" in DPSGD(LocalSGD(momentum=0.9, keep_optimizer=keeps)).unused_settings()) != keeps


def test_fednova_rejects_it():
    with pytest.raises(fedsim.ConfigError, match="keep_optimizer=true: must be false, FedNova"):
        FedNova(LocalSGD(**KEPT))
