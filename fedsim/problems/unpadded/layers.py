"""Lets the layers of a transformer compute one packed row of tokens.

Embeddings, masks and the head see the padded batch, so positions remain the model's own. Within a layer only attention
relates tokens to each other. It gets the padded texts back, with the model's own mask.

transformers' packing by ``position_ids`` would be shorter, but some architectures ignore it without an error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import prod
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.core.user_code.replaced import Replaced
from fedsim.problems.unpadded.places import Places

_CHECKPOINT = "_gradient_checkpointing_func"
"""The attribute by which a layer of transformers repeats its forward pass during the backward pass."""


@contextmanager
def packed_layers(layers: Sequence[Any], places: Places) -> Iterator[None]:
    """A context in which these consecutive layers compute only the tokens of ``places``."""
    forwards, checkpoints = {}, {}
    for layer in layers:
        in_layer = partial(_in_layer, places, layer is layers[-1])
        forward = partial(in_layer, layer.forward)
        if layer.gradient_checkpointing and layer.training and torch.is_grad_enabled():
            # The repetition comes after the end of this context, so the checkpoint itself must keep the places.
            forward = layer.forward
            checkpoints[layer] = partial(_checkpointed, getattr(layer, _CHECKPOINT), in_layer)
        forwards[layer] = partial(_with_packed_inputs, forward, places, layer is layers[0], layer is layers[-1])
    with Replaced(forwards), Replaced(checkpoints, _CHECKPOINT):
        yield


def _with_packed_inputs(
    forward: Callable[..., Any], places: Places, is_first: bool, is_last: bool, /, x: Tensor, *args: Any, **kwargs: Any
) -> Tensor:
    if is_first:
        x = places.packed(x)
    if kwargs.get("position_embeddings") is not None:  # the angles of rotary embeddings
        kwargs["position_embeddings"] = tuple(map(places.packed, kwargs["position_embeddings"]))
    x = forward(x, *args, **kwargs)
    if is_last:
        return places.padded(x)
    return x


def _in_layer(places: Places, is_last: bool, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with _PackedLayer(places, is_last):
        return forward(*args, **kwargs)


def _checkpointed(
    checkpoint: Callable[..., Any], in_layer: Callable[..., Any], forward: Callable[..., Any], *args: Any
) -> Any:
    return checkpoint(partial(in_layer, forward), *args)


class _PackedLayer(TorchFunctionMode):
    """Context of one call of a layer, in one thread."""

    def __init__(self, places: Places, is_last: bool) -> None:
        super().__init__()
        self._places, self._is_last = places, is_last
        self._needs_only_used = False
        """After the attention of the last layer, only the tokens that the head reads have an effect."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function is functional.scaled_dot_product_attention:
            self._needs_only_used = self._is_last and len(self._places.used) < len(self._places.computed)
            return self._attention(*args, **kwargs)
        if self._needs_only_used and function is functional.linear and args[0].ndim == 3:  # DoRA also has matrices
            return self._of_used(args[0], lambda x: function(x, *args[1:], **kwargs))
        if self._needs_only_used and function is torch.addmm:  # the linear layers of GPT-2
            return self._of_used(args[1], lambda x: function(args[0], x, *args[2:], **kwargs))
        return function(*args, **kwargs)

    def _attention(
        self, query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None, is_causal: bool, **options: Any
    ) -> Tensor:
        """Take and return packed tensors ``[1, heads, k, width]``. The mask is that of the padded batch."""
        places, results = self._places, []
        of_queries = [(each.rows, each.queries) for each in places.groups]
        of_keys = [(each.rows, each.keys) for each in places.groups]
        queries = _in_groups(query, places.queries, of_queries)
        keys, values = (_in_groups(each, places.keys, of_keys) for each in (key, value))
        for group, q, k, v in zip(places.groups, queries, keys, values, strict=True):
            mask = None
            if attn_mask is not None:
                of_rows = attn_mask.expand(places.shape[0], -1, -1, -1)
                mask = of_rows[:, :, group.queries, group.keys].index_select(0, group.rows)
            elif is_causal and group.queries.start:  # torch would align its own mask with the group's first query
                mask = q.new_ones(q.shape[2], k.shape[2], dtype=torch.bool).tril(group.queries.start)
            uses_own_mask = is_causal and mask is None
            result = functional.scaled_dot_product_attention(q, k, v, mask, is_causal=uses_own_mask, **options)
            results.append(result.transpose(1, 2).flatten(0, 1))
        return torch.cat(results).index_select(0, places.results).unsqueeze(0).transpose(1, 2)

    def _of_used(self, x: Tensor, linear: Callable[[Tensor], Tensor]) -> Tensor:
        """Compute a linear layer for the used tokens among ``x [..., k, inputs]``; the others get zeros."""
        used = self._places.used
        outputs = linear(x.index_select(-2, used))
        return outputs.new_zeros(*x.shape[:-1], outputs.shape[-1]).index_copy_(-2, used, outputs)


def _in_groups(x: Tensor, tokens: Tensor, groups: list[tuple[Tensor, slice]]) -> list[Tensor]:
    """Convert ``[1, heads, k, width]`` to ``[rows, heads, positions, width]`` for the rows and positions of groups."""
    shapes = [(len(rows), positions.stop - positions.start) for rows, positions in groups]
    parts = torch.split(x.squeeze(0).transpose(0, 1).index_select(0, tokens), list(map(prod, shapes)))
    return [torch.unflatten(part, 0, shape).transpose(1, 2) for part, shape in zip(parts, shapes, strict=True)]
