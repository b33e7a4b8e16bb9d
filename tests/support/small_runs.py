"""Small runs whose models tests compare."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from fedsim import (
    Classification,
    Run,
)
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Dirichlet
from fedsim.problems import Problem
from fedsim.problems.models import Mlp


class ByAutograd(Classification):
    """Trained on the general path by gradients that are subtracted, whose bits a loop by hand can match.

    A step in one go with its product of matrices need not: ``addmm_`` on small layers did not on an EPYC of AMD.
    """

    def chain(self) -> None:
        return None

    def descend(self, *step: Any) -> None:
        Problem.descend(self, *step)


def small(clients: int = 8, kind: type[Classification] = Classification) -> Classification:
    """Three classes in five dimensions, spread unevenly."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(30 * clients, 5, generator=generator)
    y = x[:, :3].argmax(dim=1)
    data = Dataset(x[: 25 * clients], y[: 25 * clients], x[25 * clients :], y[25 * clients :], 3)
    return kind(data, Mlp(6), Dirichlet(0.5))


def flat(run: Run) -> Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in run.model.values()])
