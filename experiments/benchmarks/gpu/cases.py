"""The place and size of the benchmark, and the two sides of one comparison."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import fedsim
from experiments.benchmarks.gpu.turns import Rival, Turns

ROUNDS = 1000
"""The limit of each run. The observer stops it much earlier."""


@dataclass(frozen=True)
class Setting:
    """Where and at which size the benchmark runs.

    Attributes:
        device: where all sides train.
        folder: for run directories.
        images: folder with CIFAR-10 or its stand-in.
        short: True for tiny runs, whose times mean nothing.
    """

    device: str
    folder: Path
    images: Path
    short: bool = False

    @property
    def pool(self) -> dict[str, Any]:
        """The settings of fedsim's pool."""
        if self.device == "cpu":
            return {"device": self.device}
        return {"device": self.device, "graphs": True, "server_on_gpu": True}

    @property
    def out(self) -> Path:
        """The directory of the latest run."""
        return self.folder / "run"


class Case(NamedTuple):
    """One run of fedsim, and its rivals.

    Attributes:
        run: makes the run with an observer.
        rivals: by name, a function that makes the rival from the run's prepared problem.
    """

    run: Callable[[Turns], fedsim.Run]
    rivals: Mapping[str, Callable[[Any], Rival]]


def client_rows(problem: Any) -> list[Tensor]:
    """Return the positions of each client's examples in a prepared problem."""
    return [torch.as_tensor(problem.rows(client)) for client in range(problem.clients)]


def with_initial_weights(module: nn.Module, problem: Any) -> nn.Module:
    """Give a module the weights from which fedsim's run starts, and return it."""
    module.load_state_dict(problem.state_dict(problem.initial()))
    return module
