"""SCAFFOLD-M: SCAFFOLD together with the momentum of FedAvg-M (Cheng et al. 2024, arXiv 2306.16504).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; c_i: its control variate, a mean gradient;
            x^t, g^t: the server's model and momentum after t rounds; S: clients whose updates arrive in a round;
            eta_l: ``local.lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = 1 / N (``uniform``) or n_i / n (``samples``)
Client i    K_i steps x_{k+1} = x_k - eta_l (beta (g_i(x_k) - c_i + c) + (1 - beta) g^t) from x_0 = x^t;
            Delta_i = x_K - x^t;  c_i^+ = 1 / K_i sum_k g_i(x_k)
Server      x^{t+1} = x^t + eta_g sum_{i in S} w_i Delta_i, w_i = 1 / |S| or n_i / sum_{j in S} n_j;
            c <- c + sum_{i in S} p_i (c_i^+ - c_i);
            g^{t+1} = - sum_{i in S} w_i Delta_i / (eta_l sum_{i in S} w_i K_i), the mean direction of all local steps
State       d on every client that has taken part (c_i), 3 d on the server (x, c, g); all but x are 0 at first
Traffic     2 d down (x, beta c + (1 - beta) g), 2 d up (Delta_i, c_i^+ - c_i) per client and round
Defaults    beta = 0.1, as in the code of FedCM (arXiv 2106.10874); the paper tunes beta. eta_g = 1 and uniform weights.
Departures  This is the paper's Algorithm 2, except that clients may make different numbers of steps. The paper sets the
            server's step by gamma = eta_g eta_l sum_i w_i K_i, here it is set by eta_g. Local momentum and a proximal
            term are rejected: they would become part of g, and be applied again in every later round.
            Weight decay is part of F_i, so g_i(x) includes weight_decay x. ``local.clip`` limits the whole direction.
            Private parameters (``problem.private``) have neither c nor g, and follow g_i alone.

With beta = 1 this is SCAFFOLD, except that SCAFFOLD adds weight decay after the clipping and leaves it out of c_i.

If ``lr`` changes during a run, g uses the rate with which the round's tasks have started, ``self.rate``. To change
beta, change both the rule's and the strategy's.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor
from typing_extensions import override

from fedsim import (
    Context,
    Correction,
    Federation,
    LocalSGD,
    PlainStep,
    PlannedTask,
    Reply,
    Round,
    Task,
    Work,
    check_choice,
    check_number,
    mean_direction,
    mean_steps,
)
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import where_shared
from fedsim.strategies.scaffold import Scaffold, ScaffoldSteps


@dataclass
class ScaffoldMomentumSteps(ScaffoldSteps):
    """Local steps along a mixture of the corrected gradient and the clients' mean direction of the last round.

    Args:
        beta: weight of the client's own corrected gradient.
    """

    beta: float = 0.1
    # Weight decay is part of the loss F_i. So it belongs to g_i, where it is scaled by beta and enters c_i, and must
    # not be added to the step a second time.
    gradient_has_weight_decay = True
    direction_has_weight_decay = True
    corrects_private_parameters = False  # they never reach the server, so it has neither c nor g for them

    def __post_init__(self) -> None:
        super().__post_init__()
        # SCAFFOLD's option "change" computes c_i from the change of the model, which here also contains the momentum.
        check_choice("option", self.option, ("I", "II"))
        self.beta = check_number("beta", self.beta, above=0, maximum=1)
        self.require_zero("momentum", "prox", because="it would be applied again in every later round")
        self.require_sgd("g is computed from the length of the clients' steps")

    def corrected_by(self, ctx: Context) -> Correction:
        """Follow beta (g_i(x) - c_i) + (beta c + (1 - beta) g^t).

        This is the paper's direction beta (g_i(x) - c_i + c) + (1 - beta) g^t in another order. The second bracket is
        the same for all clients and steps of a round, so the server computes it, and sends it as ``correction``.
        """
        return Correction(scale=self.beta, minus=ctx.state["control"], plus=ctx.message["correction"])


class ScaffoldMomentum(Scaffold):
    """SCAFFOLD whose local steps include the clients' mean direction of the last round.

    Args:
        beta: weight of the client's own gradient, in (0, 1]; the mean direction of the last round has the rest.
    """

    local_rule: ClassVar[type[ScaffoldMomentumSteps]] = ScaffoldMomentumSteps
    """The rule that wraps the user's ``local``."""
    # A class that overrides `aggregate` loses its base's running sums for large models, unless it states this method
    # again. Delete this line if your `aggregate` needs more than weighted sums of the updates.
    weights_on_arrival = Scaffold.weights_on_arrival
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        beta: float = 0.1,
        weighting: str = "uniform",
        server_lr: float = 1.0,
        round: Round | None = None,
        server: PlainStep | None = None,
    ) -> None:
        rule = self.local_rule.wrapping(local, beta=beta)
        # Skip the constructor of Scaffold, which would wrap the rule in SCAFFOLD's steps once more.
        FedAvg.__init__(self, rule, weighting, server_lr, round, server)
        rule.require_common_rate("the momentum is the mean update divided by it")
        self.beta = rule.beta

    def start(self, fed: Federation) -> None:
        """Set c = 0 and g^0 = 0."""
        super().start(fed)
        self.momentum = fed.layout.zeros()

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send beta c + (1 - beta) g^t. Clients need c and g^t only in this sum, so one vector suffices for both."""
        correction = self.beta * self.control
        correction += (1 - self.beta) * self.momentum  # in place, which saves a vector for each task
        return {"correction": correction.to(fed.layout.dtype)}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set g^{t+1}, and then update c and x as SCAFFOLD does."""
        # g^{t+1} is the mean direction of all local steps of this round: the mean change of the models, divided by
        # -eta_l K. It looks as if g^t were forgotten, but every local step has contained (1 - beta) g^t. So g is a
        # moving average of gradients, which acts in each local step, unlike the server momentum of FedAvgM.
        self.momentum = mean_direction(replies, self.weighting, self.rate)  # self.rate is eta_l in this round
        return self._aggregate_as_scaffold(fed, replies)

    def _aggregate_as_scaffold(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        # This call has its own method so that you can paste `aggregate` into a subclass and edit it. There, super()
        # would be ScaffoldMomentum, whose `aggregate` would overwrite your momentum.
        return super().aggregate(fed, replies)


# ---- with variance reduction -------------------------------------------------------------------------


@dataclass
class ScaffoldReducedVarianceSteps(ScaffoldMomentumSteps):
    """Corrected local steps whose mini-batch noise is reduced by a second gradient, at the previous server model.

    Args:
        beta: share of the noise that remains, and weight of the control variates.
    """

    def begin(self, ctx: Context) -> None:
        """Compute x^{t-1} = x^t + gamma g^t by undoing the server's last step, so that it need not be sent."""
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
        """Return g_i(x; b) - beta (c_i - c) + (1 - beta) (g^t - g_i(x^{t-1}; b))."""
        drift = ctx.state["control"] - ctx.message["control"]
        correction = ctx.message["momentum"] - self.own_gradient(ctx, self.previous_server_model, batch)
        # Both gradients have the same batch, so most of its noise cancels. Only the one at x counts towards c_i^+.
        gradient = self.counted_gradient(ctx, x, batch)
        corrected = gradient - self.beta * drift + (1 - self.beta) * correction
        return where_shared(ctx, corrected, gradient)  # private parameters follow the plain gradient


class ScaffoldMomentumVR(ScaffoldMomentum):
    """SCAFFOLD-M-VR: SCAFFOLD-M with a variance-reduced momentum (the paper's Algorithm 4).

    Client i    K_i steps x_{k+1} = x_k - eta_l (g_i(x_k; b) - beta (c_i - c) + (1 - beta) (g^t - g_i(x^{t-1}; b))) from
                x_0 = x^t. Both gradients of a step use the same mini-batch b, as in STORM.
                Delta_i = x_K - x^t;  c_i^+ = 1 / K_i sum_k g_i(x_k; b)
    Server      as SCAFFOLD-M; it also sends gamma = eta_g eta_l sum_i w_i K_i, from which clients compute
                x^{t-1} = x^t + gamma g^t; x^{-1} = x^0
    State       d on every client that has taken part (c_i), 3 d and a number on the server (x, c, g, gamma)
    Traffic     3 d and a number down (x, g, c, gamma), 2 d up (Delta_i, c_i^+ - c_i) per client and round
    Defaults    beta = 0.5; the paper tunes it. A smaller beta needs a smaller local rate: on fedsim's
                Fashion-MNIST images, training with beta = 0.1 and eta_l = 0.1 was unstable.
    Departures  g^0 = 0, while the paper's theory starts from the gradient of a first batch. A local step takes twice
                the virtual time, because it computes two gradients.

    Args:
        beta: share of the gradient noise that remains, in (0, 1]; 1 uses the plain gradients.
    """

    no_server_reason = "computes the previous model from its own step"
    local_rule = ScaffoldReducedVarianceSteps
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        beta: float = 0.5,
        weighting: str = "uniform",
        server_lr: float = 1.0,
        round: Round | None = None,
    ) -> None:
        super().__init__(local, beta, weighting, server_lr, round)

    def start(self, fed: Federation) -> None:
        """Set c = 0, g^0 = 0 and gamma = 0, so that x^{-1} = x^0."""
        super().start(fed)
        self.gamma = self.momentum.new_zeros(1)

    def message(self, fed: Federation, task: Task) -> dict[str, Tensor]:
        """Send c, g^t, and the gamma with which x^t was computed."""
        return {"control": self.control.to(fed.layout.dtype), "momentum": self.momentum, "gamma": self.gamma}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set gamma = eta_g eta_l sum_i w_i K_i for x^{t+1}, and continue as SCAFFOLD-M."""
        model = super().aggregate(fed, replies)
        gamma = self.server_lr * self.rate * mean_steps(replies, self.weighting)
        self.gamma = self.gamma.new_full((1,), gamma)  # a message consists of tensors
        return model

    weights_on_arrival = Scaffold.weights_on_arrival  # delete this if `aggregate` needs more than sums of updates
