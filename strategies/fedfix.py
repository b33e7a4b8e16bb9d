"""FedFix: the server steps at fixed times with the updates that have arrived (Fraboni et al. 2023, arXiv 2206.10189).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            x: the server's model; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``)
Client i    K steps of local SGD from the model x_i that it has received; Delta_i = x_K - x_i. Then it waits for the
            server's next step.
Server      at the times Dt, 2 Dt, ...:  x <- x + eta_g sum_{i in A} w_i Delta_i, A the clients whose updates have
            arrived since the last step. These clients get the new model, and the others continue their tasks.
            w_i = ceil(tau_i / Dt) p_i, tau_i the expected duration of client i's tasks: a client whose task lasts k
            server steps has an update in every k-th of them, so that its expected weight per step is p_i.
State       none on clients, on the server d, and d for each update that has arrived since the last step
Traffic     1 d down, 1 d up per update
Defaults    eta_g = 1 and sample weights; Dt is half the duration of the slowest client's task. The paper tries 0.2, 0.5
            and 0.8 of this duration.
Departures  The paper has fixed durations. Here tau_i is the mean duration that the device models give, so the weights
            are only approximately unbiased if durations vary or clients go offline.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim import (
    Federation,
    LocalSGD,
    PlainStep,
    Reply,
    Strategy,
    Task,
    Timer,
    check_choice,
    check_number,
    check_optional_seconds,
    expected_task_seconds,
    objective_weights,
    weighted_sum,
    whole_periods,
)


class FedFix(Strategy):
    """A server that makes a step every ``period`` seconds, with the updates that have arrived since the last one.

    Args:
        period: seconds between server steps; None for half the expected duration of the slowest client's task.
        weighting: weights p_i of the clients in the objective: samples or uniform.
        server_lr: eta_g, the server learning rate on the weighted sum.
    """

    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        period: float | None = None,
        weighting: str = "samples",
        server_lr: float = 1.0,
        server: PlainStep | None = None,
    ) -> None:
        super().__init__(local, server)
        self.jobs["train"].require_known_duration()
        self.period = check_optional_seconds("period", period, minimum=1e-9)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self.arrived: list[Reply] = []
        """Updates since the last server step."""
        self.timer_is_set = False
        """Whether there is a timer for the next server step."""

    @override
    def allowed_concurrency(self, fed: Federation) -> int:
        return fed.clients

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "selection": "because all available clients train all the time"}

    def start(self, fed: Federation) -> None:
        """Set Dt, and w_i = ceil(tau_i / Dt) p_i."""
        self._set_period_and_weights(fed)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute Dt and the w_i again."""
        self._set_period_and_weights(fed)

    def _set_period_and_weights(self, fed: Federation) -> None:
        tau = expected_task_seconds(fed, self.jobs["train"])
        slowest = float(tau[fed.samples > 0].max(initial=0.0))
        self.Dt = max(round(self.period or slowest / 2, 9), 1e-9)  # whole nanoseconds, as the run's clock has
        self.w = (whole_periods(tau, self.Dt) * objective_weights(fed.samples, self.weighting)).tolist()

    def on_online(self, fed: Federation, client: int) -> None:
        """Give the client a task at the next server step."""
        self._set_timer_of_next_step(fed)

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Give the client a new task at the next server step."""
        self._set_timer_of_next_step(fed)

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Store the update for the next server step."""
        self.arrived.append(reply)
        self._set_timer_of_next_step(fed)

    def on_timer(self, fed: Federation, timer: Timer) -> None:
        """Publish x <- x + eta_g sum_{i in A} w_i Delta_i, and give all idle clients a task with this model."""
        self.timer_is_set = False
        if self.arrived:
            weights = [self.w[reply.client] for reply in self.arrived]
            step = weighted_sum([reply["delta"] for reply in self.arrived], weights)
            step = self.server(self.server_lr * step)  # self.server is the server's optimizer
            fed.publish(fed.model + step, used=self.arrived)
            self.arrived = []
        fed.dispatch(fed.idle())

    def _set_timer_of_next_step(self, fed: Federation) -> None:
        """Set a timer for the next of the times 0, Dt, 2 Dt, ..., unless one is set already.

        This is called only if a client waits for the step, so no timers are set while all clients are offline.
        """
        if not self.timer_is_set:
            self.timer_is_set = True
            fed.timer(max(int(whole_periods(fed.now, self.Dt)) * self.Dt, fed.now))
