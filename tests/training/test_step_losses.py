"""Every way to train reports the mean loss of its mini-batches."""

import pytest
import torch
from torch import nn

import fedsim
from fedsim import LocalSGD
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.local_rules import SAM
from fedsim.problems.models import Logistic
from fedsim.training import TaskInput
from fedsim.training.backend import trainer_for


class Branching(nn.Module):
    """Only autograd can train it."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 3)

    def forward(self, x):
        return self.layer(x).sin()


def prepared(kind):
    x, y = torch.randn(23, 6, generator=torch.Generator().manual_seed(0)), torch.arange(23) % 3
    if kind == "squared":
        y = y.float()
        problem = fedsim.Regression(
            Dataset(x, y, x[:2], y[:2], None, targets="numbers"), Logistic(), Iid(), validation=0
        )
    elif kind == "binary":
        data = Dataset(x, y % 2, x[:2], y[:2] % 2, 2)
        problem = fedsim.Classification(data, nn.Linear(6, 1), Iid(), loss="binary", validation=0)
    else:
        convolution = nn.Sequential(nn.Conv2d(1, 2, 2), nn.Flatten(), nn.Linear(4, 3))
        x = x.view(-1, 1, 2, 3) if kind == "manual" else x
        model = {"classes": Logistic(), "autograd": Branching(), "manual": convolution}[kind]
        problem = fedsim.Classification(Dataset(x, y, x[:2], y[:2], 3), model, Iid(), validation=0)
    problem.prepare(3, Randomness(0))
    return problem


RULES = {
    "plain": lambda: LocalSGD(batch_size=10),
    "momentum": lambda: LocalSGD(batch_size=None, momentum=0.5),
    "two gradients": lambda: SAM(batch_size=10),
}


@pytest.mark.parametrize("kernel", ["auto", "torch"])
@pytest.mark.parametrize("kind", ["classes", "binary", "squared", "autograd", "manual"])
def test_the_loss_of_a_task_is_the_mean_of_the_losses_before_its_steps(kind, kernel):
    problem = prepared(kind)
    start = problem.initial()
    for make in RULES.values():  # a batch has all examples of its client
        trainer = trainer_for(problem, {"train": make()}, Randomness(0), kernel=kernel)

        def train(*steps, trainer=trainer):
            return trainer.train([TaskInput(i, i, 0, "train", start, {}, {}, 0.3, n) for i, n in enumerate(steps)])

        second = start + train(1)[0].payload["delta"]
        expected = [
            problem.example_losses(x, client).mean().item() for x, client in ((start, 0), (second, 0), (start, 1))
        ]
        results = train(2, 1)
        assert [each.loss for each in results] == pytest.approx([sum(expected[:2]) / 2, expected[2]], rel=1e-5)
        assert train(2)[0].loss == results[0].loss
