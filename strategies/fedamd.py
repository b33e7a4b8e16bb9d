"""FedAMD: some clients of a round measure full gradients, the others train (Wu et al. 2023, arXiv 2206.05891).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds; eta_l: ``local.lr``;
            d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Clients     in the first round, all clients are anchors. Later, a client of the cohort is an anchor with probability q,
            otherwise a miner.
            anchor i   v_i = grad F_i(x^t), over all its examples
            miner i    K_i steps y_{k+1} = y_k - eta_l u_{k+1} with u_{k+1} = u_k + g_i(y_k) - g_i(y_{k-1}) from
                       y_0 = y_{-1} = x^t and u_0 = v. Both gradients use the same mini-batch.  Delta_i = y_K - x^t
Server      x^{t+1} = x^t + eta_g sum_{miners i} w_i Delta_i, w_i = 1 / m for m miners, or n_i / sum_{miners j} n_j;
            without miners, x^{t+1} = x^t
            v = the mean of the latest v_i of all clients, with the weights p_i; new v_i count from the next round on
State       none on clients, (N + 2) d on the server (x, v, all v_i)
Traffic     2 d down (x, v), 1 d up per miner and 1 d down, 1 d up per anchor
Defaults    q = 0.2, eta_g = 1 and uniform weights, as in the authors' code. Its eta_l is 0.01, with 10 steps.
            fedsim's default of 0.1 is too large if many v_i are old, because each u_k contains the error of v. So
            the default problem is trained with 0.01.
            With ``period`` = T, all clients of every T-th round are anchors, and those of all other rounds are miners:
            the paper's sequential probabilities.
Departures  The server stores the v_i, so that clients need no state. If a client is not online in the first round, v is
            the mean over the others until it has been an anchor. An anchor takes as long as one pass over its examples.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    Reply,
    Task,
    TensorSpec,
    Work,
    check_number,
    check_optional_int,
    mean_update,
)
from fedsim.strategies.fedavg import FedAvg


@dataclass
class AnchorPass(LocalSGD):
    """Computes v_i in one pass over the client's mini-batches, in which the model does not change."""

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"gradient": TensorSpec((layout.size,), layout.dtype)}

    def begin(self, ctx: Context) -> None:
        """Set the sum of the gradients to 0."""
        super().begin(ctx)
        self.gradient = torch.zeros_like(ctx.start)

    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: dict[str, Tensor]) -> Tensor:
        """Add the gradient of one mini-batch, weighted by the batch's share of the client's examples."""
        # `examples` counts those in all steps up to a given one. A client that has finished has an empty batch.
        before, after = (self.examples(np.minimum(ctx.step + i, ctx.steps), ctx.samples) for i in (0, 1))
        share = torch.from_numpy((after - before) / ctx.samples.clip(min=1)).to(x, non_blocking=True)
        self.gradient += share.unsqueeze(1) * self.direction(ctx, x, batch)
        return x

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Return v_i."""
        return {"gradient": self.gradient}


@dataclass
class MinerSteps(LocalSGD):
    """Local steps along an estimate of the global gradient, which starts at v and follows the client's gradients."""

    @property
    @override
    def gradients_per_step(self) -> int:
        return 2 * super().gradients_per_step

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return super().planned_work(task.repeated(2))

    def begin(self, ctx: Context) -> None:
        """Set u_0 = v and y_{-1} = x^t."""
        super().begin(ctx)
        self.estimate, self.previous = ctx.message["gradient"], ctx.start

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return u_{k+1} = u_k + g_i(y_k) - g_i(y_{k-1}), and g_i(y_k) for parameters that the server never gets."""
        gradient = super().direction(ctx, x, batch)  # g_i, computed by the wrapped local rule
        self.estimate = self.estimate + gradient - super().direction(ctx, self.previous, batch)
        self.previous = x.clone()
        return self.estimate if ctx.private is None else torch.where(ctx.private, gradient, self.estimate)


class FedAMD(FedAvg):
    """FedAvg whose clients either compute a full gradient or train along the mean of these gradients.

    Args:
        probability: q, the probability with which a client of the cohort is an anchor.
        period: all clients of every ``period``-th round are anchors, and no others; None for random anchors.
    """

    calls_aggregator = False
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        probability: float = 0.2,
        period: int | None = None,
        weighting: str = "uniform",
        **settings: Any,
    ) -> None:
        super().__init__(MinerSteps.wrapping(local), weighting, **settings)
        one_pass = {"epochs": 1.0, "steps": None, "keep_model": False, "keep_optimizer": False, "drop_last": False}
        self.jobs["anchor"] = AnchorPass.wrapping(local, **one_pass)
        if self.jobs["anchor"].redefines(LocalSGD, "examples"):
            name = type(local).__name__
            raise ConfigError(f"local._target_={name}: must use all examples, as anchors do, but this rule omits some")
        self.probability = check_number("probability", probability, above=0, below=1)
        self.period = check_optional_int("period", period, minimum=2)

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 1  # v_i

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        return {"local.lr": 0.01}

    @override
    def unused_settings(self) -> dict[str, str]:
        unused = {} if self.period is None else {"strategy.probability": f"with strategy.period={self.period}"}
        return {**super().unused_settings(), **unused}

    def start(self, fed: Federation) -> None:
        """Let all clients be anchors in the first round."""
        self.later_sampling = self.sampling
        self.sampling = "online"  # all clients that are online take part
        self.latest: dict[int, Reply] = {}
        """The newest update of each client that has been an anchor, with its v_i."""

    def are_anchors(self, fed: Federation, clients: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return which of this round's clients are anchors, ``[k]``."""
        if not self.latest:
            return np.ones(len(clients), dtype=np.bool_)
        if self.period is not None:
            return np.full(len(clients), fed.round % self.period == 0)
        return fed.rng("anchors", self.draws, clients).uniform() < self.probability

    @override
    def dispatch(self, fed: Federation, clients: NDArray[np.int64]) -> list[int]:
        anchors = self.are_anchors(fed, clients)
        tasks = fed.dispatch(clients[anchors], job="anchor")
        return tasks if anchors.all() else tasks + super().dispatch(fed, clients[~anchors])

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send v to miners."""
        return {} if task.job == "anchor" else {"gradient": self.gradient}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Update v, and return x^{t+1} = x^t + eta_g sum_i w_i Delta_i."""
        self.sampling = self.later_sampling
        anchors = [reply for reply in replies if reply.task.job == "anchor"]
        miners = [reply for reply in replies if reply.task.job != "anchor"]
        if anchors:
            self.latest |= {reply.client: reply for reply in anchors}
            self.gradient = mean_update(list(self.latest.values()), self.weighting, "gradient")
        return super().aggregate(fed, miners) if miners else fed.model
