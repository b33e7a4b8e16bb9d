"""Torch modules as people bring them: what is found out about them beforehand, their modes, and how they are saved."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.problems.models import Logistic
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.strategies.fedavg import FedAvg


def data(shape: tuple[int, ...] = (6,)) -> Dataset:
    """Sorted by class, as many data sets are."""
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(60) // 20
    x = torch.randn(60, *shape, generator=generator) + 2 * labels.view(-1, *[1] * len(shape))
    return Dataset(x, labels, x.clone(), labels.clone(), 3)


class Remembering(nn.Module):
    """A recurrent network that goes on from the last batch's state."""

    def __init__(self) -> None:
        super().__init__()
        self.cells, self.last = nn.LSTM(1, 4, batch_first=True), nn.Linear(4, 3)
        self.hidden: tuple[Tensor, Tensor] | None = None

    def forward(self, x: Tensor) -> Tensor:
        if self.hidden is not None and self.hidden[0].shape[1] != len(x):
            self.hidden = None
        outputs, hidden = self.cells(x.unsqueeze(2), self.hidden)
        self.hidden = hidden[0].detach(), hidden[1].detach()
        logits: Tensor = self.last(outputs[:, -1])
        return logits


class OwnGenerator(nn.Module):
    """Draws from a generator that no seed of fedsim's reaches."""

    def __init__(self) -> None:
        super().__init__()
        self.last, self.draws = nn.Linear(6, 3), np.random.default_rng(0)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.last(x * float(self.draws.uniform()))
        return logits


class Doubtful(nn.Module):
    """Draws in evaluation, too."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(6, 3)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.last(nn.functional.dropout(x, 0.5, training=True))
        return logits


def batch_statistics() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8, track_running_stats=False), nn.Linear(8, 3))


@pytest.mark.parametrize(
    ("model", "words"),
    [
        (Remembering, "stores values between batches"),
        (OwnGenerator, "stores values between batches"),
        (Doubtful, "another output for an example alone than in a batch"),
        (batch_statistics, "cannot take examples of shape [6], 1 at once in evaluation (Expected more than 1 value"),
    ],
)
def test_a_module_whose_results_depend_on_more_than_an_example_is_refused(
    model: Callable[[], nn.Module], words: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        fedsim.Classification(data(), model, Iid()).prepare(3, Randomness(0))
    assert words in str(caught.value)
    assert "\n" not in str(caught.value)


def test_batch_statistics_of_images_are_refused_too() -> None:
    """There one example alone has a variance."""
    norm = nn.BatchNorm2d(2, track_running_stats=False)
    module = nn.Sequential(nn.Conv2d(1, 2, 3), norm, nn.Flatten(), nn.Linear(8, 3))
    with pytest.raises(ConfigError, match="another output for an example alone than in a batch"):
        fedsim.Classification(data((1, 4, 4)), module, Iid()).prepare(3, Randomness(0))


class Drawing(nn.Module):
    """Draws from one global generator in training."""

    def __init__(self, draw: Callable[[], float]) -> None:
        super().__init__()
        self.last, self.draw = nn.Linear(6, 3), draw

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.last(x * self.draw() if self.training else x)
        return logits


@pytest.mark.parametrize("draw", [lambda: float(np.random.uniform()), random.random, lambda: torch.rand(()).item()])
def test_draws_from_any_global_generator_are_noticed(draw: Callable[[], float]) -> None:
    problem = fedsim.Classification(data(), Drawing(draw), Iid())
    problem.prepare(3, Randomness(0))
    assert problem.draws_random_numbers


def body_and_head() -> nn.Module:
    """A frozen body with running statistics, in evaluation mode, and a head to train."""
    body = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.5))
    with torch.no_grad():
        body[1].running_mean.copy_(torch.arange(8.0))
    return nn.Sequential(body.requires_grad_(False).eval(), nn.Linear(8, 3))


def test_a_frozen_body_stays_in_evaluation_mode_and_is_saved_with_the_model(tmp_path: Path) -> None:
    problem = fedsim.Classification(data(), body_and_head, Iid())
    local, stop = fedsim.LocalSGD(lr=0.5), fedsim.Stop(rounds=30)
    run = fedsim.simulate(FedAvg(local), problem, stop=stop, clients=3, cohort=3, out=tmp_path / "run")
    assert not problem.draws_random_numbers  # its dropout is off
    fresh, saved = body_and_head(), load_file(tmp_path / "run" / "model.safetensors")
    start = {name: each.clone() for name, each in fresh.state_dict().items()}
    fresh.load_state_dict(saved)
    assert torch.equal(saved["0.1.running_mean"], start["0.1.running_mean"])
    assert not torch.equal(saved["1.bias"], start["1.bias"])
    right = (fresh.eval()(data().test_x).argmax(1) == data().test_y).float().mean().item()
    assert right == pytest.approx(run.metrics.accuracy.iloc[-1])
    assert run.metrics.accuracy.iloc[-1] > 0.5


def test_a_module_in_evaluation_mode_as_a_whole_is_trained_in_training_mode() -> None:
    problem = fedsim.Classification(data(), nn.Sequential(nn.Dropout(0.5), nn.Linear(6, 3)).eval(), Iid())
    problem.prepare(3, Randomness(0))
    assert problem.draws_random_numbers
    problem.evaluate(problem.initial())
    first, second = (problem.gradient(problem.initial(), 0, None, seed) for seed in (1, 2))
    assert not torch.equal(first, second)


def test_a_model_in_half_precision_is_evaluated_on_the_clients_examples() -> None:
    problem = fedsim.Classification(
        data(), lambda: Logistic().build((6,), 3).to(torch.bfloat16), Iid(), client_test=0.3
    )
    local, stop = fedsim.LocalSGD(lr=0.1), fedsim.Stop(rounds=30)
    run = fedsim.simulate(FedAvg(local), problem, stop=stop, clients=3, cohort=3, client_eval_every=1)
    assert run.metrics.accuracy.iloc[-1] > 0.5
    assert 0 < run.metrics.client_accuracy.iloc[-1] <= 1


def test_modes_are_as_they_were_after_an_evaluation() -> None:
    problem = fedsim.Classification(data(), body_and_head, Iid())
    problem.prepare(3, Randomness(0))
    modes = [part.training for part in gradients_of(problem).flat.module.modules()]
    problem.evaluate(problem.initial())
    assert [part.training for part in gradients_of(problem).flat.module.modules()] == modes
    assert len(list(itertools.groupby(modes))) > 1
