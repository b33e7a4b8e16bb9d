"""Asynchronous FedAvg: a server step for every update, with unbiased weights (Fraboni et al. 2023, arXiv 2206.10189).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            x: the server's model; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``)
Client i    K steps of local SGD from the model x_i that it has received; Delta_i = x_K - x_i. It gets the next task,
            with the new model, as soon as its update has arrived.
Server      at every update:  x <- x + eta_g w_i Delta_i,  w_i = (sum_j 1 / tau_j) tau_i p_i, tau_i the expected
            duration of client i's tasks. The share of all updates that client i sends is (1 / tau_i) / sum_j 1 / tau_j.
            So its expected weight in each server step is p_i.
State       none on clients, d on the server
Traffic     1 d down, 1 d up per update
Defaults    eta_g = 1 and sample weights; with the default problem, the local rate is 0.0003
Departures  The paper has fixed durations. Here tau_i is the mean duration that the device models give. Stale updates
            are not discounted, because this would change the expected weights. Slow clients have large weights: if
            speeds differ much, choose a smaller eta_g or local rate.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim import (
    Federation,
    LocalSGD,
    PlainStep,
    Reply,
    Strategy,
    check_choice,
    check_number,
    expected_task_seconds,
    objective_weights,
)


class AsyncFedAvg(Strategy):
    """All available clients train all the time, and the server makes a step for each update.

    Args:
        weighting: weights p_i of the clients in the objective: samples or uniform.
        server_lr: eta_g, the server learning rate on each weighted update.
    """

    publishes_each_update = True
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        weighting: str = "samples",
        server_lr: float = 1.0,
        server: PlainStep | None = None,
    ) -> None:
        super().__init__(local, server)
        self.jobs["train"].require_known_duration()
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)

    @override
    def allowed_concurrency(self, fed: Federation) -> int:
        return fed.clients

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # Updates are as stale as there are clients, and those of slow clients have large weights.
        return {"local.lr": 0.0003}

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "selection": "because all available clients train all the time"}

    def start(self, fed: Federation) -> None:
        """Set w_i = (sum_j 1 / tau_j) tau_i p_i, with the sum over the clients that have examples."""
        self._set_weights_by_duration(fed)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute the w_i again."""
        self._set_weights_by_duration(fed)

    def _set_weights_by_duration(self, fed: Federation) -> None:
        tau = expected_task_seconds(fed, self.jobs["train"])
        updates_per_second = (1 / tau[fed.samples > 0]).sum()
        self.w = (updates_per_second * tau * objective_weights(fed.samples, self.weighting)).tolist()

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Publish x <- x + eta_g w_i Delta_i."""
        step = self.server_lr * self.w[reply.client] * reply["delta"]
        fed.publish(fed.model + self.server(step), used=[reply])  # self.server is the server's optimizer

    def schedule(self, fed: Federation) -> None:
        """Give a task with the newest model to all idle clients."""
        fed.dispatch(fed.idle())
