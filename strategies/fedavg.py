"""FedAvg: federated averaging (McMahan et al. 2017, arXiv 1602.05629).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; F_i: mean loss of client i;
            g_i: its gradient over a mini-batch; x^t: the server's model after t rounds; eta_l: ``local.lr``;
            d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``)
Client i    K local steps x_{k+1} = x_k - eta_l g_i(x_k) from x_0 = x^t;  Delta_i = x_K - x^t
Server      x^{t+1} = x^t + eta_g sum_{i in S} w_i Delta_i, S the clients whose updates have arrived in this round,
            w_i = n_i / sum_{j in S} n_j (``samples``) or 1 / |S| (``uniform``)
State       none on clients, d on the server
Traffic     1 d down, 1 d up per client and round
Defaults    eta_g = 1 and sample weights, as in the paper. Many other simulators use uniform weights, which changes the
            objective to the plain mean over clients. A robust ``aggregator`` gets uniform weights, as in its paper.
Departures  none from the paper

FedAvgM, FedAdam, FedYogi and FedAdagrad are FedAvg with another server optimizer (``server``), which changes the step
before it is added to x^t. FedProx is FedAvg with a proximal term in the local steps (``local.prox``).
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from fedsim import (
    Federation,
    LocalSGD,
    Mean,
    PlainStep,
    Reply,
    Round,
    Synchronous,
    check_choice,
    check_number,
    reply_weights,
)


class FedAvg(Synchronous):
    """Synchronous rounds; the server adds the weighted mean of the clients' updates.

    The other arguments are those of :class:`fedsim.Synchronous`.

    Args:
        weighting: weights of updates: samples or uniform; auto is uniform with a robust aggregator, else samples.
        server_lr: eta_g, the server learning rate on the mean update.
    """

    calls_aggregator = True  # allows robust rules, such as the median, in place of the mean
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        weighting: str = "auto",
        server_lr: float = 1.0,
        round: Round | None = None,
        server: PlainStep | None = None,
        aggregator: Mean | None = None,
    ) -> None:
        super().__init__(local, round, server, aggregator)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform", "auto"))
        self.server_lr = check_number("server_lr", server_lr, above=0)

    @property
    def weighting(self) -> str:
        """``samples`` or ``uniform``.

        ``auto`` is resolved whenever this is read, and not in the constructor, because it depends on the aggregator,
        which a subclass may replace later.
        """
        given: str = vars(self).get("weighting", "auto")
        if given != "auto":
            return given
        return getattr(self.aggregator, "default_weighting", "samples")  # the aggregator may be a plain function

    @weighting.setter
    def weighting(self, value: str) -> None:
        vars(self)["weighting"] = value

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta_g sum_i w_i Delta_i.

        :class:`fedsim.Synchronous` does the rest of a round: it samples the clients, waits for their updates, calls
        this method, and publishes the result.
        """
        # The paper averages the clients' models. Adding the mean of their changes to x^t is the same for eta_g = 1,
        # and gives a step to which a server learning rate or a server optimizer can be applied.
        deltas = [reply["delta"] for reply in replies]
        # The w_i sum to 1 over the updates that have arrived, so a lost task does not shorten the step.
        w = reply_weights(replies, self.weighting)
        step = self.server_lr * self.aggregator(deltas, w)  # the default aggregator is the weighted mean
        step = self.server(step)  # the server's optimizer; the default leaves the step as it is
        return fed.model.add_(step)  # fed.model is a copy, so adding in place is safe, and saves a vector

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> dict[str, float]:
        """Return w_i, so that the updates of a large model are added up as they arrive.

        Delete this method if you edit how :meth:`aggregate` uses the updates.
        """
        return {"delta": self.expected_weight(fed, reply, self.weighting)}
