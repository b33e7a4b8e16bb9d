"""DFedAvg: decentralised federated averaging (Sun, Li, Wang 2021, arXiv 2104.11375).

Symbols     N: number of peers, which are clients without a server; F_i: mean loss of peer i;
            g_i: its gradient over a mini-batch; w_il: weight with which it mixes the model of peer l;
            eta_l: ``local.lr``; d: number of parameters
Objective   min_x 1/N sum_i F_i(x); every peer i has its own model x_i
Peer i      K local steps y_{k+1} = y_k - eta_l g_i(y_k) from y_0 = x_i^t. Then Q gossip steps from z_i^(0) = y_K:
            z_i^(q+1) = sum_l w_il z_l^(q), the sum over its neighbours and itself;  x_i^{t+1} = z_i^(Q)
State       d on every peer (its model)
Traffic     Q d along every directed edge per round, in Q steps that each take a link's time, or 2 d per peer in a
            round that ends with a merge; nothing to or from a server
Defaults    Q = 1, a ring with Metropolis weights
Departures  The paper's quantised variant is not included. A peer that is offline keeps its model, and its neighbours
            give the weight of its model to their own. All Q gossip steps of a round use the same graph, also if the
            topology draws a new one for every step. So they multiply the models by W^Q, where W has the weights w_il.

With ``local.momentum`` this is DFedAvgM of the same paper. With ``local=sam`` it is DFedSAM (Shi et al. 2023, arXiv
2302.04083), and with Q > 1 as well DFedSAM-MGS. The authors of DFedSAM have not published their code. A port by others
mixes the models before the local steps. It weights peers by their examples, which changes the mean of the models, and
it updates BatchNorm's statistics at both gradients of a step. Here only the first does, which is at the model itself.

**Single global merging** (Zhu et al. 2026, arXiv 2507.06542) is DFedAvg with rare gossip, ``topology=pull``, whose last
round ends with the mean of all models instead of Q gossip steps. In general, this happens in the rounds from
``merge_from`` to ``merge_until``. One peer collects all models and sends their mean back, in two steps. The paper also
lets the rate of gossip rise during the run: ``topology=rising_pull``. Evaluations always contain the accuracy of the
merged model, ``accuracy``, and the mean of the peers' own, ``nodes_accuracy``. The authors measure the statistics of
BatchNorm anew after the merge. This is not included, so models with such statistics are rejected: take GroupNorm.

**Variance-corrected averaging** (Tian et al. 2024, arXiv 2404.04616) is ``keep_variance``. The mean of uncorrelated
weight matrices has a smaller variance than these, and learning is slow at first. So each gossip step is followed by
a <- c + (a - c) sqrt(s / Var(a)) for each weight matrix a, with c the mean of its numbers, and s = sum_l w_il Var(a_l),
the mean variance of the matrices that were mixed. Models are only uncorrelated if peers start from different ones:
``own_start``. The authors' peers average whenever they have received enough models, and do not wait for each other.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import ConfigError, Federation, LocalSGD, Peers, Topology, check_int, check_optional_int


class DFedAvg(Peers):
    """Peers that train, and then mix their models Q times.

    Args:
        gossip: Q, gossip steps per round; each sends a model along every edge.
        merge_from: first round that ends with the mean of all models instead of gossip steps; 0 for no such round.
        merge_until: last round that ends with the mean of all models; null for the last one of the run.
    """

    # The base class runs a round: all peers train their own models, and `mix` starts one gossip step. This class adds
    # the further steps. The local steps are those of the local rule, so DFedSAM-MGS needs no code of its own.

    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        topology: Topology | None = None,
        gossip: int = 1,
        merge_from: int = 0,
        merge_until: int | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(local, topology, **settings)
        self.gossip = check_int("gossip", gossip, minimum=1, maximum=10**6)
        self.merge_from = check_int("merge_from", merge_from)
        self.merge_until = check_optional_int("merge_until", merge_until, minimum=1)
        if merge_until is not None and not 0 < self.merge_from <= merge_until:
            raise ConfigError(f"merge_until={merge_until}: needs strategy.merge_from from 1 to {merge_until}")
        self.gossip_done = 0
        """Number of gossip steps of this round that have ended."""
        self.hub = 0
        """The peer that collects all models in a merge."""

    # ---- the algorithm -------------------------------------------------------------------------------

    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        """Start the next gossip step z^(q+1) = W z^(q), or end the round after the last one.

        Multiplying once by W^Q would give the same models if all peers are online. But a peer can only pass on what it
        has received, so the Q steps are separate exchanges, each of which takes its time and its bytes.
        """
        steps_of_round = self.gossip
        if self.merges:
            steps_of_round = 2  # to the hub, and back
        self.gossip_done += 1
        if self.gossip_done < steps_of_round:
            self.mix_again(fed, vectors)
        else:
            self.gossip_done = 0
            self._end_round_as_peers(fed, vectors, tag)

    def _end_round_as_peers(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        # This call has its own method so that you can paste `on_exchange` into a subclass and edit it. There, super()
        # would be DFedAvg, whose `on_exchange` would count the step a second time.
        super().on_exchange(fed, vectors, tag)  # publishes the mean, and lets the next round begin

    # ---- rounds that end with the mean of all models -------------------------------------------------

    @property
    def merges(self) -> bool:
        """Whether this round ends with the mean of all models."""
        round = self.finished + 1  # the settings count rounds from 1
        if self.merge_from == 0 or round < self.merge_from:
            return False
        return self.merge_until is None or round <= self.merge_until

    def mix(self, fed: Federation, models: Tensor) -> None:
        """Start the first gossip step of a round. In a merge, the hub forms the mean of all models."""
        if not self.merges:
            super().mix(fed, models)
            return
        # A merge is two gossip steps with special matrices, so that its messages take time and bytes like all others.
        self.hub = int(fed.online.argmax())  # the first peer that is online
        self.exchange(fed, models, self._mean_at_hub(fed.online))

    def mix_again(self, fed: Federation, models: Tensor) -> None:
        """Start the next gossip step. In a merge, all peers that are online get the model of the hub."""
        if not self.merges:
            super().mix_again(fed, models)
            return
        self.exchange(fed, models, self._copies_from_hub(fed.online))

    def _mean_at_hub(self, online: NDArray[np.bool_]) -> Tensor:
        """Return the mixing matrix with which the hub takes the mean of the online peers; others keep their models."""
        merged = np.union1d(np.flatnonzero(online), self.hub)  # the hub needs an entry even if no peer is online
        others = np.delete(np.arange(len(online)), self.hub)
        # The entries (i, i) = 1 of the other peers, and then the entries (hub, j) of the mean.
        rows = np.append(others, np.full_like(merged, self.hub))
        columns = np.append(others, merged)
        weights = np.append(np.ones(len(others)), np.full(len(merged), 1 / len(merged)))
        return sparse_matrix(rows, columns, weights)

    def _copies_from_hub(self, online: NDArray[np.bool_]) -> Tensor:
        """Return the mixing matrix with which online peers take the hub's model, and offline peers keep their own."""
        peers = np.arange(len(online))
        senders = np.where(online, self.hub, peers)
        return sparse_matrix(peers, senders, np.ones(len(online)))

    # ---- checks before the run -----------------------------------------------------------------------

    @override
    def require_fixed_graph(self, because: str) -> None:
        super().require_fixed_graph(because)
        if self.merge_from:
            raise ConfigError(f"strategy.merge_from={self.merge_from}: must be 0, {because}")

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        # Return before fed.round_limit is read. fedsim assumes that a strategy which reads it plans with it, and would
        # not continue such a run with a larger budget.
        if not self.merge_from:
            return
        if fed.round_limit is not None and self.merge_from > fed.round_limit:
            raise ConfigError(f"strategy.merge_from={self.merge_from}: must be at most rounds={fed.round_limit}")
        if fed.layout.statistics:
            raise ConfigError(
                f"strategy.merge_from={self.merge_from}: must be 0, the running statistics of this model would not fit "
                "the mean of its parameters; or use GroupNorm"
            )


def sparse_matrix(rows: NDArray[np.int64], columns: NDArray[np.int64], weights: NDArray[np.float64]) -> Tensor:
    """Return the square matrix with these entries, of which there must be at least one in every row."""
    positions = torch.from_numpy(np.stack([rows, columns]))
    size = int(rows.max()) + 1
    return torch.sparse_coo_tensor(positions, torch.from_numpy(weights), (size, size), check_invariants=True)
