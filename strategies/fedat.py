"""FedAT: tiers of equally fast clients work in rounds of their own (Chai et al. 2020, arXiv 2010.05958).

Symbols     N: clients that have examples; n_i: examples of client i; F_i: mean loss of client i;
            w: the server's model; d: number of parameters
Tiers       The clients are sorted by the expected duration of their tasks, and divided into M tiers of about N / M
            clients, tier 1 the fastest. Each tier works in synchronous rounds. It does not wait for other tiers.
Client i    minimises F_i(x) + lambda / 2 ||x - w||^2 by local SGD from x = w;  Delta_i is the change of x
Server      at the end of a round of tier m, which has started from the model w':
            w_m = w' + sum_{i in S} v_i Delta_i, S the clients whose updates have arrived in this round,
            v_i = n_i / sum_{j in S} n_j (``samples``) or 1 / |S| (``uniform``);  T_m <- T_m + 1
            w = sum_m T_{M+1-m} / (T_1 + ... + T_M) w_m, and the tier starts its next round from w.
            So the model of the slowest tier has the weight of the fastest tier's number of rounds, and vice versa.
State       none on clients, (2 M + 1) d on the server (w, and w_m and w' of each tier)
Traffic     1 d down, 1 d up per update
Defaults    M = 5 and sample weights, as in the paper, but with fewer clients each is a tier; lambda = 0.4, to be tuned.
            In each round a tier asks ``cohort`` clients, so up to M times as many train at the same time.
Departures  No model is compressed; the paper rounds them to about four decimals (``compression``). Before its first
            update, the model of a tier is the initial one. Therefore w does not change before a tier has finished whose
            counterpart has finished, too; with odd M this is at the latest the tier in the middle.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Allowance,
    ConfigError,
    Federation,
    LocalSGD,
    Reply,
    Strategy,
    Task,
    check_choice,
    check_number,
    check_optional_int,
    expected_task_seconds,
    mean_update,
    weighted_sum,
)

TIERS = 5
"""The default of M."""


@dataclass
class Tier:
    """Clients with similar durations, and their current round."""

    clients: NDArray[np.int64]
    """Ids of the clients."""
    model: Tensor
    """w_m, the result of the last round."""
    start: Tensor
    """w', the model from which the current round has started."""
    rounds: int = 0
    """T_m, number of rounds with updates."""
    running: set[int] = field(default_factory=set)
    """Ids of the tasks that have not ended."""
    replies: list[Reply] = field(default_factory=list)
    """Updates of the current round."""


class FedAT(Strategy):
    """Tiers of clients work in synchronous rounds of their own; the server averages the tiers' models.

    Args:
        tiers: M, number of tiers; None for 5, or one for each client if there are fewer.
        prox: lambda, proximal coefficient of the local objective.
        weighting: weights of updates within a tier: samples or uniform.
    """

    no_server_reason = "averages the models of its tiers and adds no step"
    works_on_any_device = True

    def __init__(
        self, local: LocalSGD | None = None, tiers: int | None = None, prox: float = 0.4, weighting: str = "samples"
    ) -> None:
        local = local if local is not None else LocalSGD()
        if local.prox not in (0.0, prox):
            raise ConfigError(f"prox={prox}: local.prox={local.prox} sets the same penalty; give strategy.prox alone")
        super().__init__(local.replace(prox=check_number("prox", prox, minimum=0)))
        self.jobs["train"].require_known_duration("the tiers")
        self.M = check_optional_int("tiers", tiers, minimum=1)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        clients = np.count_nonzero(fed.samples) or fed.clients  # nodes with their own data have not connected yet
        if self.M is not None and clients < self.M:
            raise ConfigError(f"strategy.tiers={self.M}: must be at most {clients}, the clients with examples")

    def start(self, fed: Federation) -> None:
        """Divide the clients into tiers."""
        self.tiers = [Tier(each, fed.model, fed.model) for each in self._tiers_by_duration(fed)]

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Divide the clients again. An additional tier starts from w, with the T_m of the slowest one."""
        for m, clients in enumerate(self._tiers_by_duration(fed)):
            if m == len(self.tiers):
                self.tiers.append(Tier(clients, fed.model, fed.model, self.tiers[-1].rounds))
            self.tiers[m].clients = clients

    def _tiers_by_duration(self, fed: Federation) -> list[NDArray[np.int64]]:
        seconds = expected_task_seconds(fed, self.jobs["train"])
        clients = np.flatnonzero(fed.samples)
        tiers = min(self.M or TIERS, len(clients))
        fastest_first = clients[np.argsort(seconds[clients], kind="stable")]
        return np.array_split(fastest_first, tiers)

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Store the update for the end of the tier's round."""
        tier = self.tiers[reply.task.tag]
        tier.running.discard(reply.task.id)
        tier.replies.append(reply)

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Continue the tier's round without this client."""
        self.tiers[task.tag].running.discard(task.id)

    def schedule(self, fed: Federation) -> None:
        """End the rounds in which no client is training any more, and start the next rounds of these tiers."""
        waiting = [m for m, tier in enumerate(self.tiers) if not tier.running]
        for m in waiting:
            if self.tiers[m].replies:
                self.end_round(fed, self.tiers[m])
        for m in waiting:
            tier = self.tiers[m]
            tier.start = fed.model
            tier.running = set(fed.dispatch(fed.pick(fed.cohort, among=tier.clients), tag=m))

    def end_round(self, fed: Federation, tier: Tier) -> None:
        """Set w_m = w' + sum_i v_i Delta_i and T_m <- T_m + 1, and publish w = sum_m T_{M+1-m} / T w_m."""
        replies, tier.replies = tier.replies, []
        tier.model = tier.start + mean_update(replies, self.weighting)
        tier.rounds += 1
        rounds = [each.rounds for each in self.tiers]
        weights = [mirrored / sum(rounds) for mirrored in reversed(rounds)]
        fed.publish(weighted_sum([each.model for each in self.tiers], weights), used=replies)

    @override
    def allowed_concurrency(self, fed: Federation) -> int | Allowance:
        return Allowance((self.M or TIERS) * fed.cohort, "cohort", factor=self.M or TIERS)
