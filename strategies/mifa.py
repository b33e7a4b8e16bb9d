"""MIFA and FedVARP: the server remembers each client's latest update, and uses it while the client is absent.

MIFA is by Gu et al. 2021 (arXiv 2106.04159), FedVARP by Jhunjhunwala et al. 2022 (arXiv 2207.14130).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            x^t: the server's model after t rounds; S: clients whose updates arrive in a round;
            eta_l: ``local.lr`` in this round, eta_g: ``strategy.server_lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Client i    as FedAvg: K_i local steps from x_0 = x^t with the rate eta_l;  Delta_i = x_K - x^t
Server      x^{t+1} = x^t + eta_g eta_l G with G computed from the latest G_i = Delta_i / eta_l of all clients:
            MIFA        G = sum_i p_i G_i, after the G_i of the clients in S were replaced
            FedVARP     G = sum_i p_i G_i^old + sum_{i in S} w_i (G_i - G_i^old),
                        w_i = 1 / |S| (``uniform``) or n_i / sum_{j in S} n_j (``samples``)
            With constant rates, both converge to the fixed point that FedAvg has if all clients take part.
State       none on clients; on the server 2 d (x, sum_i p_i G_i), and d for every client that has taken part (G_i)
Traffic     1 d down, 1 d up per client and round
Defaults    eta_g = 1 and uniform weights, as in the papers. In MIFA all available clients take part
            (``round.sampling=online``), in FedVARP a random cohort.
Departures  All G_i are 0 at first. MIFA's paper assumes that all clients take part in the first round. Its authors'
            code does not change the model before every client has sent an update: ``strategy.wait=true``.
            The model does not change in a round without updates, whereas MIFA in FedAU's code then steps with G.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import Federation, LocalSGD, Reply, check_bool, objective_weights, reply_weights, weighted_sum
from fedsim.strategies.fedavg import FedAvg


class FedVARP(FedAvg):
    """FedAvg whose server corrects each mean update by the latest updates of all clients."""

    calls_aggregator = False
    _update_copies = 3  # for the estimate of memory: the update, and its change in double precision
    works_on_any_device = True

    def __init__(self, local: LocalSGD | None = None, weighting: str = "uniform", **settings: Any) -> None:
        super().__init__(local, weighting, **settings)
        self.jobs["train"].require_common_rate("the server scales the stored updates by it")

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 1  # G_i

    def start(self, fed: Federation) -> None:
        """Set G_i = 0."""
        self.p = objective_weights(fed.samples, self.weighting)
        self.latest: dict[int, Tensor] = {}
        """G_i of each client that has taken part."""
        # In double precision, because the rounding errors of all updates stay in the sum.
        self.mean = fed.layout.zeros().double()
        """sum_i p_i G_i."""

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute the p_i and sum_i p_i G_i again."""
        old, self.p = self.p, objective_weights(fed.samples, self.weighting)
        for client, latest in self.latest.items():
            self.mean = self.mean + (self.p[client] - old[client]) * latest.double()

    def remember(self, replies: Sequence[Reply]) -> list[Tensor]:
        """Replace the G_i of these clients, and return the differences G_i - G_i^old."""
        changes = []
        for reply in replies:
            new = reply["delta"] / (self.rate or 1.0)  # a schedule may end at the rate 0, and updates are 0 then
            changes.append(new.double() - self.latest.get(reply.client, 0.0))
            self.latest[reply.client] = new
        self.mean = self.mean + weighted_sum(changes, [self.p[reply.client] for reply in replies])
        return changes

    def direction(self, replies: Sequence[Reply]) -> Tensor:
        """Return G = sum_i p_i G_i^old + sum_{i in S} w_i (G_i - G_i^old)."""
        old_mean = self.mean
        return old_mean + weighted_sum(self.remember(replies), reply_weights(replies, self.weighting))

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta_g eta_l G."""
        step = (self.server_lr * self.rate * self.direction(replies)).to(fed.layout.dtype)
        return fed.model + self.server(step)  # self.server is the server's optimizer


class MIFA(FedVARP):
    """FedAvg whose server averages the latest updates of all clients.

    Args:
        wait: True to leave the model unchanged until every client has sent an update.
    """

    default_sampling = "online"
    works_on_any_device = True

    def __init__(self, local: LocalSGD | None = None, wait: bool = False, **settings: Any) -> None:
        super().__init__(local, **settings)
        self.wait = check_bool("wait", wait)

    def direction(self, replies: Sequence[Reply]) -> Tensor:
        """Return G = sum_i p_i G_i."""
        self.remember(replies)
        incomplete = len(self.latest) < np.count_nonzero(self.p)
        return torch.zeros_like(self.mean) if self.wait and incomplete else self.mean
