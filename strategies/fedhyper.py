"""FedHyper: learning rates that follow their hypergradients (Wang, Wang, Li 2024, arXiv 2310.03156).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds; S: clients whose updates arrive
            in a round; eta_l, eta_g: ``local.lr``, ``strategy.server_lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``)
Client i    K_i steps x_{k+1} = x_k - beta_k g_k with g_k = g_i(x_k), from x_0 = x^t;  Delta_i = x_K - x^t
            CL   beta_k = clip(beta_{k-1} + <g_k, g_{k-1}> - <g_k, Delta^{t-1}> / K_i); beta_0 = beta^t
Server      x^{t+1} = x^t + alpha^t Delta^t with Delta^t = sum_{i in S} w_i Delta_i,
            w_i = n_i / sum_{j in S} n_j or 1 / |S|
            G    alpha^t = clip(alpha^{t-1} + <Delta^t, Delta^{t-1}>); alpha^0 = eta_g
            SL   beta^{t+1} = clip(beta^t + <Delta^t, Delta^{t-1}>); beta^0 = beta^1 = eta_l
            Rates grow while steps agree in their direction, and shrink when they oppose each other. clip limits a rate
            to its first value times 1 / gamma to gamma. With gamma = 1 it is constant, as in FedAvg.
State       none on clients, 2 d on the server (x, Delta)
Traffic     1 d or, with CL, 2 d and a number down (x, Delta, beta^t / eta_l), 1 d up per client and round
Defaults    G alone, with gamma = 3 as in the paper and eta_g = 1. ``strategy=fedhyper_cl`` is the paper's main method,
            G and CL with gamma = 10. SL is ``strategy.round_bound=10``.
Departures  A schedule multiplies beta^t and the limits of beta_k. With momentum or another optimizer, g_k is the
            gradient from which it computes the step. In the authors' code, SL has no effect, and CL multiplies the rate
            by a factor in each step.

The products are not normalised. If updates are short, the rates hardly change; if they are long, the rates jump between
their limits. SL and CL therefore need a small ``local.lr``, such as the paper's 0.01. The metrics ``server_rate`` and
``local_rate`` are alpha^t and beta^t; ``server_rate_clipped`` and ``local_rate_clipped`` are the shares of rounds in
which they were clipped.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import Context, Federation, LocalSGD, Reply, Task, check_number, reply_weights, widened
from fedsim.strategies.fedavg import FedAvg


@dataclass
class HyperSteps(LocalSGD):
    """Local steps whose rate follows its hypergradient: the method's part CL.

    Args:
        step_bound: gamma, the largest factor between the rate of a step and eta_l.
    """

    step_bound: float = 10.0

    def begin(self, ctx: Context) -> None:
        """Set the limits of the rate."""
        super().begin(ctx)
        first = ctx.lr / ctx.message["growth"]  # eta_l
        self.lowest, self.highest = first / self.step_bound, first * self.step_bound
        self.last_gradient: Tensor | None = None

    def apply_gradient(self, ctx: Context, x: Tensor, g: Tensor, memory: Any) -> Tensor:
        """Set beta_k, and return x_{k+1}."""
        if self.last_gradient is not None:
            steps = torch.from_numpy(ctx.steps).to(g, non_blocking=True).unsqueeze(1).clamp_min(1)
            agreement = (g * (self.last_gradient - ctx.message["last_step"] / steps)).sum(dim=-1, keepdim=True)
            ctx.lr = (ctx.lr + agreement).clamp(self.lowest, self.highest)
        self.last_gradient = g
        return super().apply_gradient(ctx, x, g, memory)


class HyperRate:
    """A learning rate that changes once in each round: the server's (G), or that of all clients (SL).

    Args:
        first: the rate in the first round.
        bound: gamma, the largest factor between the rate and its first value.
    """

    def __init__(self, first: float, bound: float) -> None:
        self.first, self.value, self.bound = first, first, bound
        self.lowest, self.highest = first / bound, first * bound
        self.rounds = self.clipped = 0

    def follow(self, agreement: float) -> float:
        """Add the product of the last two updates to the rate, clip it, and return it."""
        wanted = self.value + agreement
        self.value = min(max(self.lowest, wanted), self.highest)  # the lowest if `wanted` is NaN after an overflow
        self.rounds += 1
        self.clipped += self.value != wanted
        return self.value

    def metrics(self, name: str) -> dict[str, float]:
        """Return the rate, and the share of rounds in which it was clipped; nothing for a constant rate."""
        if self.lowest == self.highest:
            return {}
        return {name: self.value, f"{name}_clipped": self.clipped / max(self.rounds, 1)}


class FedHyper(FedAvg):
    """FedAvg whose learning rates grow while updates agree, and shrink when they oppose each other.

    Args:
        server_bound: largest factor by which the server learning rate changes during the run (G); 1 keeps it constant.
        round_bound: largest factor by which the clients' learning rate changes during the run (SL); 1 keeps it
            constant. Other values need a small local.lr, such as 0.01.
        step_bound: largest factor between the learning rate of a local step and local.lr (CL); 1 keeps it constant
            during a task. Other values need a small local.lr, such as 0.01.
    """

    calls_aggregator = True
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        server_bound: float = 3.0,
        round_bound: float = 1.0,
        step_bound: float = 1.0,
        **settings: Any,
    ) -> None:
        self.adapts_steps = check_number("step_bound", step_bound, minimum=1) > 1
        super().__init__(HyperSteps.wrapping(local, step_bound=step_bound) if self.adapts_steps else local, **settings)
        self.jobs["train"] = self.jobs["train"].replace()  # a copy, because dispatch() changes its rate
        self.server_rate = HyperRate(self.server_lr, check_number("server_bound", server_bound, minimum=1))
        self.jobs["train"].require_common_rate("FedHyper adapts this one rate")
        first_rate = cast(float, self.jobs["train"].lr)
        self.local_rate = HyperRate(first_rate, check_number("round_bound", round_bound, minimum=1))

    def start(self, fed: Federation) -> None:
        """Set Delta^{-1} = 0, so that the first round changes no rate."""
        self.last_step = fed.layout.zeros()
        # A rule without a given rate has only now got the default for the problem.
        self.local_rate = HyperRate(cast(float, self.jobs["train"].lr), self.local_rate.bound)

    @override
    def dispatch(self, fed: Federation, clients: NDArray[np.int64]) -> list[int]:
        # Checkpoints contain beta^t, but not the local rule. So the rule gets its rate in every round.
        self.jobs["train"].lr = self.local_rate.value
        return super().dispatch(fed, clients)

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send Delta^{t-1} and beta^t / eta_l for CL."""
        if not self.adapts_steps:
            return {}
        growth = self.local_rate.value / self.local_rate.first if self.local_rate.first else 1.0
        return {"last_step": self.last_step, "growth": self.last_step.new_full((1,), growth)}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set alpha^t and beta^{t+1}, and return x^{t+1} = x^t + alpha^t Delta^t."""
        step = self.aggregator([reply["delta"] for reply in replies], reply_weights(replies, self.weighting))
        agreement = float((widened(step) * self.last_step).sum())
        self.last_step = step
        self.local_rate.follow(agreement)
        rate = self.server_rate.follow(agreement)
        return fed.model + self.server(rate * step)  # self.server is the server's optimizer

    weights_on_arrival = FedAvg.weights_on_arrival  # delete this if `aggregate` needs more than the mean update

    @override
    def metrics(self, fed: Federation) -> Mapping[str, float]:
        """Return the rates that are not constant, and how often they were clipped."""
        return self.server_rate.metrics("server_rate") | self.local_rate.metrics("local_rate")
