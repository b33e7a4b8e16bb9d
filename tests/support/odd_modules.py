"""Modules that are no plain chains of linear layers, and tasks that train them."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.client import LocalSGD
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import LabelTable, Partition
from fedsim.data.partitions.base import Indices
from fedsim.problems.classification import Classification
from fedsim.problems.models import CharLstm, Transformer
from fedsim.training import TaskInput
from fedsim.training.trainer import GroupTrainer
from support import checked

SEED = 4


class Sizes(Partition):
    """The first client holds the first so many examples, and so on."""

    def __init__(self, *sizes: int) -> None:
        self.sizes = sizes

    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        return np.repeat(np.arange(clients), self.sizes)


def prepared(model: Any, shape: tuple[int, ...], *sizes: int, classes: int = 3, **more: Any) -> Classification:
    generator = torch.Generator().manual_seed(1)
    n = sum(sizes) + 4
    codes = len(shape) == 1 and isinstance(model, (CharLstm, Transformer))
    x = (
        torch.randint(classes, (n, *shape), generator=generator).float()
        if codes
        else torch.randn(n, *shape, generator=generator)
    )
    data = Dataset(x[:-4], torch.arange(n - 4) % classes, x[-4:], torch.arange(4) % classes, classes)
    problem = Classification(data, model, Sizes(*sizes), validation=0, **more)
    problem.prepare(len(sizes), Randomness(SEED))
    return problem


def tasks(problem: Classification, *steps: int, lr: float = 0.05) -> list[TaskInput]:
    start = problem.initial()
    return [TaskInput(i, i, 0, "train", start, {}, {}, lr, count) for i, count in enumerate(steps)]


def deltas(problem: Classification, rule: LocalSGD, *steps: int) -> list[Tensor]:
    trainer = GroupTrainer(problem, {"train": rule}, Randomness(SEED))
    return [checked(result).payload["delta"] for result in trainer.train(tasks(problem, *steps, lr=rule.lr))]


def odd() -> nn.Module:
    """Every layer there is a derivative of, in unusual forms."""
    return nn.Sequential(
        nn.Conv2d(2, 6, (3, 2), stride=(2, 1), padding=(1, 0), bias=False),
        nn.Tanh(),
        nn.ReLU(),
        nn.MaxPool2d(3, stride=2, padding=1, ceil_mode=True),
        nn.Dropout(0.3),
        nn.Sequential(nn.Identity(), nn.Conv2d(6, 4, 3, padding=2, dilation=2, groups=2), nn.ReLU()),
        nn.MaxPool2d((2, 1)),
        nn.Flatten(),
        nn.Linear(24, 7, bias=False),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(7, 3),
    )


class Twice(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return 2 * x
