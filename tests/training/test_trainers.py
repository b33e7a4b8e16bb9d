"""Which trainer a problem gets, and what becomes of memory that runs out before the first step."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from support.second_device import DEVICE, second_device
from torch import Tensor, nn

import fedsim
from fedsim.core.errors import TaskError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.local_rules import GrowingBatches
from fedsim.pool import InlinePool
from fedsim.problems.models import LeNet
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.one_byte import OneByte
from fedsim.training.backend import trainer_for
from fedsim.training.engines import ClosedForm, Vmapped
from fedsim.training.trainer import GroupTrainer

JOBS = {"train": fedsim.LocalSGD(lr=0.1)}


class Peeking(nn.Module):
    """Looks at a value, which no stack of clients has one of."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(256, 3)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.linear(x.flatten(1))
        return logits if logits.sum().item() > 0 else 2 * logits


@pytest.mark.parametrize(("model", "stacks"), [(LeNet(), True), (Peeking(), False)])
def test_a_module_is_put_on_a_device_once_to_see_whether_it_can_be_stacked(
    model: nn.Module, stacks: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    x, y = torch.zeros(6, 1, 16, 16), torch.arange(6) % 3
    problem = fedsim.Classification(Dataset(x, y, x, y, 3), model, Iid(), validation=0.0)
    problem.prepare(2, Randomness(0))
    made: list[Vmapped] = []
    begin = Vmapped.__init__
    monkeypatch.setattr(Vmapped, "__init__", lambda self, *given: (made.append(self), begin(self, *given))[1])
    with second_device():
        trainer = trainer_for(problem, JOBS, Randomness(0), DEVICE)
    assert isinstance(trainer, GroupTrainer)
    assert len(made) == 1
    assert trainer.engines == (tuple(made) if stacks else ())


@pytest.mark.parametrize(
    ("problem", "rule", "kernel", "path"),
    [
        (fedsim.Classification(), fedsim.LocalSGD(), "native", "in stacks, by C"),
        (fedsim.Classification(), fedsim.LocalSGD(), "torch", "in stacks, by torch without autograd"),
        (fedsim.Classification(), GrowingBatches(), "native", "one by one, by C"),
        (fedsim.Classification(model=LeNet()), fedsim.LocalSGD(), "native", "one by one, by torch, with linear"),
        (fedsim.Classification(class_weights=[1, 2] * 5), fedsim.LocalSGD(), "native", "one by one, by torch"),
        (fedsim.Quadratic(), fedsim.LocalSGD(), "native", "one by one, by the problem itself"),
    ],
)
def test_the_log_says_how_clients_are_trained(
    problem: fedsim.Problem, rule: fedsim.LocalSGD, kernel: str, path: str, tmp_path: Path
) -> None:
    pool, stop, out = InlinePool(kernel=kernel), fedsim.Stop(rounds=1), tmp_path / "run"
    fedsim.simulate(FedAvg(rule), problem, pool=pool, stop=stop, clients=3, cohort=1, eval_every=0, out=out)
    assert f"clients are trained {path}" in (out / "run.log").read_text()


@pytest.mark.parametrize(
    "error", [torch.OutOfMemoryError("no room"), RuntimeError("can't allocate memory: you tried to allocate")]
)
def test_memory_that_runs_out_while_a_size_of_stacks_is_tried_is_one_line(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(form: ClosedForm, size: int) -> int:
        raise error

    monkeypatch.setattr(ClosedForm, "equal_bits", full)
    with pytest.raises(TaskError, match=r"out of memory: one task alone does not fit \(") as caught:
        fedsim.simulate(FedAvg(JOBS["train"]), pool=InlinePool(kernel="torch"), stop=fedsim.Stop(rounds=1))
    cause = caught.value.__cause__
    assert isinstance(cause, TaskError)
    assert cause.fatal  # whatever the faults model says


def test_anything_else_that_goes_wrong_in_the_trial_is_no_clients_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(form: ClosedForm, size: int) -> int:
        raise ValueError("a bug")

    monkeypatch.setattr(ClosedForm, "equal_bits", broken)
    with pytest.raises(ValueError, match="a bug"):
        fedsim.simulate(FedAvg(JOBS["train"]), pool=InlinePool(kernel="torch"), stop=fedsim.Stop(rounds=1))


@dataclass
class Slopes(fedsim.LocalSGD):
    """Uploads how much the slope of the loss along the gradient differs from the gradient's squared norm."""

    def run(self, ctx: fedsim.Context) -> dict[str, Tensor]:
        x = ctx.start + 0.1
        wrong = torch.zeros_like(x)
        for batch in [*ctx.batches(), None]:
            gradient = ctx.grad(x, batch)
            slope = (ctx.loss(x + 1e-4 * gradient, batch) - ctx.loss(x - 1e-4 * gradient, batch)) / 2e-4
            wrong += (slope - (gradient**2).sum(dim=1, keepdim=True)).abs()
        return {"delta": wrong}


class Own(fedsim.LeastSquares):
    """The same, but computed client by client."""

    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        return super().gradient(x, client, batch, seed)


@pytest.mark.parametrize("problem", [fedsim.LeastSquares(5), Own(5)])
def test_the_loss_of_a_batch_is_that_of_its_gradient(problem: fedsim.Problem) -> None:
    rule = Slopes(batch_size=3, epochs=[0.3, 1, 2])  # some clients end before others, and the last batches are smaller
    run = fedsim.simulate(FedAvg(rule), problem, stop=fedsim.Stop(rounds=1), clients=3, cohort=3, eval_every=0)
    assert run.summary["updates"] == 3
    assert max(each.abs().max().item() for each in run.model.values()) < 1e-8


@pytest.mark.parametrize("problem", [fedsim.LeastSquares(5), Own(5)])
def test_the_loss_of_a_batch_is_computed_from_its_examples_alone(
    problem: fedsim.LeastSquares, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, original = set(), fedsim.LeastSquares.example_losses

    def counted(*arguments: Any) -> Tensor:
        losses = original(*arguments)
        counts.add(len(losses))
        return losses

    monkeypatch.setattr(fedsim.LeastSquares, "example_losses", counted)
    strategy = OneByte(directions=2, batch_size=3)
    fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=2, eval_every=0)
    assert counts == {3, problem.samples.max()}  # a check before the run takes all examples of one client
