"""FADAS: federated adaptive asynchronous optimization (Wang, Wang, Lu, Chen, ICML 2024, arXiv 2407.18365).

Symbols     F_i: mean loss of client i; n_i: its examples; x: the server's model; d: number of parameters
Objective   min_x sum_i q_i F_i(x). If client i sends the share a_i of all updates, q_i is proportional to a_i
            (``uniform``) or a_i n_i (``samples``).
Client i    local SGD from the model that it has received; Delta_i is the change of this model
Server      puts the updates into a buffer. When there are M, it makes a step of AMSGrad, for each parameter:
            Delta = sum_i w_i Delta_i,  w_i = 1 / M, or n_i / sum_j n_j over the buffer
            m <- beta1 m + (1 - beta1) Delta,  v <- beta2 v + (1 - beta2) Delta^2,  v_max <- max(v_max, v)
            x <- x + eta_t m / (sqrt(v_max) + eps);  m, v and v_max are 0 at first
            eta_t = eta. With a ``delay_threshold`` tau_c, the rate is delay-adaptive: eta_t = eta / tau if the largest
            staleness tau in the buffer is above tau_c.
State       none on clients, (M + 4) d on the server
Traffic     1 d down, 1 d up per update
Defaults    beta1 = 0.9, beta2 = 0.99 and eps = 1e-8, as in the authors' code. eta = 0.003 suits the images that come
            with fedsim. M and ``concurrency`` are the run's ``cohort``.
Departures  We could only read the paper's first page, a summary of its formulas, and the authors' code. The summary has
            eta_t = min(eta, 1 / tau), which changes nothing at the usual rates; eta / tau is the rule of the authors'
            code and of AFL-Lib. The authors' code also corrects the bias of m and v, as Adam does, and AFL-Lib divides
            by sqrt(v); here we follow the summary. Weights by samples are our addition.
"""

from __future__ import annotations

import torch
from typing_extensions import override

from fedsim import (
    Asynchronous,
    Federation,
    LocalSGD,
    Mean,
    Reply,
    check_choice,
    check_number,
    check_optional_int,
    reply_weights,
    widened,
)


class FADAS(Asynchronous):
    """An asynchronous server that makes a step of AMSGrad for every ``buffer_size`` updates.

    The other arguments are those of :class:`fedsim.Asynchronous`.

    Args:
        buffer_size: M, updates per server step; None for the run's cohort.
        weighting: weights of updates: samples or uniform.
        server_lr: eta, the server learning rate, which is about the largest change of a parameter in one step.
        beta1: share of the old mean step m that is kept, in [0, 1).
        beta2: share of the old mean square v that is kept, in [0, 1).
        eps: added to the root of v_max.
        delay_threshold: tau_c, above which the rate is divided by the staleness; None for a constant rate.
    """

    calls_aggregator = True  # allows robust rules, such as the median, in place of the mean
    no_server_reason = "has its own server optimizer, AMSGrad"  # completes the message that rejects another one
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        buffer_size: int | None = None,
        weighting: str = "uniform",
        server_lr: float = 0.003,
        beta1: float = 0.9,
        beta2: float = 0.99,
        eps: float = 1e-8,
        delay_threshold: int | None = None,
        concurrency: int | None = None,
        aggregator: Mean | None = None,
    ) -> None:
        super().__init__(local, concurrency, aggregator=aggregator)
        self.buffer_size = check_optional_int("buffer_size", buffer_size, minimum=1)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self.beta1 = check_number("beta1", beta1, minimum=0, below=1)
        self.beta2 = check_number("beta2", beta2, minimum=0, below=1)
        self.eps = check_number("eps", eps, above=0)
        self.delay_threshold = check_optional_int("delay_threshold", delay_threshold)
        self.buffer: list[Reply] = []

    @override
    def updates_at_once(self, fed: Federation) -> int:
        return self.buffer_size or fed.cohort

    def start(self, fed: Federation) -> None:
        """Set m = v = v_max = 0."""
        self.m, self.v, self.v_max = (widened(fed.layout.zeros()) for _ in range(3))

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Put the update into the buffer; when it has M updates, publish x <- x + eta_t m / (sqrt(v_max) + eps)."""
        self.buffer.append(reply)
        if len(self.buffer) < self.updates_at_once(fed):
            return
        buffer, self.buffer = self.buffer, []
        delta = widened(self.aggregator([each["delta"] for each in buffer], reply_weights(buffer, self.weighting)))
        self.m = self.beta1 * self.m + (1 - self.beta1) * delta
        self.v = self.beta2 * self.v + (1 - self.beta2) * delta**2
        self.v_max = torch.maximum(self.v_max, self.v)
        eta = self.server_lr
        tau = max(map(fed.staleness, buffer))
        if self.delay_threshold is not None and tau > self.delay_threshold:
            eta /= tau
        step = eta * self.m / (self.v_max.sqrt() + self.eps)
        fed.publish(fed.model + step.to(fed.layout.dtype), used=buffer)
