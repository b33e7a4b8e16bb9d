"""Centralized training: one model learns from the examples of all clients. A reference, not a federated method.

Symbols     n: training examples of all clients; f_j: loss of example j; eta_l: ``local.lr``; d: number of parameters
Objective   min_x 1/n sum_j f_j(x)
Round       one task of the local rule, by default an epoch: x <- x - eta_l g(x) for each mini-batch of the shuffled
            examples, which mixes clients. Examples for validation and those that clients hold out are left out.
State       d, and the optimizer's state
Traffic     none
Defaults    those of the local rule. A round has as many steps as all clients together make in a federated one.
Departures  The records name client 0 as the one that trains, and virtual time passes at its speed.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim import Federation, Reference, Reply


class Centralized(Reference):
    """All training examples are in one place, and a round is an epoch over them."""

    pools_examples = True
    works_on_any_device = True

    def start_models(self, fed: Federation, clients: NDArray[np.int64]) -> Tensor:
        """Return x."""
        return fed.model

    def finish_round(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x after the epoch."""
        return replies[0]["model"]
