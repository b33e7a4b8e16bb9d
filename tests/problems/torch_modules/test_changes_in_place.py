"""A module or loss that changes its arguments in place gives the results of its twin that changes a copy."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.data.batching.batches import copied
from fedsim.data.partitions import Iid
from fedsim.local_rules import SAM, Adversarial
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.heterofl import HeteroFL
from fedsim.strategies.moon import Moon

X = 3 * torch.randn(48, 5, generator=torch.Generator().manual_seed(0))
X[[5, 41], 0] = 50  # in no example on which a module is tried
Y = torch.arange(48) % 3
WHOLE: dict[str, Any] = {"batch_size": None, "steps": 2}


def changed(x: Tensor, in_place: bool) -> Tensor:
    return (x if in_place else x.clone()).div_(4)


class Scaling(nn.Module):
    def __init__(self, in_place: bool, *middle: nn.Module) -> None:
        super().__init__()
        self.in_place, self.body, self.head = in_place, nn.Sequential(nn.Linear(5, 4), *middle), nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = x if self.in_place else x * 1
        x /= 4
        return self.head(self.body(x).relu())


class OnlyOutliers(Scaling):
    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(changed(x, self.in_place) if x.max() > 40 else x))


class OfLabels(Scaling):
    def forward(self, x: Tensor, labels: Tensor | None = None) -> Any:
        logits = super().forward(x)
        return {
            "logits": logits,
            "loss": None if labels is None else reversing_loss(self.in_place)(logits, labels).mean(),
        }


class OfMapping(Scaling):
    def forward(self, batch: Any, unused: Tensor) -> Tensor:
        return super().forward(batch["x"])


def as_mapping(items: list[Any]) -> Any:
    x, y = map(torch.stack, zip(*items, strict=True))
    return UserDict(x=x), x, y


def frozen(in_place: bool) -> nn.Module:
    module = Scaling(in_place)
    module.body.requires_grad_(False)
    return module


def reversing_loss(in_place: bool) -> Callable[[Tensor, Tensor], Tensor]:
    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        targets = (targets if in_place else targets.clone()).neg_().add_(2)
        return functional.cross_entropy(outputs, targets, reduction="none")

    return loss


def negating_loss(in_place: bool) -> Callable[[Tensor, Tensor], Tensor]:
    return lambda outputs, y: functional.cross_entropy(outputs.neg_() if in_place else -outputs, y, reduction="none")


class Distilling(fedsim.LocalSGD):
    def client_loss(self, module: nn.Module, batch: Any, client: Any) -> Tensor:
        teacher = client.downloaded(batch.inputs)
        return functional.mse_loss(outputs := module(batch.inputs), teacher) + client.loss_of(outputs)


def plain() -> fedsim.Strategy:
    return FedAvg(fedsim.LocalSGD(**WHOLE))


CASES: dict[str, Callable[[bool], dict[str, Any]]] = {
    "inputs": lambda on: {"model": lambda: Scaling(on)},
    "rare inputs": lambda on: {"model": lambda: OnlyOutliers(on)},
    "first layer": lambda on: {"model": lambda: nn.Sequential(nn.ReLU(on), nn.Linear(5, 3))},
    "labels": lambda on: {"model": lambda: OfLabels(on)},
    "targets of the loss": lambda on: {"model": lambda: nn.Linear(5, 3), "loss": reversing_loss(on)},
    "outputs of the loss": lambda on: {"model": lambda: nn.Linear(5, 3), "loss": negating_loss(on)},
    "client loss": lambda on: {"model": lambda: Scaling(on), "strategy": FedAvg(Distilling(**WHOLE))},
    "features": lambda on: {"model": lambda: Scaling(on), "strategy": Moon()},
    "two gradients": lambda on: {"model": lambda: Scaling(on), "strategy": FedAvg(SAM(**WHOLE))},
    "adversarial": lambda on: {"model": lambda: Scaling(on), "strategy": FedAvg(Adversarial(**WHOLE))},
    "single examples": lambda on: {
        "model": lambda: Scaling(on, nn.BatchNorm1d(4)), "strategy": FedAvg(fedsim.LocalSGD(batch_size=1, steps=2)),
    },
    "private head": lambda on: {"model": lambda: Scaling(on), "private": "head", "client_test": 0.2},
    "frozen backbone": lambda on: {"model": lambda: frozen(on)},
    "narrow": lambda on: {
        "model": lambda: nn.Sequential(nn.ReLU(on), nn.Linear(5, 4), nn.Linear(4, 3)), "strategy": HeteroFL(),
    },
    "DP-SGD": lambda on: {"model": lambda: Scaling(on), "loss": reversing_loss(on), "privacy": ExampleNoise(1.0, 1.0)},
    "lazy": lambda on: {"model": lambda: OfMapping(on), "collate": as_mapping},
}  # fmt: skip


def trained(strategy: Any = None, privacy: Any = None, collate: Any = None, **settings: Any) -> tuple[Any, Any]:
    x, y = X.clone(), Y.clone()
    data = fedsim.Dataset.from_arrays(x[:36], y[:36], x[36:], y[36:], scaling="none")
    if collate is not None:
        pairs = list(zip(x, y, strict=True))
        data = fedsim.Dataset.from_examples(pairs[:36], pairs[36:], collate=collate)
    problem = fedsim.Classification(data, partition=Iid(), **settings)
    run = fedsim.simulate(
        strategy or plain(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, eval_every=1, privacy=privacy
    )
    if collate is None:
        assert torch.equal(torch.cat([problem.train_x, problem.test_x]), X)
        assert torch.equal(torch.cat([problem.train_y, problem.test_y]), Y)
        assert torch.equal(problem.val_x, X[problem.val_rows])
        assert torch.equal(problem.examples(1)[0], X[problem.rows(1)])
    assert torch.equal(x, X)
    return run, problem


@pytest.mark.parametrize("case", CASES)
def test_results_are_those_of_changing_a_copy(case: str) -> None:
    (run, _), (twin, _) = (trained(**CASES[case](in_place)) for in_place in (True, False))
    assert run.metrics.equals(twin.metrics)
    assert all(torch.equal(run.model[name], each) for name, each in twin.model.items())


def test_predictions_leave_the_users_examples_as_they_are() -> None:
    run, _ = trained(model=lambda: Scaling(True))
    x, module = X.clone(), Scaling(False)
    module.load_state_dict(run.model)
    assert run.predict(x).prediction.tolist() == module(X).argmax(1).tolist()
    assert torch.equal(x, X)


def test_a_copy_has_the_alignment_of_its_slice() -> None:
    for part in torch.split(X, 7):
        assert torch.equal(copy := copied(part), part)
        assert copy.data_ptr() != part.data_ptr()
        assert copy.data_ptr() % 64 == part.data_ptr() % 64
