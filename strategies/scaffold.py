"""SCAFFOLD: control variates remove the clients' drift from their steps (Karimireddy et al. 2020, arXiv 1910.06378).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds; eta_l: ``local.lr``;
            d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Client i    K_i steps y_{k+1} = y_k - eta_l (g_i(y_k) - c_i + c) from y_0 = x^t;  Delta_i = y_K - x^t
            option I    c_i^+ = grad F_i(x^t), the gradient over all its examples
            option II   c_i^+ = 1 / K_i sum_k g_i(y_k), the mean gradient of its steps
            change      c_i^+ = c_i - c + (x^t - y_K) / sum_k eta_k, with eta_k the rate that step k really had
Server      x^{t+1} = x^t + eta_g sum_{i in S} w_i Delta_i, S the clients whose updates have arrived in this round,
            w_i = 1 / |S| or n_i / sum_{j in S} n_j;
            c <- c + sum_{i in S} p_i (c_i^+ - c_i), so that c is always sum_i p_i c_i
State       d on every client that has taken part (c_i), 2 d on the server (x, c); all c_i and c are 0 at first
Traffic     2 d down (x, c), 2 d up (Delta_i, c_i^+ - c_i) per client and round
Defaults    option II, eta_g = 1 and uniform weights, as in the paper's experiments
Departures  The paper writes option II as ``change``. For plain steps the two are equal. They differ with clipping,
            weight decay, a proximal term, momentum, another optimizer, frozen layers, or rates that vary within a task:
            ``change`` makes these part of c_i, and II does not. II has been unstable with clipping and weight decay,
            and ``change`` can be with momentum or another optimizer. The gradient of option I only takes virtual time
            if time follows from FLOPs. If an update is not used, the client keeps its old c_i.

NIID-Bench's SCAFFOLD differs with unequal clients, momentum or partial participation: it weights models by samples and
control variates equally, adds c - c_i after the optimizer's step, and starts c and all c_i at random weights.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim import (
    ClientTerms,
    Context,
    Correction,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    Reply,
    Task,
    TensorSpec,
    TrackingSGD,
    Work,
    check_choice,
    objective_weights,
    weighted_sum,
    widened,
)
from fedsim.strategies.fedavg import FedAvg


@dataclass
class ScaffoldSteps(TrackingSGD):
    """Local steps along the corrected gradient. The client state ``control`` is c_i.

    ``ScaffoldSteps.wrapping(local)`` returns a rule in which ``super()`` calls the methods of ``local``. So the
    gradients of any local rule can be corrected. Clients are trained in groups: a vector such as ``x`` is a stack
    ``[n, d]`` with a row for each of ``n`` clients.

    Args:
        option: ``"I"``, ``"II"`` or ``"change"``: how a client computes its next control variate.
    """

    option: str = "II"
    sums_gradients = True  # each step adds g_i(y) to gradient_sum
    times_only_steps = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.option = check_choice("option", self.option, ("I", "II", "change"))

    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        """Return the sizes of Delta_i and of c_i^+ - c_i."""
        return {**super().payload_spec(layout), "control_change": TensorSpec((layout.size,), layout.dtype)}

    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        """Start with c_i = 0."""
        return {**super().initial_state(layout), "control": layout.zeros()}

    def planned_work(self, task: PlannedTask) -> list[Work]:
        """Add grad F_i(x^t) for option I."""
        return [*super().planned_work(task), task.over_all("gradient", self.option == "I")]

    def begin(self, ctx: Context) -> None:
        """Set the sums over the steps to 0; for option I, compute grad F_i(x^t)."""
        super().begin(ctx)
        self.gradient_sum = torch.zeros_like(ctx.start)
        self.start_gradient = ctx.grad(ctx.start) if self.option == "I" else None
        if self.option == "change":
            self.sum_of_step_rates = torch.zeros_like(ctx.lr, dtype=torch.float64)

    def corrected_by(self, ctx: Context) -> Correction:
        """Follow g_i(y) - c_i + c."""
        return Correction(minus=ctx.state["control"], plus=ctx.message["control"])

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Store c_i^+, and return Delta_i and c_i^+ - c_i."""
        if self.start_gradient is not None:
            control = self.start_gradient
        elif self.option == "change":
            control = self._control_from_change(ctx, x)
        else:
            # Clients without examples make no steps, and their c_i stays 0.
            steps = torch.from_numpy(ctx.steps).to(x, non_blocking=True).clamp_min(1)
            control = self.gradient_sum / steps.unsqueeze(1)
        change = control - ctx.state["control"]
        ctx.state["control"] = control
        return {**super().finish(ctx, x), "control_change": change}

    def _control_from_change(self, ctx: Context, y: Tensor) -> Tensor:
        """Return c_i - c + (x^t - y_K) / sum_k eta_k, and c_i for a client whose rates were all 0."""
        # Compiled steps do not add up their rates, which are all equal.
        equal_rates = ctx.lr * torch.from_numpy(ctx.steps).to(y, non_blocking=True).unsqueeze(1)
        rates = torch.where(self.sum_of_step_rates > 0, self.sum_of_step_rates.to(y), equal_rates)
        return ctx.state["control"] - torch.where(rates > 0, ctx.message["control"] + ctx.change(y) / rates, 0)


class Scaffold(FedAvg):
    """FedAvg whose clients correct each local step by the difference between all clients' mean gradient and their own.

    Args:
        option: a client's control variate: I, its full gradient at the global model; II, its steps' mean gradient; or
            change, which computes II from the change of its model, and so includes clipping and weight decay.
    """

    calls_aggregator = False  # a robust rule would not protect c
    terms_of_control = ClientTerms()  # stores nothing, unless `start` replaces it
    works_on_any_device = True

    def __init__(
        self, local: LocalSGD | None = None, option: str = "II", weighting: str = "uniform", **settings: Any
    ) -> None:
        super().__init__(ScaffoldSteps.wrapping(local, option=option), weighting, **settings)
        rule = self.jobs["train"]
        if option == "change" and (rule.momentum or not rule.uses_sgd):
            logging.getLogger("fedsim").warning(
                "strategy.option=change: can be unstable with momentum or another optimizer than SGD; take II"
            )

    def start(self, fed: Federation) -> None:
        """Set c = 0."""
        self.control = widened(fed.layout.zeros())
        self.terms_of_control = ClientTerms(fed, self.weighting)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Set c = sum_i p_i c_i for the new p_i."""
        self.control = self.terms_of_control.reweighted(self.control, before, fed.samples, self.weighting)

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send c."""
        return {"control": self.control.to(fed.layout.dtype)}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set c <- c + sum_i p_i (c_i^+ - c_i), and return x^{t+1} = x^t + eta_g sum_i w_i Delta_i."""
        p = objective_weights(fed.samples, self.weighting)
        changes = [reply["control_change"] for reply in replies]
        self.control = self.control + weighted_sum(changes, [p[reply.client] for reply in replies])
        self.terms_of_control.add(replies, changes)
        return self._aggregate_as_fedavg(fed, replies)

    def _aggregate_as_fedavg(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        # Here, super() keeps its meaning if `aggregate` is pasted into a subclass.
        return super().aggregate(fed, replies)

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_i and p_i, so that the updates of a large model are added up as they arrive.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        p = objective_weights(fed.samples, self.weighting)
        return {**super().weights_on_arrival(fed, reply), "control_change": p[reply.client]}
