"""The user's own method in the study of ``tuned_programs.py``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

import fedsim


class WithMomentum(fedsim.Synchronous):
    """FedAvg with momentum at the server."""

    def __init__(self, local: fedsim.LocalSGD | None = None, momentum: float = 0.0) -> None:
        super().__init__(local)
        self.momentum = momentum

    def start(self, fed: fedsim.Federation) -> None:
        """Begin without velocity."""
        super().start(fed)
        self.velocity: Any = 0.0

    def aggregate(self, fed: fedsim.Federation, replies: Sequence[fedsim.Reply]) -> Tensor:
        """Return the next global model."""
        self.velocity = self.momentum * self.velocity + sum(each["delta"] for each in replies) / len(replies)
        return fed.model + self.velocity
