"""The self-repellent walk against the kernel of its paper and a plain loop."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest
from numpy.typing import NDArray
from support.graphs import DRAW, Bowls, simulate

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.strategies.sa_srrw import SelfRepellentWalk, next_probabilities
from fedsim.topology import (
    Grid,
    Ring,
)


def transitions(graph: NDArray[np.bool_], visits: NDArray[np.float64], alpha: float) -> NDArray[np.float64]:
    """The whole matrix K, by the formula of the paper."""
    nodes, degree = len(graph), graph.sum(axis=1)
    p = np.array([[graph[i, j] * min(1 / degree[i], 1 / degree[j]) for j in range(nodes)] for i in range(nodes)])
    p += np.diag(1 - p.sum(axis=1)).round(12)
    k = p * (visits * nodes) ** -alpha
    return k / k.sum(axis=1, keepdims=True)


@pytest.mark.parametrize("alpha", [0, 1, 20])
def test_the_next_client_is_drawn_by_the_kernel_of_the_paper(alpha: float) -> None:
    graph, visits = Grid().adjacency(10, DRAW), np.arange(1, 11) / 55
    k = transitions(graph, visits, alpha)
    for client in range(10):
        np.testing.assert_allclose(next_probabilities(graph, client, visits, alpha), k[client], rtol=0, atol=1e-12)
    if alpha == 0:  # the plain walk visits all clients equally often
        np.testing.assert_allclose(k, k.T, atol=1e-12)
    # Closed form: if x stays the same, the model is at client i in a share of the steps that is proportional to
    # sum_j P_ij (x_i x_j)^-alpha.
    pairs = transitions(graph, np.full(10, 0.1), 0) * np.outer(visits, visits) ** -alpha
    share = pairs.sum(axis=1) / pairs.sum()
    np.testing.assert_allclose(share @ k, share, rtol=1e-12)


def test_a_model_walks_as_in_a_plain_loop() -> None:
    nodes, steps, alpha = 10, 150, 3.0
    strategy, bowls = SelfRepellentWalk(fedsim.LocalSGD(lr=0.8), Grid(), alpha), Bowls(nodes)
    run = simulate(strategy, nodes, steps, cohort=1, eval_every=steps)
    graph, visits, x, path = Grid().adjacency(nodes, DRAW), np.full(nodes, 1 / nodes), np.zeros(5), []
    client = first = int(Randomness(0)("strategy: first client").integers(nodes))
    for n in range(steps):
        cumulative = transitions(graph, visits, alpha)[client].cumsum()
        client = int((cumulative < Randomness(0)("strategy: next client", n).uniform()).sum())
        visits = visits + (n + 2) ** -0.8 * (np.eye(nodes)[client] - visits)
        x = x - (n + 2) ** -0.9 * 0.8 * bowls.a[client] * (x - bowls.b[client])
        path.append(client)
    assert run.events.client[run.events.outcome == "applied"].tolist() == path
    np.testing.assert_allclose(run.model["x"], x, rtol=0, atol=1e-12)
    moves = sum(one != other for one, other in pairwise([first, *path]))
    arrived = run.links[run.links.arrived.notna()]
    assert len(arrived) == moves
    assert set(arrived.bytes) == {(5 + nodes) * 8}
    assert run.summary["up_bytes"] == moves * (5 + nodes) * 8


def test_a_model_that_avoids_visited_clients_is_nearer_to_the_optimum() -> None:
    """The squared distance falls with alpha, and most if steps shrink faster than the weights of visits."""

    def error(alpha: float, step_decay: float) -> float:
        walk = SelfRepellentWalk(fedsim.LocalSGD(lr=1.0), Ring(), alpha, 0.8, step_decay)
        return float(simulate(walk, 8, 800, cohort=1, eval_every=10).metrics.distance.iloc[40:].mean())

    gains = []
    for step_decay in (0.9, 0.8, 0.6):
        gains.append(error(0, step_decay) / error(10, step_decay))
    assert gains[0] > gains[1] > gains[2] > 1.5
