"""FedAvg-M: local steps include the clients' mean step of the last round (Cheng et al. 2024, arXiv 2306.16504).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t, g^t: the server's model and momentum after t rounds;
            S: clients whose updates arrive in a round; eta_l: ``local.lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Client i    K_i steps x_{k+1} = x_k - eta_l (beta g_i(x_k) + (1 - beta) g^t) from x_0 = x^t;  Delta_i = x_K - x^t
Server      x^{t+1} = x^t + eta_g sum_{i in S} w_i Delta_i, w_i = 1 / |S| or n_i / sum_{j in S} n_j
            g^{t+1} = - sum_{i in S} w_i Delta_i / (eta_l sum_{i in S} w_i K_i), the mean direction of all local steps
State       none on clients, 2 d on the server (x, g); g^0 = 0
Traffic     2 d down (x, g), 1 d up per client and round
Defaults    beta = 0.1, as in the code of FedCM (arXiv 2106.10874), which is the same method; the paper tunes beta.
            eta_g = 1 and uniform weights.
Departures  This is the paper's Algorithm 1, except that clients may make different numbers of steps. The paper sets the
            server's step by gamma = eta_g eta_l sum_i w_i K_i, here it is set by eta_g. Local momentum and a proximal
            term are rejected: they would become part of g, and be applied again in every later round.
            Weight decay is part of F_i, so g_i(x) includes weight_decay x. ``local.clip`` limits the whole direction.
            FedCM's code does not multiply the weight decay by beta; to follow it, divide the decay by beta.
            Private parameters (``problem.private``) have no g, and follow g_i alone.

With beta = 1 this is FedAvg. FedAvgM (arXiv 1909.06335) is another method, whose momentum is on the server.

If ``lr`` changes during a run, g uses the rate with which the round's tasks have started, ``self.rate``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Context,
    Correction,
    Federation,
    LocalSGD,
    PlannedTask,
    Reply,
    Round,
    Task,
    TrackingSGD,
    Work,
    check_number,
    mean_direction,
    mean_steps,
)
from fedsim.strategies.fedavg import FedAvg


def where_shared(ctx: Context, direction: Tensor, gradient: Tensor) -> Tensor:
    """Return ``direction [n, d]`` for shared parameters, and the client's ``gradient [n, d]`` for private ones.

    The server's momentum is 0 for private parameters, so ``direction`` would train them with the rate beta eta_l.
    """
    return direction if ctx.private is None else torch.where(ctx.private, gradient, direction)


@dataclass
class MomentumSteps(TrackingSGD):
    """Local steps along a mixture of the client's gradient and the clients' mean direction of the last round.

    ``MomentumSteps.wrapping(local)`` returns a rule in which ``super()`` calls the methods of ``local``, so that the
    gradient may come from any local rule.

    Args:
        beta: weight of the client's own gradient.
    """

    beta: float = 0.1
    gradient_has_weight_decay = direction_has_weight_decay = True
    corrects_private_parameters = False

    def __post_init__(self) -> None:
        super().__post_init__()
        self.beta = check_number("beta", self.beta, above=0, maximum=1)
        self.require_zero("momentum", "prox", because="it would be applied again in every later round")
        self.require_sgd("g is computed from the length of the clients' steps")

    def corrected_by(self, ctx: Context) -> Correction:
        """Follow beta g_i(x) + (1 - beta) g^t."""
        return Correction(scale=self.beta, plus=(1 - self.beta) * ctx.message["momentum"])


class FedAvgMomentum(FedAvg):
    """FedAvg whose local steps include the clients' mean direction of the last round.

    Args:
        beta: weight of the client's own gradient, in (0, 1]; the mean direction of the last round has the rest.
    """

    calls_aggregator = False  # a robust rule would not protect g
    local_rule: ClassVar[type[MomentumSteps]] = MomentumSteps
    """The rule that wraps the user's ``local``."""
    weights_on_arrival = FedAvg.weights_on_arrival  # delete this if `aggregate` needs more than the mean update
    works_on_any_device = True

    def __init__(
        self, local: LocalSGD | None = None, beta: float = 0.1, weighting: str = "uniform", **settings: Any
    ) -> None:
        super().__init__(self.local_rule.wrapping(local, beta=beta), weighting, **settings)
        self.jobs["train"].require_common_rate("the momentum is the mean update divided by it")

    def start(self, fed: Federation) -> None:
        """Set g^0 = 0."""
        self.momentum = fed.layout.zeros()

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send g^t."""
        return {"momentum": self.momentum}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set g^{t+1}, and return x^{t+1} = x^t + eta_g sum_i w_i Delta_i."""
        self.momentum = mean_direction(replies, self.weighting, self.rate)  # self.rate is eta_l in this round
        return super().aggregate(fed, replies)


# ---- with variance reduction -------------------------------------------------------------------------


@dataclass
class ReducedVarianceSteps(MomentumSteps):
    """Local steps that reduce the noise of a mini-batch by a second gradient over it, at the previous server model.

    Args:
        beta: share of the noise that remains.
    """

    def begin(self, ctx: Context) -> None:
        """Compute x^{t-1} = x^t + gamma g^t."""
        super().begin(ctx)
        self.previous_server_model = ctx.start_copy().addcmul_(ctx.message["gamma"], ctx.message["momentum"])

    @property
    @override
    def gradients_per_step(self) -> int:
        return 2 * super().gradients_per_step

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return super().planned_work(task.repeated(2))

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return g_i(x; b) + (1 - beta) (g^t - g_i(x^{t-1}; b))."""
        correction = ctx.message["momentum"] - self.own_gradient(ctx, self.previous_server_model, batch)
        gradient = self.own_gradient(ctx, x, batch)
        return where_shared(ctx, gradient + (1 - self.beta) * correction, gradient)


class FedAvgMomentumVR(FedAvgMomentum):
    """FedAvg-M-VR: FedAvg-M with a variance-reduced momentum (the paper's Algorithm 3).

    Client i    K_i steps x_{k+1} = x_k - eta_l (g_i(x_k; b) + (1 - beta) (g^t - g_i(x^{t-1}; b))) from x_0 = x^t. Both
                gradients of a step use the same mini-batch b, as in STORM.  Delta_i = x_K - x^t
    Server      as FedAvg-M; it also sends gamma = eta_g eta_l sum_i w_i K_i, from which clients compute
                x^{t-1} = x^t + gamma g^t; x^{-1} = x^0
    State       none on clients, 2 d and a number on the server (x, g, gamma)
    Traffic     2 d and a number down (x, g, gamma), 1 d up per client and round
    Defaults    beta = 0.5; the paper tunes it. A smaller beta needs a smaller local rate: on fedsim's
                Fashion-MNIST images, training with beta = 0.1 and eta_l = 0.1 was unstable.
    Departures  g^0 = 0, while the paper's theory starts from the gradient of a first batch. A local step takes twice
                the virtual time, because it computes two gradients.

    Args:
        beta: share of the gradient noise that remains, in (0, 1]; 1 uses the plain gradients.
    """

    no_server_reason = "computes the previous model from its own step"  # why a run with ``server`` is rejected
    local_rule = ReducedVarianceSteps
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        beta: float = 0.5,
        weighting: str = "uniform",
        server_lr: float = 1.0,
        round: Round | None = None,
    ) -> None:
        super().__init__(local, beta, weighting, server_lr=server_lr, round=round)

    def start(self, fed: Federation) -> None:
        """Set g^0 = 0 and gamma = 0, so that x^{-1} = x^0."""
        super().start(fed)
        self.gamma = self.momentum.new_zeros(1)

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send g^t, and the gamma with which x^t was computed."""
        return {"momentum": self.momentum, "gamma": self.gamma}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set gamma = eta_g eta_l sum_i w_i K_i for x^{t+1}, and continue as FedAvg-M."""
        model = super().aggregate(fed, replies)
        self.gamma = self.gamma.new_full((1,), self.server_lr * self.rate * mean_steps(replies, self.weighting))
        return model

    weights_on_arrival = FedAvg.weights_on_arrival  # delete this if `aggregate` needs more than the mean update
