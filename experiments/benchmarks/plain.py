"""The naive loop: FedAvg in plain PyTorch, as one would write it by hand, with one client after another.

Contestants in other environments use this module, too, so it does not need fedsim.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from experiments.benchmarks.workloads import ADAM_EPSILON, CLASSES, MOMENTUM, SAM_RADIUS, WEIGHT_DECAY, Workload


class Tensors:
    """The data and the initial model of all contestants, read from a file of
    :func:`experiments.benchmarks.tensors.write`.

    Attributes:
        x: float32 ``[sets, samples, *shape]``: the examples.
        y: int64 ``[sets, samples]``: their classes.
        initial: the initial parameters by name.
    """

    def __init__(self, path: str | Path) -> None:
        with np.load(path) as file:
            self.x = torch.from_numpy(file["x"])
            self.y = torch.from_numpy(file["y"])
            names = [name for name in file.files if name not in ("x", "y")]
            self.initial = OrderedDict((name, torch.from_numpy(file[name])) for name in names)

    def examples_of(self, client: int) -> tuple[Tensor, Tensor]:
        """Return the examples ``[samples, *shape]`` and classes ``[samples]`` of one client, as views."""
        index = client % len(self.x)
        return self.x[index], self.y[index]


def _normalised(inputs: int, outputs: int, size: int, stride: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.GroupNorm(2, outputs)]


class _Block(nn.Module):
    """A residual block of ResNet-18, which halves the image if it doubles the channels."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        first = _normalised(inputs, outputs, 3, outputs // inputs)
        self.body = nn.Sequential(*first, nn.ReLU(), *_normalised(outputs, outputs, 3))
        self.shortcut = nn.Identity() if inputs == outputs else nn.Sequential(*_normalised(inputs, outputs, 1, 2))

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.body(x) + self.shortcut(x))


def build(workload: Workload) -> nn.Module:
    """Return a module for a workload. Its weights must be replaced by the common ones of :class:`Tensors`.

    Raises:
        ValueError: for an unknown model.
    """
    if workload.model == "logistic":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, CLASSES))
    if workload.model == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, CLASSES))
    if workload.model == "lenet":
        first, second = ([nn.Conv2d(*channels, 5), nn.ReLU(), nn.MaxPool2d(2)] for channels in ((1, 6), (6, 16)))
        dense = [nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, CLASSES)]
        return nn.Sequential(*first, *second, nn.Flatten(), *dense)
    if workload.model == "cnn":
        return nn.Sequential(
            nn.Conv2d(1, 32, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(32, 64, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(3136, 512),
            nn.ReLU(),
            nn.Linear(512, CLASSES),
        )
    if workload.model == "resnet18_gn":
        blocks = [_Block(*widths) for widths in pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512))]
        head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, CLASSES)]
        return nn.Sequential(*_normalised(workload.shape[0], 64, 3), nn.ReLU(), *blocks, *head)
    raise ValueError(f"model={workload.model}: must be logistic, mlp, lenet, cnn or resnet18_gn")


def optimizer_for(method: str, parameters: Iterable[Tensor], lr: float) -> torch.optim.Optimizer:
    """Return the optimizer with which the clients of a method make their steps."""
    if method == "adam":
        return torch.optim.Adam(parameters, lr, eps=ADAM_EPSILON, fused=True)
    if method == "momentum":
        return torch.optim.SGD(parameters, lr, momentum=MOMENTUM, weight_decay=WEIGHT_DECAY)
    return torch.optim.SGD(parameters, lr)


def train(
    module: nn.Module, x: Tensor, y: Tensor, workload: Workload, correct: Callable[[list[Tensor]], None] | None = None
) -> None:
    """Train a module on the examples of one client, in random order.

    FedAvg's steps are written out, which is the fastest way in plain PyTorch: with ``torch.optim.SGD`` the small models
    take 25 to 40 % more processor time. The other methods use ``torch.optim``.

    Args:
        module: the module.
        x: the examples, ``[samples, *shape]``.
        y: their classes, ``[samples]``.
        workload: the method and its settings.
        correct: changes the gradients of a step in place.
    """
    parameters: list[Tensor] = list(module.parameters())
    optimizer = None if workload.method == "fedavg" else optimizer_for(workload.method, parameters, workload.lr)

    def backward(inputs: Tensor, classes: Tensor) -> list[Tensor]:
        for parameter in parameters:
            parameter.grad = None
        torch.autograd.backward(cross_entropy(module(inputs), classes))
        return [parameter.grad for parameter in parameters if parameter.grad is not None]

    for _ in range(workload.epochs):
        for rows in torch.randperm(len(y)).split(workload.batch):
            batch = x[rows], y[rows]
            gradients = backward(*batch)
            if workload.method in ("fedsam", "dfedsam_mgs"):
                uphill, factor = gradients, SAM_RADIUS / float(torch.stack(torch._foreach_norm(gradients)).norm())
                add_to(parameters, uphill, factor)
                gradients = backward(*batch)
                add_to(parameters, uphill, -factor)
            if correct is not None:
                correct(gradients)
            if optimizer is None:
                add_to(parameters, gradients, -workload.lr)
            else:
                optimizer.step()


def add_to(tensors: list[Tensor], others: list[Tensor], factor: float = 1.0) -> None:
    """Add ``factor`` times each of ``others`` to one of ``tensors``, in place."""
    with torch.no_grad():
        torch._foreach_add_(tensors, others, alpha=factor)


class NaiveLoop:
    """Synchronous FedAvg in plain PyTorch, with the local steps of :func:`train`.

    Args:
        workload: the workload.
        tensors: its data and initial model.
        module: its module.
    """

    def __init__(self, workload: Workload, tensors: Tensors, module: nn.Module) -> None:
        self.workload, self.tensors, self.module = workload, tensors, module
        self.parameters = [each.detach() for each in module.parameters()]
        self.current = [tensors.initial[name].clone() for name, _ in module.named_parameters()]
        self._random = random.Random(0)

    def round(self) -> None:
        """Train the model on each client of a random cohort, and replace it by the mean of the results."""
        workload = self.workload
        total = self.zeros()
        for client in self._random.sample(range(workload.clients), workload.cohort):
            add_to(total, self.task(client), 1 / workload.cohort)
        self.current = total

    def task(self, client: int) -> list[Tensor]:
        """Train one client, and return the model that it contributes to the mean."""
        return self.trained(client, self.current)

    def trained(
        self, client: int, start: list[Tensor], correct: Callable[[list[Tensor]], None] | None = None
    ) -> list[Tensor]:
        """Return the module's parameters after a client's steps from ``start``; ``correct`` is for :func:`train`."""
        torch._foreach_copy_(self.parameters, start)
        train(self.module, *self.tensors.examples_of(client), self.workload, correct)
        return self.parameters

    def zeros(self) -> list[Tensor]:
        """Return zeros in the shapes of the parameters."""
        return [torch.zeros_like(each) for each in self.current]

    def model(self) -> NDArray[np.float32]:
        """Return the model as one vector ``[d]``, with the parameters in the module's order."""
        flat: NDArray[np.float32] = torch.cat([part.reshape(-1) for part in self.current]).numpy()
        return flat
