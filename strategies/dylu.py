"""DyLU: an asynchronous server whose faster clients make more local steps (Liu et al. 2024, arXiv 2401.09135).

Symbols     F_i: mean loss of client i; x: the server's model; v_i: local steps that client i makes per second;
            d: number of parameters
Objective   min_x sum_i a_i F_i(x), a_i the share of all updates that client i sends
Client i    H_i = floor(H v_i / max_j v_j) local steps from the model that it has received, at least 1, so that all
            tasks take about the same time; Delta_i is the change of this model
Server      at every update:  x <- x + eta_g Delta_i
State       none on clients, d on the server
Traffic     1 d down, 1 d up per update
Defaults    H = ``local.steps``, or the steps of ``local.epochs``; eta_g = 0.1, one divided by the usual number of
            clients at work
Departures  v_i is the mean speed that the device models give, without transfers.

With AdamW in the local steps and delayed momentum on the server (``server=nesterov``, N = ``server.window``), this is
the paper's asynchronous form of DiLoCo, the preset ``async_diloco``. DiLoCo itself (arXiv 2311.08105) is FedAvg with
these local steps and ``server=nesterov`` without delay, the preset ``diloco``. Its workers also begin with a growing
learning rate (warm-up), which both presets leave out.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim import Asynchronous, Federation, LocalSGD, PlainStep, Reply, Workload, check_number, only_uniform


class DyLU(Asynchronous):
    """An asynchronous server that makes a step for every update; slower clients make fewer local steps.

    The other arguments are those of :class:`fedsim.Asynchronous`.

    Args:
        server_lr: eta_g, the server learning rate on each update.
        weighting: always uniform, because the server makes a step for one update at a time.
    """

    publishes_each_update = True
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        server_lr: float = 0.1,
        concurrency: int | None = None,
        server: PlainStep | None = None,
        weighting: str = "uniform",
    ) -> None:
        super().__init__(local, concurrency, server)
        self.weighting = only_uniform(weighting, "DyLU makes a step for one update at a time and takes no mean")
        self.jobs["train"].require_known_duration("the numbers of local steps")
        self.server_lr = check_number("server_lr", server_lr, above=0)

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        return super().planned_workload(rounds, cohort, clients, edge_of)._replace(steps_vary=True)

    def start(self, fed: Federation) -> None:
        """Set v_i / max_j v_j, with j a client that has examples."""
        self._set_relative_speeds(fed)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compare the speeds again."""
        self._set_relative_speeds(fed)

    def _set_relative_speeds(self, fed: Federation) -> None:
        ids = np.arange(fed.clients)
        seconds = fed.expected_seconds(ids, 1) - fed.expected_seconds(ids, 0)  # for a step, without the transfers
        seconds = np.maximum(seconds, 1e-9)
        self.relative_speed = seconds[fed.samples > 0].min() / seconds

    @override
    def local_steps(self, fed: Federation, clients: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return H_i."""
        steps = self.jobs["train"].local_steps(clients, fed.samples[clients]) * self.relative_speed[clients]
        whole: NDArray[np.int64] = np.maximum(steps + 1e-9, 1).astype(np.int64)  # 2.9999999999999996 is 3
        return whole

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Publish x <- x + eta_g Delta_i."""
        step = self.server(self.server_lr * reply["delta"])  # self.server is the server's optimizer
        fed.publish(fed.model + step, used=[reply])
