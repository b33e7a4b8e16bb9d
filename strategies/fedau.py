"""FedAU: weights for clients that take part with unknown probabilities (Wang, Ji 2024, arXiv 2306.03401).

Symbols     N: clients that have examples; F_n: mean loss of client n;
            p_n: probability that it takes part in a round, which is unknown and must not change the objective;
            x^t: the server's model after t rounds; d: number of parameters
Objective   min_x sum_n w_n F_n(x), w_n = 1 / N (``uniform``) or the client's share of all examples (``samples``)
Client n    if it takes part in round t: I steps of local SGD from x^t; Delta_n = x_I - x^t
Server      x^{t+1} = x^t + eta_g sum_{n takes part} w_n omega_n^t Delta_n; these weights need not sum to 1.
            omega_n^t estimates 1 / p_n. It is the mean length of the past intervals between rounds in which client n
            took part, and 1 before the first interval has ended. Intervals longer than K rounds count as several
            intervals of at most K. If the client takes part with probability p in every round, the expectation of
            omega is (1 - (1 - p)^K) / p: this is 1 for K = 1, and the unbiased 1 / p for unlimited K.
State       three numbers for each client and d on the server
Traffic     1 d down, 1 d up per client and round
Defaults    K = 50, as the paper recommends; eta_g = 1 and uniform weights. All available clients take part
            (``round.sampling=online``).
Departures  The server counts the intervals, so clients need not send their weights. A client has taken part if its
            update was used. While no client is online, no round of the run passes, but the intervals grow.

The paper compares FedAU with three methods: average-all is K = 1, average-participating is FedAvg with uniform weights,
and :class:`KnownProbability` has the weights 1 / p_n.
"""

from __future__ import annotations

from collections.abc import MutableSequence, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Federation,
    LocalSGD,
    Reply,
    check_number,
    check_optional_int,
    objective_weights,
    weighted_sum,
)
from fedsim.strategies.fedavg import FedAvg


class IntervalWeights:
    """The estimates omega_n of 1 / p_n for all clients.

    Args:
        clients: number of clients.
        cutoff: K, the most rounds of an interval; longer ones are cut into several. None does not cut.
    """

    # The paper advances a counter of every client in every round. This class only works when a client takes part: the
    # round in which it last did so determines all intervals that have ended since. For example, with K = 3, a client
    # that takes part in the rounds 0 and 8 has had intervals of 3, 3 and 2 rounds in between.

    def __init__(self, clients: int, cutoff: int | None) -> None:
        self.cutoff = cutoff
        self.omega = np.ones(clients)
        """The mean length of each client's intervals."""
        self.intervals = np.zeros(clients, dtype=np.int64)
        """How many intervals each mean contains."""
        self.last = np.full(clients, -1, dtype=np.int64)
        """The last round in which each client took part; -1 at first, so the first interval begins with round 0."""

    def estimate(self, client: int, round: int) -> float:
        """Return omega_n^t for a round after the last one in which the client took part, without changing anything."""
        full = self._full_intervals(client, round)
        if self.cutoff is None or full == 0:
            return float(self.omega[client])
        return self._mean_with(client, number=full, length=self.cutoff)

    def take_part(self, client: int, round: int) -> float:
        """Return omega_n^t of a client that takes part in this round, and count the interval that ends with it.

        Rounds are numbered from 0, and must be given in order.
        """
        # First count the intervals of K rounds that have ended while the client was absent.
        full = self._full_intervals(client, round)
        omega = self.estimate(client, round)
        self.omega[client] = omega
        self.intervals[client] += full

        # The remaining rounds are the interval that ends now. As in the paper, omega_n^t uses only the rounds before t,
        # so that it does not depend on the participation that it weights. This interval counts from the next round on.
        length = round - int(self.last[client])
        if self.cutoff is not None:
            length -= full * self.cutoff
        self.omega[client] = self._mean_with(client, number=1, length=length)
        self.intervals[client] += 1
        self.last[client] = round
        return omega

    def _full_intervals(self, client: int, round: int) -> int:
        """Return how many intervals of K rounds have ended since the client took part, and before this round."""
        if self.cutoff is None:
            return 0
        missed_rounds = round - int(self.last[client]) - 1
        return missed_rounds // self.cutoff

    def _mean_with(self, client: int, number: int, length: int) -> float:
        """Return the mean length of a client's intervals after ``number`` further ones of ``length`` rounds each."""
        before = self.intervals[client]
        return float((before * self.omega[client] + number * length) / (before + number))


class FedAU(FedAvg):
    """FedAvg with larger weights for clients that take part less often.

    Args:
        cutoff: K, the cap on the interval between two updates of a client, in rounds; 1 is average_all, None sets no
            limit.
    """

    calls_aggregator = False  # a robust rule would normalise the weights, which must not sum to 1 here
    default_sampling = "online"  # the clients' availability decides who takes part, and not a draw of the server
    works_on_any_device = True

    def __init__(
        self, local: LocalSGD | None = None, cutoff: int | None = 50, weighting: str = "uniform", **settings: Any
    ) -> None:
        super().__init__(local, weighting, **settings)
        self.cutoff = check_optional_int("cutoff", cutoff, minimum=1)

    def start(self, fed: Federation) -> None:
        """Set omega_n = 1."""
        self.estimates = IntervalWeights(fed.clients, self.cutoff)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Begin the first interval of a client that joins a deployment.

        The rounds before do not count as an absence, because the client had no weight in the objective then.
        """
        had_no_examples = before == 0
        self.estimates.last[had_no_examples] = self.draws - 1

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta_g sum_n w_n omega_n^t Delta_n."""
        w = objective_weights(fed.samples, self.weighting)
        # self.draws counts how often the server has looked for clients. Unlike fed.round, it also grows if no client
        # was online, and such an empty round is part of every client's interval.
        t = self.draws - 1
        # The weights are not normalised over the clients that take part. That would bring back the bias towards
        # frequent clients, which omega_n removes.
        weights = []
        for reply in replies:
            omega = self.estimates.take_part(reply.client, t)
            weights.append(w[reply.client] * omega)
        step = weighted_sum([reply["delta"] for reply in replies], weights)
        return fed.model + self.server(self.server_lr * step)  # self.server is the server's optimizer

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_n omega_n^t, so that the updates of a large model are added up as they arrive.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        w = objective_weights(fed.samples, self.weighting)
        omega = self.estimates.estimate(reply.client, self.draws - 1)  # `aggregate` counts the interval later
        return {"delta": w[reply.client] * omega}


class KnownProbability(FedAvg):
    """FedAvg whose weights are divided by the clients' probabilities of taking part, which must be known.

    Server      x^{t+1} = x^t + eta_g sum_{n takes part} w_n Delta_n / p_n, p_n the probability that n takes part
    Defaults    p_n is the share of time that client n is online, from the availability model. With
                ``round.sampling=binomial`` and k idle clients, it is multiplied by the probability of being drawn,
                q / (1 - (1 - q)^k) with q = cohort / N, because an empty cohort is drawn again.
    Departures  none from the paper. If tasks are lost by drop-outs or deadlines, set ``probability`` so that it
                includes this loss.

    Args:
        probability: p_n, one number for all clients or one for each; None takes them from the availability model.
    """

    calls_aggregator = False
    default_sampling = "online"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        probability: float | list[float] | None = None,
        weighting: str = "uniform",
        **settings: Any,
    ) -> None:
        super().__init__(local, weighting, **settings)
        if self.sampling == "fixed":
            raise ConfigError(
                "round.sampling=fixed: must be online or binomial, the probabilities in a cohort of fixed size depend "
                "on which other clients are online"
            )
        self.probability: list[float] | None = None
        if isinstance(probability, MutableSequence):
            self.probability = [check_number("probability", each, above=0, maximum=1) for each in probability]
        elif probability is not None:
            self.probability = [check_number("probability", probability, above=0, maximum=1)]

    # ---- the algorithm -------------------------------------------------------------------------------

    def start(self, fed: Federation) -> None:
        """Set p_n."""
        known: list[float] | NDArray[np.float64] | None = self.probability
        if known is None:
            known = fed.online_share
        assert known is not None  # `check_federation` has rejected a run with neither
        self.p = np.broadcast_to(known, (fed.clients,)).copy()

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta_g sum_n w_n Delta_n / p_n."""
        step = weighted_sum([reply["delta"] for reply in replies], self._weights(fed, replies))
        return fed.model + self.server(self.server_lr * step)  # self.server is the server's optimizer

    def _weights(self, fed: Federation, replies: Sequence[Reply]) -> list[float]:
        """Return w_n / p_n for each update."""
        # A client takes part if it is online and the server draws it. A given `probability` covers both. The share of
        # time online covers only the first, and is multiplied by the probability of being drawn.
        drawn = 1.0
        if self.probability is None:
            drawn = self.selection_probability
        w = objective_weights(fed.samples, self.weighting)
        return [w[reply.client] / (self.p[reply.client] * drawn) for reply in replies]

    # ---- what the run reads from the strategy --------------------------------------------------------

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_n / p_n, so that the updates of a large model are added up as they arrive.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        return {"delta": self._weights(fed, [reply])[0]}

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        if self.probability is not None and len(self.probability) not in (1, clients):
            raise ConfigError(
                f"strategy.probability: {len(self.probability)} numbers for {clients} clients; give one, or one per "
                "client"
            )

    @override
    def check_federation(self, fed: Federation) -> None:
        if self.probability is None and fed.online_share is None:
            raise ConfigError("strategy.probability=null: must be given, this availability model does not state it")

    @override
    def settings_listed_by_client(self) -> set[str]:
        keys = super().settings_listed_by_client()
        if self.probability is not None and len(self.probability) > 1:
            keys.add("strategy.probability")
        return keys
