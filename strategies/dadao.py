"""DADAO: peers with gradients and gossip at random times, accelerated (Nabli, Oyallon 2023, arXiv 2208.00779).

Symbols     N: number of peers, which are clients without a server; F_i: mean loss of peer i, mu-strongly convex and
            L-smooth; nu = mu / 2; r = sqrt(nu / L); lambda: second smallest eigenvalue of the graph's Laplacian;
            R: largest effective resistance of an edge; d: number of parameters
Objective   min_x 1/N sum_i F_i(x); every peer i has its own model x_i
Peer i      has x, x~, y, y~, z and z~. Between events they follow
            x'  = r/8 (x~ - x)        y'  = r/4 (y~ - y)                      z'  = r/4 (z~ - z)
            x~' = r/8 (x - x~)        y~' = -1/(2 r) (y + z + nu x~)          z~' = r/8 (z - z~)
Gradients   every peer, at the events of a Poisson process with rate 1: u = grad F_i(x) - nu x - y~, and then
            x <- x - u / (4 L);  x~ <- x~ - u / (4 sqrt(nu L));  y~ <- y~ + (1 + r/4) u
Exchanges   every edge, at the events of a Poisson process with rate q = c sqrt(R / lambda): its ends i and j send each
            other y + z, and with the difference m_i = (y_i + z_i) - (y_j + z_j) = -m_j
            z <- z - m / 2;  z~ <- z~ - 2 m / (lambda q r)
State       6 d on every peer
Traffic     1 d in both directions of an edge per exchange; nothing to or from a server
Defaults    c = 1, as the theory demands: with c = 1/4 the method diverges. mu and L suit ``problem=quadratic``.
Departures  In the paper an event takes no time. Here a peer begins its next event when the last one has ended, and an
            exchange begins when both peers are free. If the devices are too slow for ``interval``, events are late, but
            every peer has them in the same order. So the models after an event do not depend on the devices.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    Peers,
    PlannedTask,
    Reply,
    SimulationError,
    Task,
    TensorSpec,
    Timer,
    Topology,
    Work,
    check_number,
)


@dataclass
class Gradient(LocalSGD):
    """Computes grad F_i(x) over all examples of the peer."""

    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"gradient": TensorSpec((layout.size,), layout.dtype)}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.over_all("gradient")]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        return {"gradient": ctx.grad(ctx.start)}


class DADAO(Peers):
    """Peers whose gradients and exchanges are the events of independent Poisson processes. N gradients are a round.

    The time of an event in these processes is the ``tag`` of its task in ``events`` and of its messages in ``links``.

    Args:
        strong_convexity: mu, smallest curvature of the loss of any peer.
        smoothness: L, largest curvature of the loss of any peer.
        communication: c, the frequency of gossip, relative to the one that the theory requires.
        interval: mean number of seconds between two gradients of a peer.

    Attributes:
        state: x, x~, y, y~, z and z~ of all peers, ``[clients, 6, d]``.
        last: time of the last event of each peer, ``[clients]``.
        ends: the two peers of each process, ``[processes, 2]``; equal for the gradients of a peer.
        rates: the rate of each process, ``[processes]``.
        due: time of the next event of each process, or of its current one, ``[processes]``.
        ready: whether this event may begin, ``[processes]``: it is due and has not begun.
    """

    clients_compute_model = True

    def __init__(
        self,
        topology: Topology | None = None,
        strong_convexity: float = 0.2,
        smoothness: float = 2.0,
        communication: float = 1.0,
        interval: float = 1.0,
        weighting: str = "uniform",
        eval_peers: str = "always",
    ) -> None:
        super().__init__(Gradient(), topology, weighting, eval_peers=eval_peers)
        self.strong_convexity = check_number("strong_convexity", strong_convexity, above=0)
        self.smoothness = check_number("smoothness", smoothness, minimum=self.strong_convexity)
        self.communication = check_number("communication", communication, above=0)
        self.interval = check_number("interval", interval, above=0, maximum=1e9)
        super().require_fixed_graph("its exchanges depend on the whole graph")

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 10  # the state, the model, and three vectors while an exchange begins

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # On a ring, the number of exchanges in a round grows with N^2.
        return {"problem": "quadratic", "clients": 10}

    @override
    def require_fixed_graph(self, because: str) -> None:
        raise ConfigError(f"compression: must be none with DADAO, {because}")

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        if clients < 2:
            raise ConfigError(f"clients={clients}: must be at least 2, DADAO needs neighbours")

    @override
    def check_federation(self, fed: Federation) -> None:
        from scipy.sparse.csgraph import connected_components

        if connected_components(self.topology.adjacency(fed.clients, fed.rng("topology")))[0] > 1:
            raise ConfigError(
                "topology: must be a connected graph with DADAO, or peers exchange without end; add edges"
            )
        if not fed.samples.all():
            raise ConfigError("clients: each needs examples with DADAO, or its loss is not strongly convex")
        if fed.layout.statistics:
            raise ConfigError("problem.buffers=average: DADAO exchanges no models; take local")

    @override
    def rounds(self, fed: Federation) -> int:
        return fed.updates // fed.clients

    def start(self, fed: Federation) -> None:
        """Set x = x~ to the initial model and all other vectors to 0, and draw the first event of each process."""
        super().start(fed)
        self.state = torch.stack([self.models, self.models, *[torch.zeros_like(self.models)] * 4], dim=1)
        neighbours = self.topology.adjacency(fed.clients, fed.rng("topology"))
        adjacency = (neighbours if isinstance(neighbours, np.ndarray) else neighbours.toarray()) != 0
        laplacian = np.diag(adjacency.sum(axis=1)) - adjacency.astype(np.float64)
        edges, inverse = np.argwhere(np.triu(adjacency)), np.linalg.pinv(laplacian)
        i, j = edges.T
        resistance = (inverse[i, i] + inverse[j, j] - 2 * inverse[i, j]).max()
        second_eigenvalue = np.linalg.eigvalsh(laplacian)[1]
        edge_rate = self.communication * math.sqrt(resistance / second_eigenvalue)

        nu = self.nu = self.strong_convexity / 2
        r = math.sqrt(nu / self.smoothness)
        self.gradient_steps = torch.tensor(
            [-1 / (4 * self.smoothness), -1 / (4 * math.sqrt(nu * self.smoothness)), 0, 1 + r / 4, 0, 0],
            dtype=torch.float64,
        )
        self.exchange_steps = torch.tensor(
            [0, 0, 0, 0, -1 / 2, -2 / (second_eigenvalue * edge_rate * r)], dtype=torch.float64
        )
        self.flow = torch.tensor(
            [
                [-r / 8, r / 8, 0, 0, 0, 0],
                [r / 8, -r / 8, 0, 0, 0, 0],
                [0, 0, -r / 4, r / 4, 0, 0],
                [0, -nu / (2 * r), -1 / (2 * r), 0, -1 / (2 * r), 0],
                [0, 0, 0, 0, -r / 4, r / 4],
                [0, 0, 0, 0, r / 8, -r / 8],
            ],
            dtype=torch.float64,
        )
        self.last = np.zeros(fed.clients)
        self.ends = np.concatenate([np.arange(fed.clients).repeat(2).reshape(-1, 2), edges])
        self.rates = np.append(np.ones(fed.clients), np.full(len(edges), edge_rate))
        self.events = np.zeros(len(self.ends), dtype=np.int64)
        self.due, self.ready = np.zeros(len(self.ends)), np.zeros(len(self.ends), dtype=np.bool_)
        for process in range(len(self.ends)):
            self.draw_event(fed, process)

    def draw_event(self, fed: Federation, process: int) -> None:
        """Draw the time of the next event of a process, and set a timer for it unless it is due already."""
        self.due[process] += fed.rng("event", process, self.events[process]).exponential() / self.rates[process]
        self.events[process] += 1
        seconds = self.due[process] * self.interval
        self.ready[process] = seconds <= fed.now
        if not self.ready[process]:
            fed.timer(seconds, process)

    def on_timer(self, fed: Federation, timer: Timer) -> None:
        """Let an event begin that is due."""
        self.ready[timer.tag] = True

    def schedule(self, fed: Federation) -> None:
        """Begin the events that are due, if their peers have no earlier ones left."""
        first = np.full(fed.clients, np.inf)
        np.minimum.at(first, self.ends, self.due[:, None])
        for process in np.flatnonzero(self.ready & (self.due[:, None] == first[self.ends]).all(axis=1)).tolist():
            self.ready[process] = False
            peers, time = self.ends[process], float(self.due[process])
            elapsed = torch.from_numpy(time - self.last[peers])
            flow = torch.linalg.matrix_exp(self.flow * elapsed[:, None, None])
            self.state[peers] = flow.to(self.state) @ self.state[peers]
            self.last[peers] = time
            i, j = peers.tolist()
            if i == j:
                fed.dispatch(i, start=self.state[i, 0], tag=time, transfer=False)
            else:  # each peer gets the difference from the other
                positions, weights = torch.tensor([[i, i, j, j], [i, j, i, j]]), torch.tensor([1.0, -1, -1, 1])
                difference = torch.sparse_coo_tensor(positions, weights, [fed.clients] * 2, check_invariants=True)
                fed.exchange(self.state[:, 2] + self.state[:, 4], difference, tag=time)

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """End a gradient event."""
        x, _, _, y_tilde, _, _ = self.state[reply.client]
        u = reply["gradient"] - self.nu * x - y_tilde
        self.state[reply.client] += self.gradient_steps.to(u)[:, None] * u
        self.models = self.state[:, 0].clone()
        fed.publish(self.models.mean(dim=0), used=[reply])
        self.draw_event(fed, reply.client)

    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        """End an exchange; ``vectors`` has m_i in row i."""
        process = int(np.flatnonzero(self.due == tag)[0])
        for peer in self.ends[process].tolist():
            self.state[peer] += self.exchange_steps.to(vectors)[:, None] * vectors[peer]
        self.draw_event(fed, process)

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """End the run, because a peer cannot go on without its gradient."""
        raise SimulationError(f"DADAO needs every gradient, but the task of client {task.client} was {why}")
