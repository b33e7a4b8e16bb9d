"""SA-SRRW: a model walks over a graph, and avoids clients that it has visited often (Hu et al. 2024, arXiv 2401.09665).

Symbols     N: number of clients; F_i: mean loss of client i; Delta_i(y): what the local rule adds to a model y, with
            plain SGD -eta_l times the gradient over a mini-batch; X_n: the client that has the model after n steps;
            y_n: the model; x_n: weighted frequencies of the visits, N numbers with the sum 1; d: number of parameters
Objective   min_y 1/N sum_i F_i(y)
Next client X_{n+1} = j with the probability K_ij, which is proportional to P_ij x_n(j)^(-alpha), where i = X_n.
            P_ij = min(1 / degree_i, 1 / degree_j) for neighbours, and P_ii = 1 - sum_j P_ij: the Metropolis-Hastings
            walk, which visits all clients equally often.
Client      at j = X_{n+1}:  x_{n+1} = x_n + gamma (e_j - x_n), e_j the j-th unit vector, gamma = (n + 2)^(-a);
            y_{n+1} = y_n + beta Delta_j(y_n), beta = (n + 2)^(-b)
State       none on clients; d + N travel with the model
Traffic     d + N numbers from one client to the next per step, nothing if the model stays; nothing to or from a server
Defaults    alpha = 10, a = 0.8, b = 0.9 and one local step. With b > a, the variance of y falls with 1 / alpha^2 in
            the long run, with b = a more slowly, and with b < a not at all. ``strategy.alpha=0`` is the plain walk.
Departures  x_0 is uniform. If the next client is offline, the model waits for it. Clients without examples only pass
            the model on; such a visit counts as a step n. ``cohort`` updates make a round.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import Draw, Federation, Graph, LocalSGD, Reply, Ring, Strategy, Topology, check_number, only_uniform


def next_probabilities(adjacency: Any, client: int, visits: NDArray[np.float64], alpha: float) -> NDArray[np.float64]:
    """Return K_ij for all clients j, ``[N]``.

    Args:
        adjacency: whether two clients are neighbours, ``[N, N]``, as :meth:`fedsim.Topology.adjacency` returns it.
        client: i.
        visits: x, ``[N]``.
        alpha: how strongly the model avoids clients that it has visited often; with 0, K is P.
    """
    degree = adjacency.sum(axis=1)
    is_client = np.arange(len(degree)) == client
    p = (adjacency @ is_client.astype(np.float64)) / np.maximum(np.maximum(degree, degree[client]), 1)
    # Where P_ii is 0, an error of 1e-16 would allow the model to stay, and a large alpha could make this likely.
    p[client] = round(1 - p.sum(), 12)
    possible = p > 0
    logarithms = np.log(p[possible]) - alpha * np.log(visits[possible])
    k = np.zeros(len(p))
    k[possible] = np.exp(logarithms - logarithms.max())  # the largest is 1, so that no power overflows
    k /= k.sum()
    return k


def draw_client(probabilities: NDArray[np.float64], draw: Draw) -> int:
    """Return a random client with these probabilities."""
    cumulative = np.cumsum(probabilities)
    return int(np.searchsorted(cumulative, draw.uniform() * cumulative[-1]))


class SelfRepellentWalk(Strategy):
    """A single model that one client after another trains and sends to a neighbour.

    Args:
        topology: the graph of neighbours; a ring by default.
        alpha: how strongly the model avoids clients that it has visited often.
        visit_decay: a, exponent of the weight gamma of a visit, above 0.5.
        step_decay: b, exponent of the factor beta of a step, above 0.5.
        weighting: always uniform, because the model visits all clients equally often.
    """

    sends_to_peers = True
    has_server = False
    no_server_reason = "has no server"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        topology: Topology | None = None,
        alpha: float = 10.0,
        visit_decay: float = 0.8,
        step_decay: float = 0.9,
        weighting: str = "uniform",
    ) -> None:
        local = local if local is not None else LocalSGD()
        super().__init__(local.replace(steps=1 if local.steps is None else local.steps))
        topology = topology if topology is not None else Ring()
        self.topology = topology if hasattr(topology, "check") else Graph(topology)
        self.weighting = only_uniform(weighting, "the model visits all clients equally often")
        self.alpha = check_number("alpha", alpha, minimum=0, maximum=1000)
        self.visit_decay = check_number("visit_decay", visit_decay, above=0.5, maximum=1)
        self.step_decay = check_number("step_decay", step_decay, above=0.5, maximum=1)

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        self.topology.check(clients)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "selection": "because the model moves from neighbour to neighbour"}

    def start(self, fed: Federation) -> None:
        """Put the model on a random client X_0, and draw X_1."""
        self.visits = fed.model.new_full((fed.clients,), 1 / fed.clients, device="cpu")
        """x_n: how often the model was at each client, ``[N]``; recent visits count more."""
        self.steps = 0
        """n, the number of visits so far."""
        self.client = int(fed.rng("first client").integers(fed.clients))
        """The client that has the model. It is ``next`` as soon as the model has arrived there."""
        self.draw_next(fed)

    def draw_next(self, fed: Federation) -> None:
        """Draw X_{n+1}. If it is X_n, the model stays."""
        graph = self.topology.adjacency(fed.clients, fed.rng("topology", self.steps))
        k = next_probabilities(graph, self.client, self.visits.double().numpy(), self.alpha)
        self.next = draw_client(k, fed.rng("next client", self.steps))
        self.is_sent = False

    def schedule(self, fed: Federation) -> None:
        """Send the model to the next client, or let this client train it if it has examples."""
        while self.client == self.next and not fed.samples[self.client]:
            self.count_visit()
            self.draw_next(fed)
        if self.client != self.next:
            if not self.is_sent and fed.online[[self.client, self.next]].all():
                fed.send(self.client, self.next, tag=self.steps, model=fed.model, visits=self.visits)
                self.is_sent = True
        elif fed.online[self.client] and not fed.in_flight:
            fed.dispatch(self.client, transfer=False)

    def on_online(self, fed: Federation, client: int) -> None:
        """Let ``schedule`` send the model again to a client that was offline and may have missed it."""
        if client == self.next:
            self.is_sent = False

    def on_message(self, fed: Federation, src: int, dst: int, payload: Mapping[str, Tensor], tag: Any) -> None:
        """Note that the next client has the model now, unless this is an old copy that was sent a second time.

        The payload is not needed: the model is still that of the server.
        """
        if tag == self.steps:
            self.client = dst

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Compute x_{n+1} and y_{n+1}, and draw the next client."""
        self.count_visit()
        beta = (self.steps + 1) ** -self.step_decay
        fed.publish(fed.model + beta * reply["delta"], used=[reply])
        self.draw_next(fed)

    def count_visit(self) -> None:
        """Compute x_{n+1}."""
        self.steps += 1
        gamma = (self.steps + 1) ** -self.visit_decay
        self.visits = self.visits * (1 - gamma)
        self.visits[self.client] += gamma
