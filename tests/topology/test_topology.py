"""Graphs, their mixing matrices, pulls, and means that keep the variance."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.graphs import DRAW, GRAPHS, NAMES

from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.topology import (
    Exponential,
    Full,
    Grid,
    Pull,
    Random,
    Ring,
    RisingPull,
    Topology,
    metropolis,
    mix,
    mix_with_variance,
    second_eigenvalue,
)


def neighbours(graph: Topology, nodes: int) -> list[set[int]]:
    return [set(np.flatnonzero(row).tolist()) for row in graph.adjacency(nodes, DRAW)]


def test_who_is_a_neighbour_of_whom() -> None:
    assert neighbours(Ring(), 5) == [{1, 4}, {0, 2}, {1, 3}, {2, 4}, {0, 3}]
    # 0 1 2 3
    # 4 5 6 7
    # 8 9
    grid = [{1, 4}, {0, 2, 5}, {1, 3, 6}, {2, 7}, {0, 5, 8}, {1, 4, 6, 9}, {2, 5, 7}, {3, 6}, {4, 9}, {5, 8}]
    assert neighbours(Grid(), 10) == grid
    assert neighbours(Exponential(), 16)[0] == {1, 2, 4, 8, 12, 14, 15}
    assert neighbours(Exponential(), 9)[3] == {4, 5, 7, 2, 1, 8}  # + 8 is - 1
    assert neighbours(Full(), 4)[2] == {0, 1, 3}
    for graph in GRAPHS:
        assert neighbours(graph, 1) == [set()]
        assert neighbours(graph, 2) == [{1}, {0}]


def test_random_graphs_are_connected_have_their_degree_and_are_new_at_every_step() -> None:
    for degree in (1, 2, 3, 4, 7):
        steps = [Random(degree).adjacency(50, Randomness(1)("graph", step)) for step in range(20)]
        counts = np.array([graph.sum(axis=1) for graph in steps])
        assert counts.max() <= degree
        assert counts.mean() > 0.9 * degree  # two cycles share an edge now and then
        assert len({graph.tobytes() for graph in steps}) == 20
        if degree > 1:
            walks = [np.linalg.matrix_power(graph + np.eye(50), 50) for graph in steps]
            assert all((each > 0).all() for each in walks)
    assert (Random(1).adjacency(50, DRAW).sum(axis=1) == 1).all()
    odd = Random(1).adjacency(51, DRAW).sum(axis=1)
    assert sorted(odd.tolist()) == [0] + [1] * 50


@pytest.mark.parametrize("graph", GRAPHS, ids=NAMES)
@pytest.mark.parametrize("nodes", [1, 2, 3, 7, 16, 30])
def test_mixing_matrices_are_symmetric_doubly_stochastic_and_positive_on_edges_only(
    graph: Topology, nodes: int
) -> None:
    weights = graph.mixing_matrix(nodes, DRAW).numpy()
    edges = graph.adjacency(nodes, DRAW)
    assert (weights == weights.T).all()
    np.testing.assert_allclose(weights.sum(axis=0), 1, atol=1e-15)
    assert (np.diag(weights) > 0).all()
    assert ((weights > 0) == edges | np.eye(nodes, dtype=bool)).all()
    degree = edges.sum(axis=1)
    for i, j in zip(*np.nonzero(edges), strict=True):
        assert weights[i, j] == 1 / (1 + max(degree[i], degree[j]))


def test_second_eigenvalues_in_closed_form() -> None:
    for nodes in (3, 8, 25):
        wave = 1 / 3 + 2 / 3 * np.cos(2 * np.pi * np.arange(1, nodes) / nodes)
        assert second_eigenvalue(Ring().mixing_matrix(nodes, DRAW)) == pytest.approx(np.abs(wave).max(), abs=1e-12)
    assert second_eigenvalue(Full().mixing_matrix(9, DRAW)) == pytest.approx(0, abs=1e-12)
    k = np.arange(1, 16)  # neighbours of 16 nodes at 1, 2, 4 to both sides, and at 8
    wave = sum(2 * np.cos(2 * np.pi * k * distance / 16) for distance in (1, 2, 4)) + np.cos(np.pi * k)
    assert second_eigenvalue(Exponential().mixing_matrix(16, DRAW)) == pytest.approx(np.abs((1 + wave) / 8).max())
    path = metropolis(np.array([[False, True, False], [True, False, True], [False, True, False]]))
    # rows (2 1 0), (1 1 1), (0 1 2) over 3: eigenvalues 1, 2/3, 0
    assert second_eigenvalue(path) == pytest.approx(2 / 3)
    assert second_eigenvalue(torch.ones(1, 1)) == 0


def test_a_pull_is_the_plain_mean_with_random_other_models(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [Pull(2.3).mixing_matrix(12, Randomness(1)("graph", step)).numpy() for step in range(200)]
    taken = np.array([np.count_nonzero(each, axis=1) - 1 for each in steps])
    assert taken.mean() == pytest.approx(2.3, abs=0.03)  # three standard deviations
    for each in steps:
        assert (np.diag(each) > 0).all()
        assert {*each[each > 0].tolist()} <= {1 / 3, 1 / 4}
        np.testing.assert_allclose(each.sum(axis=1), 1, atol=1e-15)
    assert (np.sum(steps, axis=0) > 0).all()
    assert (Pull(11).mixing_matrix(12, DRAW).numpy() == 1 / 12).all()
    assert (Pull(0).mixing_matrix(12, DRAW).numpy() == np.eye(12)).all()
    monkeypatch.setattr("fedsim.topology.MAXIMUM_DENSE", 11)
    sparse = Pull(2.3).mixing_matrix(12, Randomness(1)("graph", 0))
    assert sparse.is_sparse
    assert (sparse.to_dense().numpy() == steps[0]).all()


def test_a_rising_pull_follows_its_schedule() -> None:
    linear, cosine = RisingPull(8, 1.0, 9.0), RisingPull(8, 1.0, shape="cosine")
    assert [linear.rate_in(t, 30) for t in (0, 2, 4, 8, 9)] == [1, 3, 5, 9, 9]
    assert [cosine.rate_in(t, 10) for t in (0, 4, 8)] == pytest.approx([1, 5, 9])
    assert cosine.rate_in(2, 10) == pytest.approx(9 - 4 * (1 + np.sqrt(0.5)))
    assert (linear.mixing_matrix(10, DRAW, 8).numpy() == 0.1).all()


def test_the_mean_of_unlike_matrices_keeps_their_variance() -> None:
    layout = Layout(("w", "b"), ((100, 50), (100,)), torch.float64)
    xavier = torch.from_numpy(Randomness(1)("xavier", np.arange(16)).normal(5100)) * (2 / 150) ** 0.5
    for weights in (Full().mixing_matrix(16, DRAW), Full().mixing_matrix(16, DRAW).to_sparse()):
        plain, kept = mix(weights, xavier), mix_with_variance(weights, xavier, layout)
        before = xavier[:, :5000].var(dim=1, correction=0).mean()
        assert plain[0, :5000].var() / before == pytest.approx(1 / 16, rel=0.05)
        torch.testing.assert_close(kept[:, :5000].var(dim=1, correction=0), before.expand(16), rtol=1e-12, atol=0)
        assert torch.equal(kept[:, 5000:], plain[:, 5000:])  # no correction of vectors
    equal = xavier[:1].expand(16, -1)
    torch.testing.assert_close(mix_with_variance(weights, equal, layout), equal, rtol=0, atol=1e-14)
    assert not mix_with_variance(weights, 0 * equal, layout).any()
