"""Lets one row of a batch hold several sequences, so that a chat stays one example even if its answers need their own.

The ``attention_mask`` of such a row numbers its sequences from 1. Hooks give the model one row for each sequence, and
put its logits back in the places of the tokens. Unlike a mask of blocks, this works with every architecture.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from fedsim.data.preprocessing.labels import IGNORED


class _Unpacked(dict[str, Any]):
    """The arguments of a forward pass, with the places of the tokens in the given rows and in the new ones."""

    given: Tensor
    places: Tensor


def accept_packed_rows(module: nn.Module) -> None:
    """Add the hooks to a causal language model."""
    module.register_forward_pre_hook(_unpack, with_kwargs=True)
    module.register_forward_hook(_pack, with_kwargs=True)


def one_sequence_per_row(
    module: nn.Module, named: dict[str, Tensor], labels: Tensor
) -> tuple[dict[str, Tensor], Tensor]:
    """Return the inputs and labels as the hooks would give them to the model, which then have nothing left to do."""
    if _unpack not in module._forward_pre_hooks.values():
        return named, labels
    changed = _unpack(module, (), named | {"labels": labels})
    if changed is None:
        return named, labels
    unpacked = dict(changed[1])
    labels = unpacked.pop("labels")
    return unpacked, labels


def _unpack(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]] | None:
    mask = kwargs.get("attention_mask")
    if mask is None or (most := int(mask.max())) <= 1:
        return None
    given = mask > 0
    numbers = mask + most * torch.arange(len(mask), device=mask.device)[:, None]
    lengths = numbers[given].unique_consecutive(return_counts=True)[1]
    places = torch.arange(int(lengths.max()), device=mask.device) < lengths[:, None]
    unpacked = _Unpacked(kwargs, attention_mask=places.long())
    for name, padding in (("input_ids", 0), ("labels", IGNORED)):
        if kwargs.get(name) is not None:
            unpacked[name] = mask.new_full(places.shape, padding).masked_scatter(places, kwargs[name][given])
    unpacked.given, unpacked.places = given, places
    return args, unpacked


def _pack(_: nn.Module, __: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
    if isinstance(kwargs, _Unpacked):
        logits = output.logits.new_zeros(*kwargs.given.shape, output.logits.shape[-1])
        logits[kwargs.given] = output.logits[kwargs.places]
        output.logits = logits
