"""A graph of peers that is given as a NetworkX graph or as a matrix."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_bool
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Draw
from fedsim.core.spellings import in_order, warn_of_similar_names
from fedsim.data.hashing import content_sha256
from fedsim.devices.names import ClientNames, positions_of
from fedsim.topology import (
    MAXIMUM_DENSE,
    UNUSED_WEIGHTS,
    Adjacency,
    Pull,
    Topology,
    _graph,
    equal_shares,
    has_unit_columns,
)

ROUNDING = 0.02
"""How far from 1 the sum of a row of rounded mixing weights may be."""


class Graph(Topology):
    """A fixed graph: a NetworkX graph, an adjacency matrix, or a mixing matrix, whose rows sum to 1.

    A mixing matrix keeps its weights. Otherwise edges hold in both directions, and get Metropolis weights. Nodes are
    the clients with the same names in the data or in the partition's file, or else the clients from 0 in the sorted
    order of the nodes.

    Args:
        graph: the graph, or the matrix as an array, a tensor, a sparse matrix, a data frame or lists.
        name: name of the graph in messages.
        directed: keep the directions of the edges, for methods such as push-sum. The entry ``[i, j]`` of a matrix is an
            edge from ``j`` to ``i``, and the columns of a mixing matrix sum to 1. Without weights, each peer divides
            its vector equally among itself and its receivers.
    """

    _client_names: tuple[str, ...] | None = None
    _has_directed_edges = False

    def __init__(self, graph: Any, name: str = "topology", directed: bool = False) -> None:
        import networkx as nx

        self._where = name
        self._has_directed_edges = check_bool("directed", directed)
        read = _of_networkx if isinstance(graph, nx.Graph) else _of_matrix
        self._nodes, self._pairs, self._weights = read(name, graph, directed)
        warn_of_similar_names(name, self._nodes)
        self.sha256 = content_sha256(self._nodes, self._pairs, self._weights)
        self._edges: NDArray[np.int64] | None = None

    def use_client_names(self, names: ClientNames) -> None:
        """Let the graph name peers as the data do."""
        self._client_names, self._edges = names(), None

    def is_numbered(self) -> bool:
        """Return whether nodes become clients by their order, and not by their names in the data."""
        return self._client_names is None or sorted(positions_of(self._nodes, self._client_names)) != list(
            range(len(self._nodes))
        )

    @override
    def check(self, peers: int) -> None:
        self._edges_of(peers)

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        if self._weights is not None:
            warn_once(f"{self._where}: this method uses only the edges of the mixing matrix, and not its weights")
        return _graph(peers, *self._edges_of(peers).T)

    @override
    def mixing_matrix(self, peers: int, draw: Draw, round: int = 0) -> Tensor:
        if self._weights is None:
            if self._has_directed_edges:
                return equal_shares(peers, *self._edges_of(peers).T)
            return super().mixing_matrix(peers, draw, round)
        indices, values = torch.tensor(self._edges_of(peers).T), torch.tensor(self._weights)
        if self._has_directed_edges:
            indices = indices.flip(0)  # the sender of an edge has the column
        weights = torch.sparse_coo_tensor(indices, values, (peers, peers), check_invariants=True).coalesce()
        return weights if peers > MAXIMUM_DENSE else weights.to_dense()

    def _edges_of(self, peers: int) -> NDArray[np.int64]:
        """Return the two peers of each edge, ``[edges, 2]``."""
        if peers != (count := len(self._nodes)):
            raise ConfigError(f"{self._where}: has {count} peers, but clients={peers}; set clients={count}")
        if self._edges is None:
            self._edges = np.array(self._peer_of_node())[self._pairs]
            warn_of_parts(self._where, peers, self._edges, self._has_directed_edges)
        return self._edges

    def _peer_of_node(self) -> list[int]:
        found = positions_of(self._nodes, self._client_names or ())
        if not self.is_numbered():
            return found
        if max(found) >= 0 and not all(map(str.isdecimal, self._nodes)):
            node = self._nodes[int(np.argmin(found))]
            raise ConfigError(f"{self._where}: the node {node[:60]!r} is no client of this run; name it as the data do")
        return positions_of(self._nodes, in_order(self._nodes))


def as_topology(topology: Any, directed: bool = False) -> Any:
    """Return the argument ``topology`` of a strategy, with a :class:`Graph` in place of a graph or a matrix."""
    if hasattr(topology, "check") and not isinstance(topology, type):
        return topology
    return Graph(topology, directed=directed)


def warn_of_parts(where: str, peers: int, edges: NDArray[np.int64], directed: bool = False) -> None:
    """Warn if the graph with ``edges [edges, 2]`` is not connected."""
    from scipy.sparse import coo_array, csgraph

    graph = coo_array((np.ones(len(edges)), (edges[:, 0], edges[:, 1])), shape=(peers, peers))
    if (parts := csgraph.connected_components(graph, directed=False)[0]) > 1:
        warn_once(f"{where}: the graph has {parts} parts without an edge between them, so peers never agree")
    elif directed and csgraph.connected_components(graph, connection="strong")[0] > 1:
        warn_once(f"{where}: the graph is not strongly connected, so some peers lose all their mass; add edges to them")


def with_unit_columns(topology: Any, matrix: Tensor) -> Tensor:
    """Return a topology's matrix for a method whose columns sum to 1. Weights that the user has given are kept."""
    has_own_weights = type(topology).mixing_matrix not in (Topology.mixing_matrix, Pull.mixing_matrix)
    if has_own_weights or has_unit_columns(matrix):
        return matrix
    dst, src = matrix.to_sparse().coalesce().indices().numpy()
    return equal_shares(len(matrix), src, dst)


def check_mixing(topology: Any, matrix: Tensor) -> None:
    """Warn if a gossip step with a topology's matrix forms no means."""
    if not isinstance(matrix, Tensor) or matrix.ndim != 2:
        raise ConfigError(f"topology={type(topology).__name__}: mixing_matrix() must return a tensor [peers, peers]")
    where, rows = f"topology={type(topology).__name__}", matrix.sum(dim=1).to_dense()
    if not rows.isfinite().all():
        raise ConfigError(f"{where}: the mixing matrix has weights that are not finite; does a peer lack neighbours?")
    if (rows - 1).abs().max() > 1e-5:
        warn_once(
            f"{where}: rows of the mixing matrix do not sum to 1, so each gossip step scales the models; for a method "
            "such as push-sum, set mixing_columns_sum_to_one = True in its class"
        )
    elif not getattr(topology, "changes", False) and (matrix.sum(dim=0).to_dense() - 1).abs().max() > ROUNDING:
        warn_once(f"{where}: columns of the mixing matrix do not sum to 1, so some peers count more than others")


_Content = tuple[tuple[str, ...], NDArray[np.int64], NDArray[np.float64] | None]
"""The names of the nodes, the positions of the two nodes of each edge, and any mixing weights of the edges.
A directed edge begins with its sender."""


def _of_networkx(where: str, graph: Any, directed: bool) -> _Content:
    nodes = in_order(_names(where, list(graph)))
    position = {name: at for at, name in enumerate(nodes)}
    if directed:
        graph = graph.to_directed(as_view=True)
    elif graph.is_directed() and not all(graph.has_edge(other, one) for one, other in graph.edges()):
        warn_once(f"{where}: the graph is directed, but its edges are used in both directions")
    if any(weight != 1 for *_, weight in graph.edges(data="weight", default=1)):
        warn_once(f"{where}: {UNUSED_WEIGHTS}")
    pairs = np.array([[position[str(each)] for each in edge] for edge in graph.edges()], dtype=np.int64).reshape(-1, 2)
    if not directed:
        pairs = np.sort(pairs)
    return nodes, np.unique(pairs, axis=0), None


def _of_matrix(where: str, given: Any, directed: bool) -> _Content:
    from scipy.sparse import coo_array

    values = _as_square(where, given)
    nodes = _names(where, getattr(given, "columns", range(values.shape[0])))
    if hasattr(given, "columns") and tuple(map(str, given.index)) not in (nodes, _names(where, range(len(nodes)))):
        raise ConfigError(f"{where}: the matrix must have the same names for rows and columns, in the same order")
    matrix = coo_array(values.T if directed else values, dtype=np.float64, copy=True)
    matrix.sum_duplicates()
    matrix.eliminate_zeros()
    pairs, weights = np.stack(matrix.coords, axis=1).astype(np.int64), _mixing_weights(where, matrix, directed)
    if directed or weights is not None:
        return nodes, pairs, weights
    if ((matrix != 0) != (matrix.T != 0)).nnz:
        warn_once(f"{where}: the matrix is not symmetric, but its edges are used in both directions")
    return nodes, np.unique(np.sort(pairs), axis=0), None


def _as_square(where: str, given: Any) -> Any:
    """Return a square matrix as an array of NumPy or SciPy, and reject anything else."""
    from scipy.sparse import issparse

    values = given.detach().cpu().to_dense() if isinstance(given, Tensor) else given
    try:
        values = values if issparse(values) else np.asarray(values, dtype=np.float64)
    except (TypeError, ValueError):
        values = np.zeros(())
    if values.ndim != 2 or values.shape[0] != values.shape[1]:
        what = f"has the shape {list(values.shape)}, but " if values.ndim else ""
        key = where if values.ndim else f"{where}={given!r:.60}"
        raise ConfigError(f"{key}: {what}must be a Topology object, a NetworkX graph or a square matrix")
    return values


def _mixing_weights(where: str, matrix: Any, directed: bool) -> Any:
    """Return the weight of each entry of a sparse mixing matrix; None for an adjacency matrix.

    A ``directed`` one must be transposed, so that its rows sum to 1.
    """
    weights, sums = matrix.data, matrix.sum(axis=1)
    if (weights == 1).all():
        return None
    line, errors = "column" if directed else "row", np.abs(sums - 1)
    if errors.max() <= ROUNDING:
        if errors.max() > 1e-5:
            warn_once(f"{where}: each {line} of the mixing matrix is divided by its sum, which is not exactly 1")
        return weights if errors.max() < 1e-12 else weights / sums[matrix.coords[0]]
    if not directed and matrix.diagonal().any() and np.abs(matrix.sum(axis=0) - 1).max() <= ROUNDING:
        raise ConfigError(
            f"{where}: the columns of the matrix sum to 1, but its rows do not; transpose it, or set "
            "topology.directed=true for a method such as push-sum"
        )
    if matrix.diagonal().any() or not (np.isfinite(weights) & (weights > 0)).all():
        raise ConfigError(
            f"{where}: {line} {errors.argmax() + 1} of the matrix sums to {sums[errors.argmax()]:.4g}; give a "
            f"mixing matrix, whose {line}s sum to 1, or an adjacency matrix of 0 and 1"
        )
    warn_once(f"{where}: is no mixing matrix, whose {line}s sum to 1, so {UNUSED_WEIGHTS}")
    return None


def _names(where: str, nodes: Sequence[Any]) -> tuple[str, ...]:
    names = tuple(map(str, nodes))
    if not names or len(set(names)) < len(names):
        raise ConfigError(f"{where}: must have nodes, each with a name of its own")
    return names
