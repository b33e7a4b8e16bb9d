"""The arithmetic of a gossip step in which some peers may be offline.

A step replaces each of its tensors ``x``, such as the models and their push-sum weights, by ``W x``. With a compression
``C``, it follows CHOCO-SGD (Koloskova et al. 2019, arXiv 1902.00340). The neighbours of peer ``i`` have an inexact copy
``h_i`` of each tensor of the model's size, at first 0::

    h_i <- h_i + C(x_i - h_i)
    x_i <- x_i + consensus * (sum_j W_ij h_j - h_i)

Other tensors are sent in full, because a codec could round a weight to 0. They take the same step with ``h = x``, so
that a model and its weight are mixed at the same rate.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Draw
from fedsim.core.tensors.device_copies import moved
from fedsim.federation import Gossip
from fedsim.simulation.state.run_state import RunState
from fedsim.topology import Ring, has_unit_columns, mix, mix_with_variance, rounds_all_columns_alike

_AS_TUPLE = "send a tuple that begins with the models [clients, d], such as (models, weights)"


def overwrites(sim: RunState) -> bool:
    """Return whether :func:`mixed_tensors` with ``in_place`` overwrites the vectors of a run on a ring."""
    ring = Ring().mixing_matrix(sim.clients, Draw(0))
    return not sim.channel.compression.active and rounds_all_columns_alike(ring, sim.layout.dtype)


def one_matrix(given: Any) -> Tensor:
    """Return the mixing matrix of a step as a tensor in main memory, where its messages are planned."""
    if isinstance(given, (tuple, list)) and any(getattr(each, "ndim", None) == 2 for each in given):
        raise ValueError("exchange mixes all parts with one matrix; start a step for each matrix")
    return torch.as_tensor(given).cpu()


def checked_tensors(
    sim: RunState, vectors: Gossip, rows: int, matrix: Tensor, keep_variance: bool
) -> dict[str, Tensor]:
    """Return the tensors of a step, which must have ``rows`` rows, by their names in ``Transfer.tensors``."""
    if isinstance(vectors, (tuple, list)):
        tensors = {str(number): tensor for number, tensor in enumerate(vectors)}
    else:
        tensors = {"mixed": vectors}
    count = sim.clients
    have_rows = all(isinstance(x, Tensor) and x.ndim in (1, 2) and len(x) == rows for x in tensors.values())
    if not tensors or not have_rows or matrix.shape != (count, count):
        got = [tuple(x.shape) if isinstance(x, Tensor) else type(x).__name__ for x in tensors.values()]
        raise ValueError(
            f"exchange needs vectors [{count}, {sim.layout.size}] and a mixing matrix [{count}, {count}], got {got} "
            f"and {tuple(matrix.shape)}; vectors may also be a tensor [{count}] or [{count}, width], or a tuple of such"
        )
    _check_settings(sim, tensors, keep_variance)
    for name, tensor in tensors.items():
        if _is_like_models(sim, tensor):
            tensors[name] = tensor.to(sim.layout.dtype)
        elif not tensor.is_floating_point():
            tensors[name] = tensor.float()
    return {name: tensor.detach() for name, tensor in tensors.items()}


def _check_settings(sim: RunState, tensors: dict[str, Tensor], keep_variance: bool) -> None:
    """Reject the settings that need to tell the models from the other columns, if the tensors do not show them."""
    like_models = [_is_like_models(sim, tensor) for tensor in tensors.values()]
    step = f"a gossip step of {type(sim.strategy).__name__}"
    if keep_variance and not like_models[0]:
        raise ConfigError(f"strategy.keep_variance=true: finds no weight matrices in {step}; {_AS_TUPLE}")
    if sim.layout.declared_bytes is not None and "mixed" in tensors and not like_models[0]:
        raise ConfigError(f"problem: only declares the size of its model, so that of {step} is unknown; {_AS_TUPLE}")
    if not sim.channel.compression.active:
        return
    where = f"compression={type(sim.channel.compression).__name__}"
    if not any(like_models):
        raise ConfigError(f"{where}: compresses vectors of the model's size, and {step} has none; {_AS_TUPLE}")
    if sim.exchanges_in_flight:
        sim.announce(
            f"{where}: {step} has begun during another, and both share one reference copy; if they carry different "
            "vectors, send these in one step, as a tuple",
            "compressed gossip steps at the same time",
        )


def _is_like_models(sim: RunState, tensor: Tensor) -> bool:
    return tensor.shape[1:] == (sim.layout.size,)


def tensor_bytes(sim: RunState, tensor: Tensor) -> int:
    """Return the size of a tensor in one message."""
    if _is_like_models(sim, tensor):
        return sim.channel.vector_bytes
    return tensor.shape[1:].numel() * tensor.element_size()


def step_weights(sim: RunState, mixing_matrix: Tensor) -> Tensor:
    """Return the mixing matrix of a step that begins now."""
    # In bfloat16, three weights of 1/3 have the sum 1.002, and the models would grow in every step.
    weights = mixing_matrix.detach().to(torch.promote_types(sim.layout.dtype, torch.float32))
    online = sim.system.availability.online
    if not sim.strategy.mixing_columns_sum_to_one:
        among_online = without_offline(weights, online)
        if not online.all() and _loses_mass(weights, among_online):
            raise ConfigError(
                f"{type(sim.strategy).__name__}: the columns of its mixing matrix sum to 1, but offline peers change "
                "the sum of the vectors; set mixing_columns_sum_to_one = True in the class, or before this step"
            )
        return among_online
    if not has_unit_columns(weights):
        raise ConfigError(
            f"{type(sim.strategy).__name__}.mixing_columns_sum_to_one=True: the columns of its mixing matrix do not "
            "sum to 1; the entry [i, j] must be the share that peer j gives to peer i"
        )
    return without_offline(weights.t(), online).t()


def _loses_mass(weights: Tensor, among_online: Tensor) -> bool:
    """Return whether a matrix forms no means, and keeps the sum of the vectors only if all peers are online."""
    return not has_unit_columns(weights.t()) and has_unit_columns(weights) and not has_unit_columns(among_online)


def check_edges(sim: RunState, src: NDArray[np.int64], dst: NDArray[np.int64]) -> None:
    """Reject a compressed step in which a peer would mix with a copy ``h`` of which it has missed a difference.

    All copies change in every step, so an edge may be left out for good, but none may be added or come back.
    """
    channel = sim.channel
    if not channel.compression.active:
        return
    edges, before = dst * sim.clients + src, channel.gossip_edges
    if before is not None and not np.array_equal(edges, before) and len(new := np.setdiff1d(edges, before)):
        receiver, sender = divmod(new.item(0), sim.clients)
        raise ConfigError(
            f"compression={type(channel.compression).__name__}: needs the same edges in every gossip step, but peer "
            f"{receiver} of {type(sim.strategy).__name__} now mixes with peer {sender}, whose earlier differences it "
            "has missed; take a fixed graph, or leave compression out"
        )
    channel.gossip_edges = edges


def mixed_tensors(
    sim: RunState, tensors: dict[str, Tensor], weights: Tensor, keep_variance: bool, in_place: bool,
    peers: NDArray[np.int64] | None,
) -> dict[str, Tensor]:  # fmt: skip
    """Return the result of :meth:`~fedsim.simulation.exchanges.links.Links.exchange`, given :func:`step_weights`."""
    compression = sim.channel.compression
    in_place = in_place and not compression.active  # which mixes copies that it keeps
    mixed: dict[str, Tensor] = {}
    vectors = 0
    for position, (name, tensor) in enumerate(tensors.items()):
        mixing: Callable[..., Tensor] = mix
        if keep_variance and position == 0:
            mixing = partial(mix_with_variance, layout=sim.layout)
        if peers is not None:
            mixing = partial(_mix_online, mixing, peers, sim.system.availability.online)
        mixing = partial(mixing, weights, in_place=in_place)
        if _is_like_models(sim, tensor):
            mixed[name] = sim.channel.gossip(tensor, mixing, sim.queue.now, vectors)
            vectors += 1
        else:
            mixed[name] = mixing(tensor.reshape(len(tensor), -1)).reshape(tensor.shape)
            if compression.active:
                mixed[name] = tensor.lerp(mixed[name], compression.consensus)
    return mixed


def step_result(tensors: dict[str, Tensor], clients: int) -> Any:
    """Return what ``on_exchange`` gets, a tensor or a tuple, given ``Transfer.tensors``."""
    mixed = [x for name, x in tensors.items() if name != "rows"]
    if "rows" in tensors:
        mixed = [x.new_zeros(clients, *x.shape[1:]).index_copy_(0, moved(tensors["rows"], x.device), x) for x in mixed]
    if "mixed" in tensors:
        return mixed[0]
    return tuple(mixed)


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
    result, rows = models if in_place else models.clone(), moved(rows, models.device)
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
