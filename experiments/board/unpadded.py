"""The model of row 18."""

from __future__ import annotations

from torch import nn
from typing_extensions import override

from fedsim.problems.models import Cnn


class UnpaddedCnn(Cnn):
    """``model=cnn`` without padding, as in the FedCompass paper: 582,026 parameters for MNIST."""

    @override
    def build(self, shape: tuple[int, ...], outputs: int) -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(shape[0], 32, 5), nn.ReLU(), nn.MaxPool2d(2),
            nn.Conv2d(32, 64, 5), nn.ReLU(), nn.MaxPool2d(2),
            nn.Flatten(), nn.Linear(64 * 4 * 4, 512), nn.ReLU(), nn.Linear(512, outputs),
        )  # fmt: skip
