"""D-PSGD: decentralised parallel SGD (Lian et al. 2017, arXiv 1705.09056).

Symbols     N: number of peers, which are clients without a server; F_i: mean loss of peer i;
            g_i: its gradient over a mini-batch; w_il: weight with which it mixes the model of peer l;
            eta_l: ``local.lr``; d: number of parameters
Objective   min_x 1/N sum_i F_i(x); every peer i has its own model x_i
Peer i      x_i^{t+1} = sum_l w_il x_l^t - eta_l g_i(x_i^t). The peer computes the gradient at its own model while the
            models x^t are sent to the neighbours.
State       d on every peer (its model)
Traffic     1 d along every directed edge per round; nothing to or from a server
Defaults    a ring, as in the paper's experiments, with Metropolis weights
Departures  None from the algorithm. If a peer's gradient is lost, its model is mixed without a gradient step. A round
            lasts as long as the slowest gradient or the slowest link, whichever takes longer. Some settings of the
            local rule have no effect with one step per round: epochs, momentum and the proximal term.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from typing_extensions import override

from fedsim import ConfigError, Federation, LocalSGD, Peers, Topology


class DPSGD(Peers):
    """Peers that compute a gradient and exchange their models at the same time, once per round.

    ``train``, ``mix``, ``complete`` and the attributes that they use are those of :class:`fedsim.Peers`.
    """

    works_on_any_device = True

    def __init__(self, local: LocalSGD | None = None, topology: Topology | None = None, **settings: Any) -> None:
        local = local if local is not None else LocalSGD()
        if local.steps not in (None, 1):
            raise ConfigError(f"local.steps={local.steps}: D-PSGD makes one local step per round; leave it out")
        super().__init__(local.replace(steps=1), topology, **settings)
        self.mixed: Tensor | None = None
        """W x^t from the end of the gossip step until the end of the round."""

    @override
    def unused_settings(self) -> dict[str, str]:
        one_step = ["local.epochs", "local.prox"]
        if not self.jobs["train"].keep_optimizer:
            one_step.append("local.momentum")
        return {**super().unused_settings(), **dict.fromkeys(one_step, "because D-PSGD makes one local step per round")}

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if fed.layout.statistics:
            raise ConfigError(
                "problem.buffers=average: D-PSGD adds steps to a mean of models, and a variance could become negative; "
                "take local"
            )

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return max(3, super().vectors_per_client(fed))  # x_i, the trained model, and the mixed one

    def schedule(self, fed: Federation) -> None:
        """When all gradients and all neighbours' models have arrived, end the round and begin the next one."""
        if self.awaits_tasks_or_gossip(fed):
            return
        if self.mixed is not None:
            models, self.mixed = self.mixed, None
            for reply in self.replies:  # add -eta_l g_i(x_i^t), by which the peer changed its own model
                models[reply.client] += reply["model"] - self.models[reply.client]
            self.complete(fed, models)
        self.train(fed)
        if fed.in_flight:
            self.mix(fed, self.models)

    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        """Store W x^t, to which :meth:`schedule` adds the gradient steps when all of them have arrived."""
        self.mixed, self.mixing = vectors, False
