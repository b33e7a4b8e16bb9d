"""CA2FL: buffered asynchronous aggregation with cached update calibration (Wang, Cao, Wu, Chen, Chen, ICLR 2024).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            x: the server's model; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``), however often a client sends
Client i    local SGD from the model that it has received; Delta_i is the change of this model
Server      caches each client's latest update h_i, which is 0 at first. When M updates are in the buffer:
            v = sum_j p_j h_j + sum_i w_i (Delta_i - h_i),  w_i = 1 / M, or n_i / sum_j n_j over the buffer
            x <- x + eta v,  and h_i <- Delta_i for the clients in the buffer
State       none on clients; on the server (M + 2) d, and d for every client that has sent an update (h_i)
Traffic     1 d down, 1 d up per update
Defaults    eta = 1 and uniform weights, as in FLGo. M and ``concurrency`` are the run's ``cohort``.
Departures  We could only read the paper's abstract. The formulas are those of FLGo's port, also for a client with two
            updates in one buffer: its first one is the h_i of its second. Weights by samples are our addition. The
            paper's variant with a quantised cache is left out.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Asynchronous,
    Federation,
    LocalSGD,
    PlainStep,
    Reply,
    check_choice,
    check_number,
    check_optional_int,
    objective_weights,
    reply_weights,
)


class CA2FL(Asynchronous):
    """An asynchronous server that corrects the mean of each buffer by the latest updates of all clients.

    The other arguments are those of :class:`fedsim.Asynchronous`.

    Args:
        buffer_size: M, updates per server step; None for the run's cohort.
        weighting: weights of clients: samples or uniform.
        server_lr: eta, the server learning rate.
    """

    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        buffer_size: int | None = None,
        weighting: str = "uniform",
        server_lr: float = 1.0,
        concurrency: int | None = None,
        server: PlainStep | None = None,
    ) -> None:
        super().__init__(local, concurrency, server)
        self.buffer_size = check_optional_int("buffer_size", buffer_size, minimum=1)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self.buffer: list[Reply] = []

    @override
    def updates_at_once(self, fed: Federation) -> int:
        return self.buffer_size or fed.cohort

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 1  # h_i

    def start(self, fed: Federation) -> None:
        """Set h_i = 0."""
        self.p = objective_weights(fed.samples, self.weighting)
        self.h: dict[int, Tensor] = {}
        # In double precision, because the rounding errors of all updates stay in the sum.
        self.h_mean = fed.layout.zeros().double()
        """sum_j p_j h_j."""

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute the p_j and sum_j p_j h_j again."""
        old, self.p = self.p, objective_weights(fed.samples, self.weighting)
        for client, h in self.h.items():
            self.h_mean += (self.p[client] - old[client]) * h.double()

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Put the update into the buffer; when it has M updates, publish x <- x + eta v."""
        self.buffer.append(reply)
        if len(self.buffer) < self.updates_at_once(fed):
            return
        buffer, self.buffer = self.buffer, []
        v = self.h_mean.clone()
        for each, w in zip(buffer, reply_weights(buffer, self.weighting), strict=True):
            change = each["delta"].double() - self.h.get(each.client, 0.0)
            v.add_(change, alpha=w)
            self.h_mean.add_(change, alpha=self.p[each.client])
            self.h[each.client] = each["delta"].clone()  # a view would keep the updates of its whole group
        step = (self.server_lr * v).to(fed.layout.dtype)
        fed.publish(fed.model + self.server(step), used=buffer)  # self.server is the server's optimizer
