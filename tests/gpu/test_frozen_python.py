"""A graph runs no Python. Code whose results would therefore change is called, or captured again."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import module_zoo
from support.graph_problems import (
    IMAGES,
    TOKENS,
    Recurrent,
    Tempered,
    assert_results_agree,
    cnn,
    pool_on,
    problem_of,
    trained,
)
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import torch_seeded
from fedsim.strategies.fedavg import FedAvg
from fedsim.training.lanes import lanes

SCALE = 1.0
OUTSIDE_THE_STAND_IN = ("transposing", "moved weights")


class LayerDrop(nn.Module):
    probability = property(lambda self: self.p)

    def __init__(self, p: float = 0.5) -> None:
        super().__init__()
        self.p = p

    def forward(self, x: Tensor) -> Tensor:
        if self.training and self.p and torch.rand(1) < self.probability:
            return x
        return x.tanh()


class NumpyNoise(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x * np.random.uniform(0.5, 1)


class PythonNoise(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x * random.uniform(0.5, 1)


class Counting(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        return x * (1 if self.calls < 20 else 2)


class HiddenCounting(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.factors = itertools.count(10)

    def forward(self, x: Tensor) -> Tensor:
        return x * (10 / next(self.factors) if not x.is_cpu and self.training else 1)


class Reading(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x / x.abs().max().item() if self.training else x


class Branching(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return -x if self.training and x.mean() < 0 else x


class Uploading(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x + torch.linspace(0, 1, 6).to(x.device, non_blocking=True)


class GlobalScale(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x * SCALE


def scaled(x: Tensor) -> Tensor:
    return x * SCALE


class ThroughHelper(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        self.last = x.detach()  # the check for side effects ends here
        return self.scale(x)

    def scale(self, x: Tensor) -> Tensor:
        return scaled(x)


class ClassScale(nn.Module):
    factor = 2.0

    def forward(self, x: Tensor) -> Tensor:
        return x * self.factor


def loss_with(factor: float) -> Callable[[Tensor, Tensor], Tensor]:
    return lambda outputs, targets: factor * functional.cross_entropy(outputs, targets)


def with_layer(kind: Callable[[], nn.Module]) -> Callable[[], fedsim.Problem]:
    return lambda: problem_of(cnn(kind()))


NOT_CAPTURED = {
    "LayerDrop": (with_layer(LayerDrop), False, "draws random numbers on the CPU"),
    "NumPy": (with_layer(NumpyNoise), False, "uses np.random.uniform"),
    "NumPy, vouched for": (with_layer(NumpyNoise), True, "draws random numbers on the CPU"),
    "Python, vouched for": (with_layer(PythonNoise), True, "draws random numbers on the CPU"),
    "a counter": (with_layer(Counting), False, "assigns an attribute (if a step keeps nothing"),
    "a counter, vouched for": (with_layer(Counting), True, "each call changes an attribute"),
    "a hidden counter, vouched for": (with_layer(HiddenCounting), True, "a replay has given another result"),
    "item": (with_layer(Reading), False, "a step waits for the GPU"),
    "a branch on a value": (with_layer(Branching), False, "a step waits for the GPU"),
    "an upload": (with_layer(Uploading), False, "the capture has failed"),
    "a global": (with_layer(GlobalScale), False, "GlobalScale.forward reads the variable SCALE"),
    "a global, vouched for": (with_layer(ThroughHelper), True, "scaled reads the variable SCALE"),
    "a class attribute": (with_layer(ClassScale), False, "the class attribute ClassScale.factor"),
    "a closure": (lambda: problem_of(cnn(), loss=loss_with(2.0)), False, "reads the variable factor"),
    "an LSTM's dropout": (lambda: problem_of(Recurrent(dropout=0.2), TOKENS), False, "cuDNN has one random state"),
    "parts": (lambda: problem_of(cnn(), micro_batch=2), False, "problem.micro_batch"),
}
"""A problem, ``pool.thread_safe``, and a part of the reason."""


@pytest.mark.parametrize("name", NOT_CAPTURED)
def test_code_that_a_graph_would_freeze_trains_as_without_graphs(name: str, device: torch.device) -> None:
    make, is_vouched_for, reason = NOT_CAPTURED[name]
    pool = pool_on(device, thread_safe=is_vouched_for)
    found = trained(make, pool, steps=12)
    assert "without CUDA graphs, because" in pool.how_trained
    assert reason in pool.how_trained
    assert_results_agree(found, trained(make, pool_on(device, graphs=False), steps=12))


class Keeping(nn.Linear):
    """It keeps its input for a later look, and limits its weights as EEGNet does."""

    def forward(self, x: Tensor) -> Tensor:
        self.last = x.detach()
        self.weight.data = self.weight.data.renorm(2, 0, 0.3)
        return super().forward(x.flatten(1))


def test_code_that_the_user_vouches_for_is_captured(device: torch.device, replays: Counter) -> None:
    def make() -> fedsim.Problem:
        return problem_of(Keeping(192, 3))

    found = trained(make, pool_on(device, thread_safe=True))
    assert replays.total() > 5
    assert_results_agree(found, trained(make, pool_on(device, graphs=False)), 1e-3)


@pytest.mark.parametrize("name", module_zoo.MODULES)
def test_a_module_that_changes_its_weights_or_gradients_trains_as_without_graphs(
    name: str, device, monkeypatch
) -> None:
    if device.type != "cuda" and name in OUTSIDE_THE_STAND_IN:
        pytest.skip("the stand-in cannot give a tensor other memory in this way")
    monkeypatch.setattr(lanes, "MISSES", 1)

    def make() -> fedsim.Problem:
        return problem_of(module_zoo.new_module(name, 0), IMAGES[:, :, :4, :4])

    with module_zoo.hooks_of(name):
        found = trained(make, pool_on(device, thread_safe=True), steps=5)
        assert_results_agree(found, trained(make, pool_on(device, graphs=False), steps=5), 1e-3)


class ReadingShortBatches(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x if len(x) == 4 or not self.training else x / x.abs().max().item()


def test_a_shape_that_cannot_be_captured_ends_the_replays(device: torch.device, caplog) -> None:
    def make() -> fedsim.Problem:
        return problem_of(cnn(nn.BatchNorm2d(4), ReadingShortBatches()))

    found = trained(make, pool_on(device), steps=12)
    assert "no longer replayed as CUDA graphs, which is slower, because a step waits" in caplog.text
    assert_results_agree(found, trained(make, pool_on(device, graphs=False), steps=12), 1e-3)


class Weighted(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.factor = 1.0
        self.register_buffer("weights", torch.tensor([1.0, 2.0, 3.0]))

    def forward(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self.factor * functional.cross_entropy(outputs, targets, self.weights)


CHANGES: dict[str, Callable[[Any, Any], None]] = {
    "a temperature": lambda model, loss: setattr(model[1].settings, "temperature", 0.2),
    "the loss": lambda model, loss: setattr(loss, "factor", 3.0),
    "a hook": lambda model, loss: model[0].register_forward_hook(lambda layer, given, x: 3 * x),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_between_rounds_takes_effect_as_on_a_cpu(name: str, device: torch.device, tmp_path: Path) -> None:
    def run(pool: Any, change: Any) -> fedsim.Run:
        with torch_seeded(0):
            model, loss = nn.Sequential(nn.Identity(), Tempered()), Weighted()

        class Changing(FedAvg):
            def schedule(self, fed: Any) -> None:
                if fed.round == 1 and not done:
                    done.append(change(model, loss))
                super().schedule(fed)

        done: list[None] = []
        strategy, problem = Changing(fedsim.LocalSGD(batch_size=4)), problem_of(lambda: model, loss=loss)
        return fedsim.simulate(strategy, problem, pool=pool, stop=fedsim.Stop(rounds=3), clients=3, cohort=3)

    found, expected = (run(pool, CHANGES[name]) for pool in (pool_on(device), pool_on(torch.device("cpu"))))
    unchanged = run(pool_on(torch.device("cpu")), lambda *_: None)
    assert (unchanged.model["1.weight"] - expected.model["1.weight"]).abs().max() > 1e-2
    torch.testing.assert_close(found.model, expected.model, rtol=0, atol=1e-4)
    assert found.metrics["loss"].tolist() == pytest.approx(expected.metrics["loss"].tolist(), abs=1e-4)
