"""HierFAVG: federated averaging with clients, edge servers and a cloud (Liu et al. 2020, arXiv 1905.06641).

Symbols     E: edges with examples; n_i: examples of client i; x: the cloud's model; d: number of parameters;
            k1: local steps of a task; k2: ``edge_rounds``
Client i    k1 local steps from its edge's model y;  Delta_i is the change of this model
Edge e      gets x, sets y = x, makes k2 rounds y <- y + sum_{i in S} p_i Delta_i, and sends D_e = y - x.
            S: its clients that have answered in this round; p_i = n_i / sum_{j in S} n_j (``samples``) or 1 / |S|
Cloud       ``synchronous``: waits for all edges, and sets x <- x + eta_g sum_e P_e D_e. P_e is the edge's share of the
            examples (or of the clients) that have answered in the k2 rounds.
            ``buffered``: answers an edge at once, and for every K updates sets
            x <- x + eta_g (E / K) sum_e P_e s(u_e) D_e, with the edge's share P_e of all examples (or clients), and
            s(u) = (1 + u)^-1/2 for an edge that has started u cloud steps ago.
State       none on clients, 2 d on each edge, d on the cloud and the updates that wait there
Traffic     1 d down, 1 d up per task; on the backhaul 1 d down, 1 d up per edge and k2 edge rounds
Defaults    k2 = 2, eta_g = 1, sample weights, a synchronous cloud; K is half of E, rounded up. A round is a step of the
            cloud. The edges divide the run's ``cohort`` by their sizes, and each asks at least one client.
Departures  The paper has no buffered cloud and no absent clients. An edge without an available client gets no model,
            or sends D_e before its k2 rounds are over. The authors' code draws clients by their size and also weights
            them by it; here the draw is uniform. Running statistics, as of BatchNorm, only change in cloud steps.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    SERVER,
    Allowance,
    Federation,
    LocalSGD,
    PlainStep,
    Reply,
    StalenessWeight,
    Strategy,
    Task,
    Workload,
    check_choice,
    check_int,
    check_number,
    check_optional_int,
    mean_update,
    objective_weights,
    reply_weights,
    weighted_sum,
)


@dataclass
class EdgeState:
    """An edge server, and its work since it has got the cloud's model."""

    clients: NDArray[np.int64]
    """Ids of its clients that have examples."""
    cohort: int
    """Number of clients that it asks in a round."""
    share: float
    """Its share of all examples, or of all clients."""
    version: int | None = None
    """Version of the model that it works on; None while it waits for the cloud."""
    x: Tensor | None = None
    """This model, from its arrival until the edge sends D_e."""
    D: Tensor | None = None
    """y - x; None before the first update."""
    rounds: int = 0
    running: set[int] = field(default_factory=set)
    """Ids of the tasks that have not ended."""
    replies: list[Reply] = field(default_factory=list)
    """Updates of the current round."""
    used: list[Reply] = field(default_factory=list)
    """Updates in D_e, without their tensors."""


class HierFAVG(Strategy):
    """Edge servers run FedAvg with their own clients; the cloud averages the edges. ``edges`` describes the edges.

    Args:
        edge_rounds: k2, rounds of an edge for each model of the cloud.
        cloud: synchronous waits for all edges; buffered makes a step for every ``buffer_size`` of them.
        buffer_size: K, updates of edges per step of a buffered cloud; None for half of the edges.
        weighting: weights of clients and edges: samples or uniform.
        server_lr: eta_g, the cloud's learning rate.
    """

    works_at_edges = True
    sends_other_models = True  # y
    no_aggregator_reason = "averages twice, and a few attackers can take over a robust rule of robust rules"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        edge_rounds: int = 2,
        cloud: str = "synchronous",
        buffer_size: int | None = None,
        weighting: str = "samples",
        server_lr: float = 1.0,
        server: PlainStep | None = None,
    ) -> None:
        super().__init__(local, server)
        self.edge_rounds = check_int("edge_rounds", edge_rounds, minimum=1, maximum=10**6)
        self.cloud = check_choice("cloud", cloud, ("synchronous", "buffered"))
        self.buffer_size = check_optional_int("buffer_size", buffer_size, minimum=1)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self._completed = 0

    @override
    def allowed_concurrency(self, fed: Federation) -> Allowance:
        return Allowance(fed.cohort, "cohort")

    @override
    def unused_settings(self) -> dict[str, str]:
        found = super().unused_settings()
        return found if self.cloud == "buffered" else {**found, "strategy.buffer_size": "with a synchronous cloud"}

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if fed.edge_of is not None and fed.cohort < (edges := len(np.unique(fed.edge_of[fed.samples > 0]))):
            logging.getLogger("fedsim").warning(
                "cohort=%d: %d clients train at once, one at each edge; raise cohort, or take fewer edges",
                fed.cohort, edges,
            )  # fmt: skip

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        assert edge_of is not None
        groups, tasks = _divide_cohort(cohort, clients, edge_of), np.zeros(len(edge_of))
        share = self._buffer_size(len(groups)) / len(groups) if self.cloud == "buffered" else 1
        for own, asked in groups.values():
            tasks[own] = rounds * share * self.edge_rounds * asked / len(own)
        return Workload(tasks[clients])

    def _buffer_size(self, edges: int) -> int:
        return self.buffer_size or (edges + 1) // 2

    @override
    def rounds(self, fed: Federation) -> int:
        return self._completed

    def start(self, fed: Federation) -> None:
        """Divide the cohort among the edges."""
        assert fed.edge_of is not None
        groups = _divide_cohort(fed.cohort, np.flatnonzero(fed.samples), fed.edge_of)
        p = objective_weights(fed.samples, self.weighting)
        self.edges = {e: EdgeState(own, cohort, float(p[own].sum())) for e, (own, cohort) in groups.items()}
        self.K = self._buffer_size(len(self.edges))
        self.buffer: list[tuple[Tensor, list[Reply], float, int]] = []
        """For each update of an edge: D_e, the clients' updates in it, the edge's share, and the version of its x."""
        self._is_round_open = False

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Store the update for the end of the edge's round."""
        edge = self.edges[reply.task.tag]
        edge.running.discard(reply.task.id)
        edge.replies.append(reply)

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Continue the edge's round without this client."""
        self.edges[task.tag].running.discard(task.id)

    def on_message(self, fed: Federation, src: int, dst: int, payload: Mapping[str, Tensor], tag: Any) -> None:
        """An edge gets x, or the cloud gets D_e."""
        if src == SERVER:
            edge = self.edges[dst]
            edge.x, edge.D, edge.rounds, edge.used = payload["x"], None, 0, []
            return
        edge = self.edges[src]
        if edge.used:
            assert edge.version is not None
            self.buffer.append((payload["D"], edge.used, edge.share, edge.version))
        edge.version = None
        if self.cloud == "buffered" and len(self.buffer) >= self.K:
            self.cloud_step(fed)

    def schedule(self, fed: Federation) -> None:
        """Let edges go on whose rounds are over, and send x to those that wait for it and have an available client."""
        for e, edge in self.edges.items():
            if edge.x is not None and not edge.running:
                self.edge_step(fed, e, edge)
        waiting = [e for e, edge in self.edges.items() if edge.version is None]
        if not waiting or (self.cloud == "synchronous" and len(waiting) < len(self.edges)):
            return
        if self._is_round_open:
            self.cloud_step(fed)
        idle = fed.idle()
        ready = [e for e in waiting if np.isin(self.edges[e].clients, idle).any()]
        for e in ready:
            self.edges[e].version = fed.version
            fed.send(SERVER, e, "model", x=fed.model)
        self._is_round_open = self.cloud == "synchronous" and bool(ready)

    def edge_step(self, fed: Federation, e: int, edge: EdgeState) -> None:
        """Set y <- y + sum_i p_i Delta_i. Then start the next round, or after k2 of them send D_e = y - x."""
        assert edge.x is not None
        replies, edge.replies = edge.replies, []
        if replies:
            step = mean_update(replies, self.weighting)
            edge.D = step if edge.D is None else edge.D + step
            edge.used += replies
            fed.accept(replies)
        among = edge.clients if len(self.edges) > 1 else None  # a single edge draws the same clients as FedAvg
        if edge.rounds < self.edge_rounds and len(clients := fed.pick(edge.cohort, among)):
            edge.running = set(fed.dispatch(clients, edge.x if edge.D is None else edge.x + edge.D, tag=e))
            edge.rounds += 1
        else:
            fed.send(e, SERVER, "update", **({} if edge.D is None else {"D": edge.D}))
            edge.x = edge.D = None

    def cloud_step(self, fed: Federation) -> None:
        """Publish x <- x + eta_g sum_e P_e D_e, or x <- x + eta_g (E / K) sum_e P_e s(u_e) D_e."""
        buffer, self.buffer = self.buffer, []
        self._completed += 1
        if not buffer:
            return
        updates, replies, shares, versions = zip(*buffer, strict=True)
        used = [reply for each in replies for reply in each]
        if self.cloud == "synchronous":
            p = iter(reply_weights(used, self.weighting))
            weights = [sum(next(p) for _ in each) for each in replies]
        else:
            s, scale = StalenessWeight(), len(self.edges) / self.K
            weights = [scale * P * s(fed.version - version) for P, version in zip(shares, versions, strict=True)]
        fed.publish(fed.model + self.server(self.server_lr * weighted_sum(updates, weights)), used=used)


def _divide_cohort(
    cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64]
) -> dict[int, tuple[NDArray[np.int64], int]]:
    """Return the clients of each edge, and how many of them it asks in a round."""
    groups = {int(e): clients[edge_of[clients] == e] for e in np.unique(edge_of[clients])[::-1]}
    others = np.cumsum([0, *(len(each) - 1 for each in groups.values())])  # each edge asks one client anyway
    cohorts = 1 + np.diff(others * max(0, cohort - len(groups)) // max(1, others[-1]))
    return {e: (own, int(asked)) for (e, own), asked in zip(groups.items(), cohorts, strict=True)}
