"""Graphs of peers that exchange models, and the weights with which neighbours mix their models.

Peers are clients in a run without a server. In a gossip step, each peer mixes its model with those of its neighbours:
the models ``X [n, d]`` of ``n`` peers become ``W X``. For every pair of neighbours ``i, j``, the mixing matrix
``W [n, n]`` has the weight ``1 / (1 + max(degree_i, degree_j))``. The rest of each row is on the diagonal. Rows and
columns sum to 1, so a step does not change the mean of all models. The distance of the models from their mean is
multiplied by at most :func:`second_eigenvalue`. Only :class:`Pull` and directed graphs have other weights.

Sources: Xiao, Boyd and Lall 2005 for the weights, which are named after Metropolis; arXiv 2302.04083 for the graphs.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_choice, check_int, check_number, check_optional_number
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Draw
from fedsim.core.settings.arguments import Recorded
from fedsim.core.tensors.device_copies import moved
from fedsim.core.vectors import Layout, column_blocks, widened
from fedsim.optimizers import CosineDecay, LinearDecay

if TYPE_CHECKING:
    from scipy.sparse import coo_array

Adjacency: TypeAlias = "NDArray[np.bool_] | coo_array"
"""Whether two peers are neighbours, ``[n, n]``. Symmetric, and False on the diagonal. Large graphs have sparse
matrices."""

MAXIMUM_DENSE = 2048
"""Maximum number of peers with dense matrices. Up to this size, they are as fast as sparse ones and take 32 MB."""

UNUSED_WEIGHTS = "the weights of the edges are not used, but follow from the numbers of neighbours"

KERNEL_COLUMNS = 48
"""The largest number of columns that the kernels of matrix products compute together."""


class Topology(Recorded, ABC):
    """A graph of neighbours for any number of peers, either fixed or drawn again for every gossip step."""

    changes: ClassVar[bool] = False
    """Whether peers get new neighbours during a run."""

    def mixing_matrix(self, peers: int, draw: Draw, round: int = 0) -> Tensor:
        """Return the mixing matrix ``[peers, peers]`` in float64. It is sparse if :meth:`adjacency` is sparse.

        Args:
            peers: number of peers, at least 1.
            draw: random numbers of this gossip step, for random graphs.
            round: number of completed rounds, for graphs that change in the course of a run.
        """
        return metropolis(self.adjacency(peers, draw))

    def check(self, peers: int) -> None:
        """Reject settings that are impossible with this number of peers.

        Raises:
            ConfigError: if there is such a setting; the message names it.
        """

    @abstractmethod
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        """Return which peers are neighbours. Arguments are those of :meth:`mixing_matrix`."""


def metropolis(adjacency: Adjacency) -> Tensor:
    """Return the mixing matrix ``[n, n]`` with Metropolis weights in float64; see the top of this module."""
    if hasattr(adjacency, "tocoo"):
        return _sparse_metropolis(adjacency.tocoo())
    adjacency = _are_edges(np.asarray(adjacency))
    np.fill_diagonal(adjacency, False)  # a peer is no neighbour of itself
    degree = adjacency.sum(axis=1)
    weights = np.where(adjacency, 1.0 / (1.0 + np.maximum(degree[:, None], degree[None, :])), 0.0)
    np.fill_diagonal(weights, 1.0 - weights.sum(axis=1))
    return torch.from_numpy(weights)


def _are_edges(entries: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which entries of an adjacency matrix are edges. A user's matrix may have weights."""
    if entries.dtype != np.bool_:
        if entries.dtype.kind not in "fiu" or not (np.isfinite(entries) & (entries >= 0)).all():
            raise ConfigError("topology: adjacency() must return a matrix with 1 for neighbours, and otherwise 0")
        if not np.isin(entries, (0, 1)).all():
            warn_once(f"topology: {UNUSED_WEIGHTS}; for weights of your own, override mixing_matrix()")
    return entries.astype(np.bool_)


def _sparse_metropolis(adjacency: coo_array) -> Tensor:
    """Return the same matrix as :func:`metropolis`, without memory for the pairs that are not neighbours."""
    (rows, columns), peers = adjacency.coords, np.arange(adjacency.shape[0])
    is_edge = _are_edges(adjacency.data) & (rows != columns)
    rows, columns = rows[is_edge], columns[is_edge]
    degree = np.bincount(rows, minlength=len(peers))
    weights = 1.0 / (1.0 + np.maximum(degree[rows], degree[columns]))
    diagonal = 1.0 - np.bincount(rows, weights, minlength=len(peers))
    indices = np.stack([np.concatenate([rows, peers]), np.concatenate([columns, peers])])
    values = torch.from_numpy(np.concatenate([weights, diagonal]))
    return torch.sparse_coo_tensor(torch.from_numpy(indices), values, check_invariants=True).coalesce()


def equal_shares(peers: int, src: NDArray[np.int64], dst: NDArray[np.int64]) -> Tensor:
    """Return the mixing matrix in which each peer divides its vector equally among itself and its receivers.

    The edges lead from ``src[i]`` to ``dst[i]``, and may repeat. The columns of the result sum to 1.
    """
    ids = np.arange(peers)
    rows, columns = np.divmod(np.union1d(dst * peers + src, ids * peers + ids), peers)
    indices = torch.from_numpy(np.stack([rows, columns]))
    values = torch.from_numpy(1.0 / np.bincount(columns)[columns])
    weights = torch.sparse_coo_tensor(indices, values, (peers, peers), check_invariants=True).coalesce()
    return weights if peers > MAXIMUM_DENSE else weights.to_dense()


def has_unit_columns(mixing_matrix: Tensor) -> bool:
    """Return whether all columns sum to 1, up to the rounding of float32."""
    return bool((mixing_matrix.double().sum(dim=0).to_dense() - 1).abs().max() <= 1e-5)


def mix(mixing_matrix: Tensor, models: Tensor, *, in_place: bool = False) -> Tensor:
    """Return ``mixing_matrix @ models``, also for a sparse matrix; computed in float32 or better.

    With ``in_place``, the result overwrites ``models [n, d]`` block by block, unless this would change its last bits.
    """
    if not models.is_cpu:
        return _mix_on_gpu(mixing_matrix, models, in_place)
    if in_place and rounds_all_columns_alike(mixing_matrix, models.dtype):
        for block in column_blocks(models):
            block.copy_(mix(mixing_matrix, block))
        return models
    wide = widened(models)
    weights = mixing_matrix.to(wide.dtype)
    mixed: Tensor = torch.sparse.mm(weights, wide) if weights.is_sparse else weights @ wide
    return mixed.to(models.dtype)


def _mix_on_gpu(mixing_matrix: Tensor, models: Tensor, in_place: bool) -> Tensor:
    """Return :func:`mix` by a few large products, which are the same with and without ``in_place``."""
    dtype = torch.promote_types(models.dtype, torch.float32)
    if torch.backends.cuda.matmul.fp32_precision == "tf32":  # it would round the models to 11 bits in every step
        dtype = torch.float64
    if mixing_matrix.is_sparse:
        product = _sparse_product(mixing_matrix.cpu().to(dtype), models.device)
    else:
        product = moved(mixing_matrix.to(dtype), models.device).matmul
    mixed = models if in_place else torch.empty_like(models)
    for block, result in zip(column_blocks(models), column_blocks(mixed), strict=True):
        result.copy_(product(block.to(dtype)))
    return mixed


def _sparse_product(mixing_matrix: Tensor, device: torch.device) -> Callable[[Tensor], Tensor]:
    """Return the function that multiplies a stack on a GPU by a sparse matrix.

    A GPU's own sparse product adds in any order. This one adds the first entry of each row, then the second, and so on.
    """
    matrix = mixing_matrix.coalesce()
    rows = matrix.indices()[0]
    places_in_rows = torch.arange(len(rows)) - torch.searchsorted(rows, rows)
    order, counts = places_in_rows.argsort(stable=True), places_in_rows.bincount().tolist()
    indices, weights = moved(matrix.indices()[:, order], device), moved(matrix.values()[order], device)
    terms = list(zip(torch.split(indices, counts, dim=1), torch.split(weights, counts), strict=True))

    def product(models: Tensor) -> Tensor:
        total = torch.zeros_like(models)
        for (receivers, senders), weight in terms:
            total.index_copy_(0, receivers, total[receivers].addcmul_(weight[:, None], models[senders]))
        return total

    return product


def rounds_all_columns_alike(mixing_matrix: Tensor, dtype: torch.dtype) -> bool:
    """Return whether the bits of a column of :func:`mix` are the same if it is among the last ones of a product.

    They are with MKL on AVX-512. On AVX2, MKL sums the last columns of its own blocks in another order.
    """
    generator = torch.Generator().manual_seed(0)
    models = widened(torch.rand(len(mixing_matrix), 2 * KERNEL_COLUMNS, dtype=dtype, generator=generator))
    whole, widths = mix(mixing_matrix, models), range(KERNEL_COLUMNS, 2 * KERNEL_COLUMNS)
    return all(mix(mixing_matrix, models[:, :width]).equal(whole[:, :width]) for width in widths)


def mix_with_variance(mixing_matrix: Tensor, models: Tensor, layout: Layout, *, in_place: bool = False) -> Tensor:
    """Return ``mixing_matrix @ models``, with weight matrices of the same variance as before.

    The mean of ``n`` uncorrelated weight matrices has only ``1 / n`` of their variance. Here the items of each tensor
    with two or more dimensions are stretched around their mean, until their variance is the weighted mean of the
    variances in ``models [n, d]``. With ``in_place``, these may be overwritten. Source: arXiv 2404.04616.
    """
    dtype, models = models.dtype, widened(models)
    ends = pairwise(accumulate(map(math.prod, layout.shapes), initial=0))
    matrices = [slice(*each) for each, shape in zip(ends, layout.shapes, strict=True) if len(shape) > 1]
    variances = [mix(mixing_matrix, models[:, each].var(dim=1, correction=0, keepdim=True)) for each in matrices]
    mixed = mix(mixing_matrix, models, in_place=in_place)
    for columns, wanted in zip(matrices, variances, strict=True):
        a = mixed[:, columns]
        variance, mean = torch.var_mean(a, dim=1, correction=0, keepdim=True)
        a.sub_(mean).mul_(torch.where(variance > 0, wanted / variance, 1.0).sqrt()).add_(mean)
    return mixed.to(dtype)


def second_eigenvalue(mixing_matrix: Tensor) -> float:
    """Return the second largest absolute eigenvalue of a symmetric mixing matrix.

    The result is 0 for a complete graph, in which all peers have the mean after one gossip step, and 1 for a graph that
    is not connected.
    """
    if len(mixing_matrix) == 1:
        return 0.0
    eigenvalues = torch.linalg.eigvalsh(mixing_matrix.to_dense().double())  # ascending; the last one is 1
    return float(eigenvalues[:-1].abs().max())


class Ring(Topology):
    """A ring: peer ``i`` has the neighbours ``i - 1`` and ``i + 1`` modulo ``peers``."""

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        return _circulant(peers, [1])


class Line(Topology):
    """A line: peer ``i`` has the neighbours ``i - 1`` and ``i + 1``, as far as they exist."""

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        return _graph(peers, np.arange(peers - 1), np.arange(1, peers))


class Star(Topology):
    """A star: peer 0 is the only neighbour of all other peers."""

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        return _graph(peers, np.zeros(peers - 1, dtype=np.int64), np.arange(1, peers))


class Grid(Topology):
    """A grid with ``ceil(sqrt(n))`` columns. Each peer has up to four neighbours, and the last row may be shorter."""

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        columns = math.isqrt(peers - 1) + 1
        ids = np.arange(peers)
        right = ids[(ids % columns < columns - 1) & (ids + 1 < peers)]
        below = ids[ids + columns < peers]
        return _graph(peers, np.concatenate([right, below]), np.concatenate([right + 1, below + columns]))


class Exponential(Topology):
    """A ring in which each peer has neighbours at the distances 1, 2, 4, 8, ... in both directions."""

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        return _circulant(peers, [2**k for k in range((peers - 1).bit_length())])


class Full(Topology):
    """A complete graph: all peers are neighbours, and have the mean of all models after one gossip step."""

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        return ~np.eye(peers, dtype=np.bool_)


class Random(Topology):
    """New random neighbours in every gossip step.

    The graph consists of ``degree // 2`` random cycles through all peers. If ``degree`` is odd, random pairs of
    peers are added. With ``degree=1`` there are only these pairs, so the graph of a single step is not connected.

    Args:
        degree: number of neighbours of each peer. Some peers have fewer neighbours, because cycles may share edges.

    Raises:
        ConfigError: if ``degree`` is below 1.
    """

    changes = True

    def __init__(self, degree: int = 4) -> None:
        self.degree = check_int("degree", degree, minimum=1)

    @override
    def check(self, peers: int) -> None:
        if self.degree >= peers > 1:
            raise ConfigError(f"topology.degree={self.degree}: must be below clients={peers}, or take topology=full")

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        cycles, is_odd = divmod(self.degree, 2)
        orders = np.argsort(draw.words((cycles + is_odd, peers)), axis=1)  # each row is a random order of all peers
        src, dst = orders[:cycles].ravel(), np.roll(orders[:cycles], -1, axis=1).ravel()
        if is_odd:
            pairs = orders[-1, : peers // 2 * 2].reshape(-1, 2)
            src, dst = np.concatenate([src, pairs[:, 0]]), np.concatenate([dst, pairs[:, 1]])
        return _graph(peers, src, dst)


class Pull(Full):
    """In every gossip step, each peer takes the models of ``rate`` random peers, and forms the plain mean with its own.

    If ``rate`` is not a whole number, some peers take one model more than others. The peers whose models are taken do
    not change, so a gossip step changes the mean of all models a little. Source: arXiv 2507.06542.

    Args:
        rate: mean number of models that a peer takes; with 0, peers only train.
    """

    changes = True

    def __init__(self, rate: float = 0.2) -> None:
        self.rate = check_number("rate", rate, minimum=0)

    @override
    def check(self, peers: int) -> None:
        if self.rate > max(peers - 1, 1):
            raise ConfigError(f"topology.rate={self.rate:g}: must be below clients={peers}")

    def rate_in(self, round: int, peers: int) -> float:
        """Return the rate after ``round`` completed rounds."""
        return self.rate

    @override
    def mixing_matrix(self, peers: int, draw: Draw, round: int = 0) -> Tensor:
        rate = min(self.rate_in(round, peers), peers - 1)
        counts = np.floor(rate + draw.uniform(peers)).astype(np.int64)  # models that each peer takes
        keys = draw.words((2, peers))[1]  # `uniform` has used the first row
        ids = np.arange(peers)
        taken = [(i + 1 + Draw(int(keys[i])).choice(peers - 1, int(counts[i]))) % peers for i in np.flatnonzero(counts)]
        rows, columns = np.concatenate([ids, np.repeat(ids, counts)]), np.concatenate([ids, *taken])
        indices = torch.from_numpy(np.stack([rows, columns]))
        values = torch.from_numpy(1.0 / (1.0 + counts[rows]))
        weights = torch.sparse_coo_tensor(indices, values, (peers, peers), check_invariants=True).coalesce()
        return weights if peers > MAXIMUM_DENSE else weights.to_dense()


class RisingPull(Pull):
    """:class:`Pull` with a rate that rises in the course of the run.

    Args:
        rate: mean number of models that a peer takes in the first round.
        final_rate: mean number of models that a peer takes after ``rounds`` rounds; None for the models of all other
            peers.
        shape: ``linear``, or ``cosine`` for half a cosine.
        rounds: number of rounds after which ``final_rate`` is reached.
    """

    def __init__(self, rounds: int, rate: float = 0.2, final_rate: float | None = None, shape: str = "linear") -> None:
        super().__init__(rate)
        self.final_rate = check_optional_number("final_rate", final_rate, minimum=0)
        self.shape = check_choice("shape", shape, ("linear", "cosine"))
        self.decay = {"linear": LinearDecay, "cosine": CosineDecay}[shape](rounds)

    @override
    def check(self, peers: int) -> None:
        super().check(peers)
        if self.final_rate is not None and self.final_rate > max(peers - 1, 1):
            raise ConfigError(f"topology.final_rate={self.final_rate:g}: must be below clients={peers}")

    @override
    def rate_in(self, round: int, peers: int) -> float:
        final = peers - 1 if self.final_rate is None else self.final_rate
        return final + (self.rate - final) * self.decay(round)


def _circulant(peers: int, offsets: list[int]) -> Adjacency:
    """Return the graph in which each peer has neighbours at the distances ``offsets`` on a ring, in both directions."""
    ids, distance = np.arange(peers), np.array(offsets, dtype=np.int64)[:, None]
    return _graph(peers, np.tile(ids, len(offsets)), ((ids + distance) % peers).ravel())


def _graph(peers: int, src: NDArray[np.int64], dst: NDArray[np.int64]) -> Adjacency:
    """Return the graph with an edge between ``src[i]`` and ``dst[i]`` for every ``i``, except from a peer to itself."""
    if peers > MAXIMUM_DENSE:
        from scipy.sparse import coo_array

        src, dst = src[src != dst], dst[src != dst]
        # Both directions of each edge, as positions `row * peers + column`. An edge may be given twice.
        positions = np.unique(np.concatenate([src * peers + dst, dst * peers + src]))
        return coo_array((np.ones(len(positions), dtype=np.bool_), np.divmod(positions, peers)), shape=(peers, peers))
    adjacency = np.zeros((peers, peers), dtype=np.bool_)
    adjacency[src, dst] = adjacency[dst, src] = True
    np.fill_diagonal(adjacency, False)
    return adjacency
