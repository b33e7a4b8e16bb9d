"""FedBuff: federated learning with buffered asynchronous aggregation (Nguyen et al. 2022, arXiv 2106.06639).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            x: the server's model; d: number of parameters
Objective   min_x sum_i q_i F_i(x). Clients that send more updates count more: if client i sends the share a_i of all
            updates, q_i is proportional to a_i (``uniform``) or a_i n_i (``samples``). With ``unbiased``, the share
            has no effect: q_i = p_i = 1 / N or n_i / n.
Client i    local SGD from the model that it has received; Delta_i is the change of this model
Server      puts the updates into a buffer. When there are K (``buffer_size``), it empties the buffer and sets
            x <- x + eta_g sum_i w_i s(u_i) Delta_i,  w_i = 1 / K, or n_i / sum_j n_j over the buffer;
            s(u) = (1 + u)^-1/2 discounts stale updates, u the number of models published since the client started.
            With ``unbiased`` (arXiv 2206.10189), all clients train all the time, and s = 1. If tau_i is the expected
            duration of client i's tasks, w_i = p_i (sum_j 1 / tau_j) tau_i / K. Slow clients send fewer updates with
            larger weights, so that the expected weight of client i in each step is p_i.
State       none on clients, (K + 1) d on the server (the buffer and x)
Traffic     1 d down, 1 d up per update
Defaults    eta_g = 1, uniform weights, s polynomial with a = 1/2. K and ``concurrency``, the number of clients that
            train at the same time, are the run's ``cohort``.
Departures  None from the paper. Its code (FLSim) omits 1 / K, which changes the meaning of eta_g, and divides s by its
            value at an average staleness. Options beyond the paper: ``unbiased``, and ``max_staleness``, which rejects
            older updates. Updates in the buffer at the end of a run are not used.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim import (
    Allowance,
    Asynchronous,
    ConfigError,
    Federation,
    LocalSGD,
    Mean,
    PlainStep,
    Reply,
    StalenessWeight,
    check_bool,
    check_choice,
    check_number,
    check_optional_int,
    expected_task_seconds,
    objective_weights,
    reply_weights,
)


class FedBuff(Asynchronous):
    """An asynchronous server that makes a step for every ``buffer_size`` updates.

    The other arguments are those of :class:`fedsim.Asynchronous`.

    Args:
        buffer_size: K, updates per server step; None for the run's cohort.
        weighting: weights of updates: samples or uniform.
        server_lr: eta_g, the server learning rate on the buffer's mean.
        staleness: function that weights stale updates: constant, polynomial or hinge.
        staleness_a: a of the polynomial (u+1)^-a, or of the hinge 1/(a(u-b)+1).
        staleness_b: b of the hinge: updates that are up to b versions old are not discounted.
        max_staleness: reject updates that are more versions old than this; None uses all.
        unbiased: True for weights that do not depend on how often a client sends updates; needs staleness=constant.
    """

    calls_aggregator = True  # allows robust rules, such as the median, in place of the mean
    # These can all read the buffer, so a subclass that overrides one gets every update instead of a running sum.
    methods_with_replies = (
        "on_reply", "on_lost", "on_online", "on_timer", "on_message", "schedule", "local_steps", "message", "rounds",
        "views", "metrics", "own_models",
    )  # fmt: skip
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        buffer_size: int | None = None,
        weighting: str = "uniform",
        server_lr: float = 1.0,
        staleness: str = "polynomial",
        staleness_a: float = 0.5,
        staleness_b: float = 4.0,
        max_staleness: int | None = None,
        concurrency: int | None = None,
        server: PlainStep | None = None,
        unbiased: bool = False,
        aggregator: Mean | None = None,
    ) -> None:
        super().__init__(local, concurrency, server, aggregator)
        self.buffer_size = check_optional_int("buffer_size", buffer_size, minimum=1)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self.staleness_weight = StalenessWeight(staleness, staleness_a, staleness_b)
        self.max_staleness = check_optional_int("max_staleness", max_staleness)
        self.unbiased = check_bool("unbiased", unbiased)
        if self.unbiased:
            self.jobs["train"].require_known_duration()  # the weights need tau_i before any task has run
            # The weights are only unbiased if every client trains all the time, and all its updates count in full.
            _require_for_unbiased("staleness", staleness, needed="constant")
            _require_for_unbiased("max_staleness", max_staleness, needed=None)
            _require_for_unbiased("concurrency", concurrency, needed=None)
            _require_for_unbiased("aggregator", type(self.aggregator).__name__, needed="Mean")
        self.buffer: list[Reply] = []
        """The updates that have arrived since the last server step."""

    # ---- the algorithm -------------------------------------------------------------------------------

    def start(self, fed: Federation) -> None:
        """Set K, and with ``unbiased`` the weights w_i."""
        self.K = self.updates_at_once(fed)
        self._set_unbiased_weights(fed)

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Put the update into the buffer; when it has K updates, publish x <- x + eta_g sum_i w_i s(u_i) Delta_i."""
        if self.max_staleness is not None and fed.staleness(reply) > self.max_staleness:
            fed.reject(reply, "stale")
            return
        self.buffer.append(reply)
        if len(self.buffer) < self.K:
            return

        buffer = self.buffer
        self.buffer = []
        deltas = [each["delta"] for each in buffer]
        if self.unbiased:
            w = [self.w[each.client] for each in buffer]
        else:
            w = reply_weights(buffer, self.weighting)
        # The w_i are not normalised again after the discounts s(u_i), so a buffer of stale updates makes a short step.
        s = [self.staleness_weight(fed.staleness(each)) for each in buffer]
        step = self.aggregator(deltas, w, s)  # by default sum_i w_i s(u_i) Delta_i
        step = self.server(self.server_lr * step)  # the server's optimizer; the default leaves the step as it is
        fed.publish(fed.model + step, used=buffer)

    def schedule(self, fed: Federation) -> None:
        """Keep ``concurrency`` clients at work, or for unbiased weights all clients.

        The server never waits for a full buffer: as soon as a client has finished, an idle one gets the current model.
        """
        if self.unbiased:
            fed.dispatch(fed.idle())
        else:
            super().schedule(fed)

    # ---- unbiased weights ----------------------------------------------------------------------------

    def _set_unbiased_weights(self, fed: Federation) -> None:
        """Set w_i = p_i (sum_j 1 / tau_j) tau_i / K, with the sum over the clients that have examples.

        Client i sends 1 / tau_i updates per second, so a buffer has K (1 / tau_i) / (sum_j 1 / tau_j) of its updates on
        average. w_i is p_i divided by this number, so that the client's expected weight in a step is p_i.
        """
        if not self.unbiased:
            return
        tau = expected_task_seconds(fed, self.jobs["train"])
        updates_per_second = (1 / tau[fed.samples > 0]).sum()
        p = objective_weights(fed.samples, self.weighting)
        self.w = (p * updates_per_second * tau / self.K).tolist()

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Compute the unbiased weights again when the clients of a deployment have changed."""
        self._set_unbiased_weights(fed)

    # ---- what the run reads from the strategy --------------------------------------------------------

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_i s(u_i) up to a common factor, so that the buffer of a large model is one running sum.

        The staleness u_i is already final on arrival, because no model is published until the buffer is full.

        Delete this method if you edit how :meth:`on_reply` uses the updates.
        """
        if self.unbiased:
            w = self.w[reply.client]
        elif self.weighting == "samples":
            w = reply.samples / self.K
        else:
            w = min(reply.samples, 1) / self.K  # 0 for a client without examples
        return {"delta": w * self.staleness_weight(fed.staleness(reply))}

    @override
    def updates_at_once(self, fed: Federation) -> int:
        if self.buffer_size is None:
            return fed.cohort
        return self.buffer_size

    @override
    def allowed_concurrency(self, fed: Federation) -> int | Allowance:
        if self.unbiased:
            return fed.clients
        return super().allowed_concurrency(fed)

    @override
    def unused_settings(self) -> dict[str, str]:
        found = {**super().unused_settings(), **self.staleness_weight.unused_settings()}
        if self.unbiased:
            found["selection"] = "with strategy.unbiased=true"
        return found


def _require_for_unbiased(key: str, value: object, needed: str | None) -> None:
    """Raise a ConfigError unless a setting has the value that unbiased weights need."""
    if value != needed:
        raise ConfigError(f"unbiased=true: needs {key}={needed or 'null'}, got {key}={value}")
