"""FedExP: longer server steps, the more the clients' updates differ (Jhunjhunwala et al. 2023, arXiv 2301.09604).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds; S: clients whose updates arrive
            in a round; eta_l, eta_g: ``local.lr``, ``strategy.server_lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``)
Client i    as FedAvg: K_i steps x_{k+1} = x_k - eta_l g_i(x_k) from x_0 = x^t;  Delta_i = x_K - x^t
Server      x^{t+1} = x^t + eta^t Delta with Delta = sum_{i in S} w_i Delta_i, w_i = n_i / sum_{j in S} n_j or 1 / |S|
            eta^t = max(eta_g, sum_{i in S} w_i ||Delta_i||^2 / (2 (||Delta||^2 + epsilon)))
State       none on clients, 2 d on the server (x^t, x^{t-1})
Traffic     1 d down, 1 d up per client and round
Defaults    eta_g = 1; epsilon = 0.001, as in the authors' code for CIFAR-10
Departures  The authors' code multiplies epsilon by |S|, and lets it decay with the square of eta_l.

The model oscillates, because its steps are long. Therefore the paper evaluates the mean of the last two models. Here
the metrics of this mean have the prefix ``average_``, such as ``average_accuracy``. The metric ``server_rate`` is the
last eta^t.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from typing_extensions import override

from fedsim import Federation, LocalSGD, Reply, check_number, reply_weights, weighted_sum, widened
from fedsim.strategies.fedavg import FedAvg


class FedExP(FedAvg):
    """FedAvg whose server rate grows with the differences between the clients' updates.

    Args:
        epsilon: limits the server learning rate when the mean update is small; larger values lower it.
    """

    calls_aggregator = False
    works_on_any_device = True

    def __init__(self, local: LocalSGD | None = None, epsilon: float = 1e-3, **settings: Any) -> None:
        super().__init__(local, **settings)
        self.epsilon = check_number("epsilon", epsilon, above=0)

    def start(self, fed: Federation) -> None:
        """Set x^{-1} = x^0."""
        self.previous, self.server_rate = fed.model, self.server_lr

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta^t Delta."""
        deltas, w = [reply["delta"] for reply in replies], reply_weights(replies, self.weighting)
        step = weighted_sum(deltas, w)
        squares = [float(widened(delta).square().sum()) for delta in deltas]
        mean_square = sum(weight * square for weight, square in zip(w, squares, strict=True))
        ratio = mean_square / (2 * (float(widened(step).square().sum()) + self.epsilon))
        self.server_rate = max(self.server_lr, ratio)
        self.previous = fed.model
        return self.previous + self.server(self.server_rate * step)  # self.server is the server's optimizer

    @override
    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        """Return the model, and the mean of the last two."""
        return {"global": fed.model, "average": (fed.model + self.previous) / 2}

    @override
    def metrics(self, fed: Federation) -> Mapping[str, float]:
        """Return the last rate."""
        return {"server_rate": self.server_rate}
