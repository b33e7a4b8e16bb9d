"""FedAsync: asynchronous federated optimisation (Xie, Koyejo, Gupta 2019, arXiv 1903.03934).

Symbols     F_i: mean loss of client i; x_t: the server's model after t updates; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i the share of all updates that come from client i
Client i    receives the model x_tau, and minimises F_i(x) + rho / 2 ||x - x_tau||^2 by local SGD from x_tau; sends the
            result x_new
Server      at every update:  x_t = (1 - alpha_t) x_{t-1} + alpha_t x_new, alpha_t = alpha s(u)
            s(u) = 1 (``constant``), (u + 1)^-a (``polynomial``), 1 if u <= b else 1 / (a (u - b) + 1) (``hinge``)
Staleness   u is the number of models published between a client's download and the arrival of its update: 0 if no other
            update has arrived in between. The paper's t - tau may also count the model x_t itself; it is u + 1 then.
State       none on clients, d on the server
Traffic     1 d down, 1 d up per update
Defaults    alpha = 0.6, rho = 0.005, polynomial with a = 0.5, as in the paper. For its hinge, set ``staleness_a=10``;
            b = 4 is the default.
Departures  The paper draws the staleness at random; here it results from the durations of the tasks. When a client has
            finished, a random idle one gets the next task. ``max_staleness`` is an option beyond the paper: it rejects
            older updates.
"""

from __future__ import annotations

from typing_extensions import override

from fedsim import (
    Asynchronous,
    ConfigError,
    Federation,
    LocalSGD,
    Reply,
    StalenessWeight,
    check_number,
    check_optional_int,
    only_uniform,
)


class FedAsync(Asynchronous):
    """An asynchronous server that mixes each client's model into its own, stale ones with less weight.

    The other arguments are those of :class:`fedsim.Asynchronous`.

    Args:
        alpha: mixing weight of a fresh update, in (0, 1].
        rho: proximal coefficient of the local objective.
        staleness: function that weights stale updates: constant, polynomial or hinge.
        staleness_a: a of the polynomial (u+1)^-a, or of the hinge 1/(a(u-b)+1).
        staleness_b: b of the hinge: updates that are up to b versions old are not discounted.
        max_staleness: reject updates that are more versions old than this; None uses all.
        weighting: always uniform, because the server mixes in one model at a time.
    """

    publishes_each_update = True
    no_server_reason = "mixes models and adds no step"  # completes the message that rejects a server optimizer
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        alpha: float = 0.6,
        rho: float = 0.005,
        staleness: str = "polynomial",
        staleness_a: float = 0.5,
        staleness_b: float = 4.0,
        max_staleness: int | None = None,
        concurrency: int | None = None,
        weighting: str = "uniform",
    ) -> None:
        local = local if local is not None else LocalSGD()
        if local.prox not in (0.0, rho):
            raise ConfigError(f"rho={rho}: local.prox={local.prox} sets the same penalty; give strategy.rho alone")
        super().__init__(local.replace(prox=check_number("rho", rho, minimum=0), uploads="model"), concurrency)
        self.weighting = only_uniform(weighting, "FedAsync mixes in one model at a time and takes no mean")
        self.alpha = check_number("alpha", alpha, above=0, maximum=1)
        self.staleness_weight = StalenessWeight(staleness, staleness_a, staleness_b)
        self.max_staleness = check_optional_int("max_staleness", max_staleness)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), **self.staleness_weight.unused_settings()}

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Publish x_t = (1 - alpha_t) x_{t-1} + alpha_t x_new."""
        staleness = fed.staleness(reply)
        if self.max_staleness is not None and staleness > self.max_staleness:
            fed.reject(reply, "stale")
            return
        alpha_t = self.alpha * self.staleness_weight(staleness)
        fed.publish((1 - alpha_t) * fed.model + alpha_t * reply["model"], used=[reply])
