"""Small problems, and local steps by hand and by torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fedsim.client import LocalSGD
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import LabelTable, Partition
from fedsim.data.partitions.base import Indices
from fedsim.problems import Problem
from fedsim.problems.classification import Classification
from fedsim.problems.convex import Quadratic
from fedsim.training import TaskInput, TaskResult
from fedsim.training.trainer import GroupTrainer
from support import checked

SEED = 5


class Sizes(Partition):
    """The first client holds the first so many examples, and so on."""

    def __init__(self, *sizes: int) -> None:
        self.sizes = sizes

    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        return np.repeat(np.arange(clients), self.sizes)


def classification(*sizes: int) -> Classification:
    """Three classes in six dimensions, a two-layer module in float64, clients with so many examples."""
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(sum(sizes) + 4, 6, generator=generator)
    y = torch.arange(len(x)) % 3
    with torch.random.fork_rng():
        torch.manual_seed(2)
        module = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    problem = Classification(Dataset(x[:-4], y[:-4], x[-4:], y[-4:], 3), module, Sizes(*sizes), validation=0)
    problem.prepare(len(sizes), Randomness(SEED))
    return problem


def quadratic(clients: int = 3, dimension: int = 4) -> Quadratic:
    problem = Quadratic(dimension)
    problem.prepare(clients, Randomness(SEED))
    return problem


def train(
    rule: LocalSGD, problem: Problem, client: int = 0, steps: int | None = None, nth: int = 0, **more: Any
) -> TaskResult:
    """One client's task through the general path."""
    ids = np.array([client])
    count = int(rule.local_steps(ids, problem.samples[ids])[0]) if steps is None else steps
    settings = {"start": problem.initial(), "message": {}, "state": {}, "lr": rule.lr, **more}
    task = TaskInput(id=9, client=client, earlier_tasks=nth, job="train", steps=count, **settings)
    return checked(GroupTrainer(problem, {"train": rule}, Randomness(SEED)).train([task])[0])


def curve(problem: Quadratic, client: int = 0) -> tuple[Tensor, Tensor]:
    """Curvature and centre of one bowl."""
    return torch.from_numpy(problem.curvature[client]), torch.from_numpy(problem.centres[client])


def batches_of(client: int, nth: int, samples: int, size: int, steps: int) -> list[Tensor]:
    """The mini-batches of a task, from the keys alone."""
    found: list[Tensor] = []
    epoch = 0
    while len(found) < steps:
        order = Randomness(SEED)("batches", client, nth, epoch).permutation(samples)
        found += [torch.from_numpy(order[i : i + size]) for i in range(0, samples, size)]
        epoch += 1
    return found[:steps]


def steps_by_torch(problem: Classification, optimizer: Callable[..., Any], **settings: Any) -> Iterator[Tensor]:
    """Yield the model after each of seven steps of an optimizer of torch on client 1 of ``classification(4, 11)``."""
    assert isinstance(problem.model, nn.Module)
    module = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    module.load_state_dict(problem.model.state_dict())
    optimizer = optimizer(module.parameters(), **settings)
    x, y = problem.examples(1)
    assert len(x) == 11
    for batch in batches_of(1, 2, 11, 4, 7):  # over two epochs of 4 + 4 + 3 examples
        optimizer.zero_grad()
        cross_entropy(module(x[batch]), y[batch]).backward()
        optimizer.step()
        yield torch.cat([each.detach().reshape(-1) for each in module.parameters()])


sizes = st.one_of(st.none(), st.integers(1, 25))
