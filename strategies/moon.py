"""MOON: clients keep their features near those of the server's model (Li, He, Song 2021, arXiv 2103.16257).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; l(x): the problem's loss of an
            example; z(x): its features, the input of the head; x^t: the server's model after t rounds; x_i: the model
            with which the last task of client i ended; eta_l: ``local.lr``; d: number of parameters
Objective   none in common: the loss of a client changes with x^t and x_i
Client i    K_i steps x_{k+1} = x_k - eta_l g_i(x_k) from x_0 = x^t;  Delta_i = x_K - x^t;  x_i <- x_K
            g_i is the gradient of the mean over a mini-batch of
            l(x) - mu log(e^a / (e^a + e^b)),  a = cos(z(x), z(x^t)) / tau,  b = cos(z(x), z(x_i)) / tau
Server      as FedAvg: x^{t+1} = x^t + eta_g sum_{i in S} w_i Delta_i, S the clients whose updates have arrived
State       d on every client that has taken part (x_i), d on the server
Traffic     1 d down, 1 d up per client and round
Defaults    mu = 1, tau = 0.5 and sample weights, as in the authors' code (github.com/QinbinLi/MOON). As there, x^t and
            x_i are in evaluation mode.
Departures  The authors add a projection head to their models. Here the model is the user's, and ``strategy.layer``
            can name the layer whose output is z. In a client's first task x_i = x^t, so the term has no gradient; in
            their code that holds in the first round, and later newcomers have their random initial model as x_i.

A step makes two further forward passes. Where time is given per step, it takes as long as 5/3 gradients. With mu = 0
this is FedAvg.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, softplus
from typing_extensions import override

from fedsim import LocalSGD, LossContext, check_features, check_number
from fedsim.strategies.fedavg import FedAvg


@dataclass
class ContrastiveSteps(LocalSGD):
    """Local steps whose loss has MOON's contrastive term. The arguments are those of :class:`Moon`."""

    mu: float = 1.0
    temperature: float = 0.5
    layer: str | None = None
    keeps_previous_model = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.mu = check_number("mu", self.mu, minimum=0)
        self.temperature = check_number("temperature", self.temperature, above=0)
        self.layer = None if self.layer is None else str(self.layer)  # the layers of a sequence are named by numbers

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        check_features(problem, self.layer, "strategy.layer")

    def client_loss(self, module: nn.Module, batch: Any, client: LossContext) -> Tensor:
        """Return l(x) - mu log(e^a / (e^a + e^b)), which is l(x) + mu log(1 + e^(b - a))."""
        if not self.mu:
            return super().client_loss(module, batch, client)
        models = client.current, client.downloaded, client.previous
        z, z_server, z_previous = (model.features(self.layer).flatten(1) for model in models)
        b_minus_a = (cosine_similarity(z, z_previous) - cosine_similarity(z, z_server)) / self.temperature
        return super().client_loss(module, batch, client) + self.mu * softplus(b_minus_a).mean()


class Moon(FedAvg):
    """FedAvg whose clients move their features towards the server's model's, and away from their previous model's.

    Args:
        mu: factor of the contrastive term in the loss.
        temperature: tau, by which the cosine similarities are divided.
        layer: name of the submodule whose output the features are; None takes the input of the head.
    """

    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        mu: float = ContrastiveSteps.mu,
        temperature: float = ContrastiveSteps.temperature,
        layer: str | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(ContrastiveSteps.wrapping(local, mu=mu, temperature=temperature, layer=layer), **settings)
