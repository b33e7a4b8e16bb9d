"""A model, loss or metric that names its GPU is rejected with the remedy, and then runs on the stand-in for one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from support.gpu_runs import network, simulate
from support.second_device import DEVICE, second_device
from torch import Tensor, nn
from torch.nn import functional

from fedsim import ConfigError

Place = Callable[[Tensor], torch.device]
REMEDY = "uses a GPU for inputs on the CPU, where fedsim also runs it; take the device from the inputs, as in .to"


@pytest.fixture(autouse=True)
def device() -> Iterator[None]:
    with second_device():
        yield


class Calling(nn.Linear):
    def __init__(self, change: Callable[[Tensor], Tensor]) -> None:
        super().__init__(4, 3)
        self.change = change

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(self.change(x))


class WithLoss(Calling):
    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = nn.Linear.forward(self, x)
        return {"logits": logits, "loss": functional.cross_entropy(logits, self.change(labels))}


class Moving(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        self.bias = nn.Parameter(self.bias.to(DEVICE))
        return x.to(DEVICE) @ self.weight.to(DEVICE).T + self.bias


def weighted(place: Place) -> Callable[[Tensor, Tensor], Tensor]:
    def mine(outputs: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(outputs, targets, torch.ones(3).to(place(outputs)))

    return mine


KINDS: dict[str, Callable[[Place], dict[str, Any]]] = {
    "model: Calling": lambda place: {"model": Calling(lambda x: x + torch.ones(4).to(place(x)))},
    "model: WithLoss": lambda place: {"model": WithLoss(lambda labels: labels.to(place(labels)))},
    "problem.loss=mine: it": lambda place: {"model": network(), "problem": {"loss": weighted(place)}},
    "problem.metrics=mine: it": lambda place: {"model": network(), "problem": {"metrics": weighted(place)}},
}


@pytest.mark.parametrize("subject", KINDS)
def test_the_remedy_is_named_and_helps(subject: str) -> None:
    with pytest.raises(ConfigError) as caught:
        simulate(**KINDS[subject](lambda _: DEVICE))
    tensor = "x" if subject.startswith("model") else "outputs"
    assert str(caught.value).startswith(f"{subject} {REMEDY}({tensor}.device)")
    assert simulate(**KINDS[subject](lambda x: x.device)).finished


@pytest.mark.parametrize(
    "model", [Calling(lambda x: x.cuda()), Calling(lambda x: x + torch.ones(4, device="cuda:0")), Moving(4, 3)]
)
def test_other_ways_to_name_a_gpu_even_a_missing_one(model: nn.Module) -> None:
    with pytest.raises(ConfigError, match=REMEDY):
        simulate(model)


def test_wrong_shapes_are_still_blamed_if_the_model_also_uses_a_gpu() -> None:
    with pytest.raises(ConfigError, match="cannot take examples of shape"):
        simulate(Calling(lambda x: x.to(DEVICE).cpu()[:, :2]))


def test_a_loss_may_return_its_value_on_the_gpu() -> None:
    moving = simulate(network(), problem={"loss": lambda x, y: functional.cross_entropy(x.to(DEVICE), y.to(DEVICE))})
    assert moving.metrics["loss"].tolist() == pytest.approx(simulate(network()).metrics["loss"].tolist(), abs=1e-5)
