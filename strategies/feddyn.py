"""FedDyn: every client adds up its updates, and corrects its steps by the sum (Acar et al. 2021, arXiv 2111.04263).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds;
            S: clients whose updates arrive in a round; eta_l: ``local.lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Client i    K_i steps x_{k+1} = x_k - eta_l (g_i(x_k) + alpha (x_k - x^t + h_i)) from x_0 = x^t;
            Delta_i = x_K - x^t;  h_i <- h_i + Delta_i
Server      x^{t+1} = x^t + sum_{i in S} w_i Delta_i + h, w_i = 1 / |S| or n_i / sum_{j in S} n_j; before this
            h <- h + sum_{i in S} p_i Delta_i, so that h is always sum_i p_i h_i over all clients
State       d on every client that has taken part (h_i), 2 d on the server (x, h); all h_i and h are 0 at first
Traffic     1 d down, 1 d up per client and round
Defaults    alpha = 0.1, as in FL-Simulator (github.com/woodenchild95/FL-Simulator), and uniform weights. The smaller
            alpha is, the more local steps and rounds it takes until the corrections settle.
Departures  The paper writes -alpha h_i as the gradient of client i, and -alpha h as the server's state.
            ``local.prox`` is added to alpha in the steps, but not in the correction.

FedSpeed (Sun et al. 2023, arXiv 2302.10429) is FedDyn with ``local=sam`` and alpha = 1 / lambda, as its authors' code
computes it. In the paper, the server averages x_K + h_i over the clients in S, and forgets the h_i of all others:
``strategy.correction=sampled``. With sampled clients this does not converge to the optimum. The paper also mixes the
two gradients of a step; in the code and here, the second one has the weight 1.

To change alpha during a run, change the rule's ``alpha`` and its ``prox``, of which alpha is a part. The h_i stay, so
the corrections change by the same factor as alpha. This differs from the paper, and the run warns.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim import (
    ClientTerms,
    Context,
    CorrectedSGD,
    Correction,
    Federation,
    Layout,
    LocalSGD,
    Reply,
    Round,
    Synchronous,
    check_choice,
    check_number,
    mean_update,
    objective_weights,
    weighted_sum,
    widened,
)


@dataclass
class DynamicSteps(CorrectedSGD):
    """Local steps corrected by the sum of the client's updates, which is the client state ``total``, ``[d]``.

    Args:
        alpha: factor of the sum. The factor of x_k - x^t is part of ``prox``.
        sends_total: add the sum to what the client uploads.
    """

    alpha: float = 0.1
    sends_total: bool = False

    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        """Start with h_i = 0."""
        return {**super().initial_state(layout), "total": layout.zeros()}

    def corrected_by(self, ctx: Context) -> Correction:
        """Follow g_i(x) + alpha h_i, to which :class:`LocalSGD` adds the proximal term."""
        return Correction(plus=self.alpha * ctx.state["total"])

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Set h_i <- h_i + Delta_i, and return Delta_i, or Delta_i + h_i."""
        update = super().finish(ctx, x)
        ctx.state["total"] = ctx.state["total"] + update["delta"]
        return {"delta": update["delta"] + ctx.state["total"]} if self.sends_total else update


class FedDyn(Synchronous):
    """Synchronous rounds; clients and server correct their steps by the sums of all earlier updates.

    Args:
        alpha: how strongly clients are pulled towards the global model, and corrected.
        correction: the clients whose correction terms the server averages: all, or only those sampled in this round, as
            in FedSpeed's paper.
        weighting: weights of updates: samples or uniform.
    """

    no_server_reason = "adds the mean of its clients' past updates to each step"
    terms_of_total = ClientTerms()  # stores nothing, unless `start` replaces it
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        alpha: float = 0.1,
        correction: str = "all",
        weighting: str = "uniform",
        round: Round | None = None,
    ) -> None:
        local = local if local is not None else LocalSGD()
        alpha = check_number("alpha", alpha, above=0)
        self.correction = check_choice("correction", correction, ("all", "sampled"))
        sends_total = self.correction == "sampled"
        super().__init__(
            DynamicSteps.wrapping(local, prox=local.prox + alpha, alpha=alpha, sends_total=sends_total), round
        )
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))

    def start(self, fed: Federation) -> None:
        """Set h = 0."""
        self.total = widened(fed.layout.zeros())
        self.terms_of_total = ClientTerms(fed, self.weighting)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Set h = sum_i p_i h_i for the new p_i."""
        self.total = self.terms_of_total.reweighted(self.total, before, fed.samples, self.weighting)

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set h <- h + sum_i p_i Delta_i, and return x^{t+1} = x^t + sum_i w_i Delta_i + h."""
        if self.correction == "all":  # otherwise the updates contain the sums
            p = objective_weights(fed.samples, self.weighting)
            deltas = [reply["delta"] for reply in replies]
            self.total = self.total + weighted_sum(deltas, [p[reply.client] for reply in replies])
            self.terms_of_total.add(replies, deltas)
        return (fed.model + mean_update(replies, self.weighting) + self.total).to(fed.layout.dtype)

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_i. The p_i differ from them by one factor, so the updates of a large model need only one sum.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        return {"delta": self.expected_weight(fed, reply, self.weighting)}
