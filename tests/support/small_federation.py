"""Six clients with small models, for methods that do not average weights."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn

import fedsim
from fedsim.data.partitions import Dirichlet

CLASSES, CLIENTS, FEATURES = 4, 6, 5


def arrays(count: int, seed: int = 0) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    y = torch.arange(count) % CLASSES
    return 2 * torch.eye(8)[y] + torch.randn(count, 8, generator=generator), y


DATA = fedsim.Dataset.from_arrays(*arrays(240), *arrays(60, 1), scaling="none")


def small() -> nn.Module:
    return nn.Sequential(nn.Linear(8, FEATURES), nn.Tanh(), nn.Linear(FEATURES, CLASSES))


def deep() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, FEATURES), nn.Tanh(), nn.Linear(FEATURES, CLASSES))


class Normed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(8, 9), nn.BatchNorm1d(9), nn.ReLU(), nn.Linear(9, FEATURES), nn.Tanh())
        self.head = nn.Linear(FEATURES, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(x))


THREE = [small, deep, Normed]


def problem(model: Any = small, **settings: Any) -> fedsim.Classification:
    return fedsim.Classification(DATA, model, Dirichlet(0.3), **{"client_test": 0.2, **settings})


def simulate(strategy: fedsim.Strategy, of: fedsim.Problem, rounds: int = 2, **more: Any) -> fedsim.Run:
    return fedsim.simulate(strategy, of, **{"stop": fedsim.Stop(rounds), "clients": CLIENTS, "cohort": CLIENTS, **more})


def initial_modules(prepared: fedsim.Classification) -> list[nn.Module]:
    """Return the initial module of each architecture, in training mode."""
    module = copy.deepcopy(prepared.loaded_module(prepared.initial())).train()
    for each in (*module.parameters(), *module.buffers()):
        each.data = each.data.clone()
    return list(module) if isinstance(module, nn.ModuleList) else [module]


def descend(module: nn.Module, loss: Tensor, lr: float = 0.1) -> None:
    gradients = torch.autograd.grad(loss, list(module.parameters()))
    with torch.no_grad():
        for each, gradient in zip(module.parameters(), gradients, strict=True):
            each -= lr * gradient
