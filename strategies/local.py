"""Local training: each client learns from its own examples alone. A reference, not a federated method.

Symbols     F_i: mean loss of client i; g_i: its gradient over a mini-batch; eta_l: ``local.lr``;
            d: number of parameters
Objective   min_{x_i} F_i(x_i) for each client i
Round       every client makes one task of the local rule, by default an epoch: x_i <- x_i - eta_l g_i(x_i) for each of
            its mini-batches. Clients of one architecture begin with the same model.
State       d on every client, and its optimizer's state
Traffic     none
Defaults    those of the local rule
Departures  There is no common model. Metrics such as ``accuracy`` are means over the clients' models, each evaluated on
            the whole test set. The model that the run saves is the mean of the x_i, and is not evaluated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import Federation, Reference, Reply


class Local(Reference):
    """Every client trains a personal model, and nothing is sent."""

    takes_architectures = True
    works_on_any_device = True

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 3  # x_i, its copy in the task, and the trained model

    def start(self, fed: Federation) -> None:
        """Give every client the initial model."""
        self.x = fed.model.repeat(fed.clients, 1)

    def start_models(self, fed: Federation, clients: NDArray[np.int64]) -> Tensor:
        """Return x_i of each client."""
        return self.x[clients]

    def finish_round(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Store the new x_i, and return their mean for each architecture."""
        for reply in replies:
            self.x[reply.client] = reply["model"]
        mean = fed.model
        for number, part in enumerate(fed.architectures):
            if (is_own := (fed.architecture_of == number) & (fed.samples > 0)).any():
                mean[part] = self.x[is_own].mean(dim=0)[part]
        return mean

    @override
    def own_models(self, fed: Federation) -> Mapping[int, Tensor]:
        return super().own_models(fed) or {int(i): self.x[i] for i in np.flatnonzero(fed.samples)}

    @override
    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        # With private parameters, row i is evaluated on the examples of client i.
        return {"global": self.x if self.has_private_items else self.x[fed.samples > 0]}
