"""FedNova: updates are divided by the clients' numbers of local steps (Wang et al. 2020, arXiv 2007.07481).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds; S: clients whose updates arrive
            in a round; eta_l, eta_g: ``local.lr``, ``strategy.server_lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``). FedAvg minimises another one if
            clients make different numbers of steps, because those with more steps move the model further.
Client i    as FedAvg: K_i steps x_{k+1} = x_k - eta_l g_i(x_k) from x_0 = x^t;  Delta_i = x_K - x^t
Server      x^{t+1} = x^t + eta_g tau sum_{i in S} w_i Delta_i / tau_i with tau = sum_{i in S} w_i tau_i, and
            w_i = n_i / sum_{j in S} n_j or 1 / |S|. Delta_i = -eta_l sum_k a_k g_k is a sum of the gradients of all
            steps, and tau_i = sum_k |a_k|. This is K_i for plain SGD. Momentum and a proximal term change the
            coefficients a_k.
State       none on clients, d on the server
Traffic     1 d down, 1 d up per client and round
Defaults    eta_g = 1 and sample weights, as in the paper
Departures  Weight decay counts as a part of the gradient. Other optimizers than SGD and a kept momentum are rejected,
            because their steps are no sums of the task's gradients with known coefficients.

Clients make different numbers of steps if they have different numbers of examples, with ``round.partial_work``, or with
a list in ``local.epochs`` or ``local.steps``. If all make the same number, this is FedAvg.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim import ConfigError, Federation, LocalSGD, Reply, reply_weights, weighted_sum
from fedsim.strategies.fedavg import FedAvg


def gradient_weights(steps: int, momentum: float, prox: float) -> list[float]:
    """Return tau_i for 0, 1, ..., ``steps`` local steps.

    The coefficient a_k depends only on how many steps there are from the k-th to the last one. It is the distance by
    which a gradient of 1 moves x in as many steps, if it is the first gradient and all others are 0.

    Args:
        steps: the largest number of steps.
        momentum: heavy-ball coefficient of the steps.
        prox: the proximal term's coefficient times the learning rate.
    """
    taus, moved, velocity = [0.0], 0.0, 0.0
    for step in range(steps):
        velocity = momentum * velocity + (step == 0) - prox * moved
        moved += velocity
        taus.append(taus[-1] + abs(moved))
    return taus


class FedNova(FedAvg):
    """FedAvg with normalised updates, so that clients with more local steps have no larger weight."""

    calls_aggregator = False
    needs_local_steps = True
    _momentum_and_prox_of_round: tuple[float, float] | None = None
    works_on_any_device = True

    def __init__(self, local: LocalSGD | None = None, **settings: Any) -> None:
        super().__init__(local, **settings)
        self.jobs["train"].require_sgd("updates are divided by the weights of their gradients, which SGD alone defines")
        self.jobs["train"].require_common_rate("updates are normalised by their steps, and not by their rates")
        if self.jobs["train"].keep_optimizer:
            raise ConfigError("local.keep_optimizer=true: must be false, FedNova assumes that momentum starts at 0")

    def dispatch(self, fed: Federation, clients: NDArray[np.int64]) -> list[int]:
        """Note the momentum and the proximal weight of this round, which a subclass may change before its end."""
        self._momentum_and_prox_of_round = self.jobs["train"].momentum, self.jobs["train"].prox
        return super().dispatch(fed, clients)

    def _taus_of_round(self, steps: int) -> list[float]:
        momentum, prox = self._momentum_and_prox_of_round or (self.jobs["train"].momentum, self.jobs["train"].prox)
        return gradient_weights(steps, momentum, prox * self.rate)

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta_g tau sum_i w_i Delta_i / tau_i."""
        steps = [reply.task.steps for reply in replies]
        taus = self._taus_of_round(max(steps))
        w = reply_weights(replies, self.weighting)
        tau = sum(weight * taus[count] for weight, count in zip(w, steps, strict=True))
        # Clients without examples make no step, and have the weight 0.
        weights = [weight * tau / (taus[count] or 1.0) for weight, count in zip(w, steps, strict=True)]
        step = weighted_sum([reply["delta"] for reply in replies], weights)
        return fed.model + self.server(self.server_lr * step)  # self.server is the server's optimizer

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_i / tau_i, so that the updates of a large model are added up as they arrive.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        tau_i = self._taus_of_round(reply.task.steps)[-1]
        return {"delta": self.expected_weight(fed, reply, self.weighting) / (tau_i or 1.0)}
