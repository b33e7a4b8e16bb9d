"""The arithmetic of a gossip step in which some peers may be offline."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.randomness import Draw
from fedsim.simulation.state import RunState
from fedsim.topology import Ring, mix, mix_with_variance, rounds_all_columns_alike

__all__: list[str] = []


def overwrites(sim: RunState) -> bool:
    """Return whether :func:`mixed_vectors` with ``in_place`` overwrites the vectors of a run on a ring."""
    ring = Ring().mixing_matrix(sim.clients, Draw(0))
    return not sim.channel.compression.active and rounds_all_columns_alike(ring, sim.layout.dtype)


def mixed_vectors(
    sim: RunState, vectors: Tensor, weights: Tensor, keep_variance: bool, in_place: bool,
    peers: NDArray[np.int64] | None,
) -> Tensor:  # fmt: skip
    """Return the result of :meth:`~fedsim.simulation.links.Links.exchange`, given weights :func:`without_offline`."""
    mixing: Callable[..., Tensor] = partial(mix_with_variance, layout=sim.layout) if keep_variance else mix
    if peers is not None:
        mixing = partial(_mix_online, mixing, peers, sim.system.availability.online)
    in_place = in_place and not sim.channel.compression.active  # which mixes copies that it keeps
    # The channel compresses the vectors if compression is on, and then mixes them. Its random numbers depend on the
    # last argument, so they differ between gossip steps.
    vectors = vectors.detach().to(sim.layout.dtype)
    return sim.channel.gossip(vectors, partial(mixing, weights, in_place=in_place), sim.queue.now)


def _mix_online(
    mixing: Callable[..., Tensor], peers: NDArray[np.int64], online: NDArray[np.bool_], weights: Tensor, models: Tensor,
    in_place: bool,
) -> Tensor:  # fmt: skip
    """Return the models of ``peers``, of which ``mixing`` has mixed those that are online among themselves."""
    ids, rows = (torch.from_numpy(np.flatnonzero(each)) for each in (online, online[peers]))
    weights = weights.index_select(0, ids).index_select(1, ids)
    weights = weights.coalesce() if weights.is_sparse else weights
    if len(rows) == len(models):
        return mixing(weights, models, in_place=in_place)
    result = models if in_place else models.clone()
    return result.index_copy_(0, rows, mixing(weights, models[rows], in_place=in_place)) if len(rows) else result


def without_offline(mixing_matrix: Tensor, online: NDArray[np.bool_]) -> Tensor:
    """Return the mixing matrix for a gossip step in which offline clients neither send nor receive.

    The weights of offline neighbours are added to the diagonal. The sums of rows do not change, and for a symmetric
    matrix the sums of columns do not change either, so that a gossip step keeps the mean of all vectors.
    """
    reachable = torch.from_numpy(online.copy())
    if mixing_matrix.is_sparse:
        (rows, columns), values = mixing_matrix.coalesce().indices(), mixing_matrix.coalesce().values()
        usable = reachable[rows] & reachable[columns] | (rows == columns)
        # Move each unusable weight to the diagonal of its row. The position on the diagonal then has several entries,
        # which coalesce() adds.
        indices = torch.stack([rows, torch.where(usable, columns, rows)])
        return torch.sparse_coo_tensor(indices, values, mixing_matrix.shape, check_invariants=True).coalesce()
    usable = reachable[:, None] & reachable[None, :] | torch.eye(len(reachable), dtype=torch.bool)
    usable_weights = torch.where(usable, mixing_matrix, 0)
    usable_weights.diagonal().add_((mixing_matrix - usable_weights).sum(dim=1))
    return usable_weights
