"""Chooses the tokens of a padded batch that the layers compute, and puts them into one row.

A batch has ``n`` rows of ``t`` positions. A *place* is ``row * t + position``. The packed row has ``k`` tokens.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from fedsim.core.tensors.device_copies import moved

PLACES_IN_GROUP = 128
"""On a CPU, attention takes texts of like length in groups of about this size, and at least two. Smaller groups have
less padding, but need more calls."""


class AttentionGroup(NamedTuple):
    """Some rows of the padded batch, and the positions that their attention needs."""

    rows: Tensor
    queries: slice
    """Those whose results are used. They begin after a prefix that another row computes."""
    keys: slice


class Places(NamedTuple):
    """Translates between the padded batch and the packed row.

    A place that is not computed reads some other token. Masks hide it from attention, and the head does not use it.

    Attributes:
        shape: ``(n, t)``.
        computed: the place of each packed token, ``[k]``.
        sources: the packed token of each place, ``[n * t]``.
        used: the packed tokens that the head reads.
        groups: the parts of the batch for attention.
        queries, keys: the packed token of each query and of each key of the groups, in their order.
        results: the number of each packed token among these queries, ``[k]``.
    """

    shape: tuple[int, int]
    computed: Tensor
    sources: Tensor
    used: Tensor
    groups: list[AttentionGroup]
    queries: Tensor
    keys: Tensor
    results: Tensor

    def packed(self, x: Tensor) -> Tensor:
        """Convert values ``[n or 1, t, ...]`` to ``[1, k, ...]``."""
        return x.expand(*self.shape, *x.shape[2:]).flatten(0, 1).index_select(0, self.computed).unsqueeze(0)

    def padded(self, x: Tensor) -> Tensor:
        """Convert values ``[1, k, ...]`` to ``[n, t, ...]``."""
        return x.squeeze(0).index_select(0, self.sources).view(*self.shape, *x.shape[2:])


def choose_places(
    tokens: Tensor, is_real: Tensor, is_used: Tensor, is_causal: bool, shares_prefixes: bool, device: torch.device
) -> Places:
    """Return the places of a batch, with their tensors on ``device``.

    Args:
        tokens: the tokens ``[n, t]``, in main memory like the two masks of this shape.
        is_real: false for padding.
        is_used: whether the head reads a place. This may be padding: with padding on the left, BERT classifies by it.
        is_causal: whether later tokens have no effect on earlier ones.
        shares_prefixes: whether rows that begin alike have the same features there.
        device: that of the model.
    """
    is_needed = is_real | is_used
    if is_causal:
        is_needed &= is_used.flip(1).cumsum(1).flip(1) > 0  # nothing after a row's last used token
    is_needed[0, :2] = True  # transformers takes a single token for a step of generation
    all_places = torch.arange(tokens.numel()).view(tokens.shape)
    needed = all_places[is_needed]

    identities = all_places
    if shares_prefixes:
        identities = _prefix_numbers(tokens.where(is_real, -1 - tokens))
    distinct, numbers = torch.unique(identities[is_needed], return_inverse=True)
    computed = torch.zeros_like(distinct).scatter_reduce_(0, numbers, needed, "amin", include_self=False)
    sources = torch.zeros(tokens.numel(), dtype=torch.int64).index_copy_(0, needed, numbers)
    used = torch.unique(sources[is_used.flatten()])

    is_computed = torch.zeros(tokens.numel(), dtype=torch.bool).index_fill_(0, computed, True).view(tokens.shape)
    rows_in_group = len(tokens)  # on a GPU, each further call has to be launched
    if device.type == "cpu":
        rows_in_group = max(2, PLACES_IN_GROUP // tokens.shape[1])
    groups = _groups(is_computed, is_needed, rows_in_group)
    queries = torch.cat([all_places[each.rows, each.queries].flatten() for each in groups])
    keys = torch.cat([all_places[each.rows, each.keys].flatten() for each in groups])
    query_numbers = torch.zeros_like(sources).index_copy_(0, queries, torch.arange(len(queries)))
    return Places(
        shape=(tokens.shape[0], tokens.shape[1]),
        computed=moved(computed, device),
        sources=moved(sources, device),
        used=moved(used, device),
        groups=[each._replace(rows=moved(each.rows, device)) for each in groups],
        queries=moved(sources[queries], device),
        keys=moved(sources[keys], device),
        results=moved(query_numbers[computed], device),
    )


def _prefix_numbers(tokens: Tensor) -> Tensor:
    """Return numbers ``[n, t]`` that are equal for the places up to which two rows are equal."""
    rows, row_numbers = torch.unique(tokens, dim=0, return_inverse=True)  # sorted: rows that begin alike are neighbours
    differs = torch.ones_like(rows, dtype=torch.bool)
    differs[1:] = (rows[1:] != rows[:-1]).cumsum(1) > 0
    places = torch.arange(rows.numel()).view(rows.shape)
    return (places * differs).cummax(0).values[row_numbers]


def _groups(is_computed: Tensor, is_needed: Tensor, size: int) -> list[AttentionGroup]:
    """Divide the rows that compute any token into groups of ``size``, by their lengths; equal groups are joined."""
    by_length = is_needed.sum(1).argsort(descending=True, stable=True)
    groups: list[AttentionGroup] = []
    for rows in torch.split(by_length[is_computed.any(1)[by_length]], size):
        queries, keys = _span(is_computed[rows]), _span(is_needed[rows])
        if groups and (groups[-1].queries, groups[-1].keys) == (queries, keys):
            rows = torch.cat([groups.pop().rows, rows])
        groups.append(AttentionGroup(rows, queries, keys))
    return groups


def _span(is_marked: Tensor) -> slice:
    """Return the positions from the first to the last that any row has marked."""
    positions = is_marked.any(0).nonzero()
    return slice(int(positions[0]), int(positions[-1]) + 1)
