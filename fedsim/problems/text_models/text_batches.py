"""Recognises the batches of a text model of Hugging Face, and shortens them for the checks before a run."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.data.batching.batches import Inputs
from fedsim.data.preprocessing.labels import IGNORED

TEXT_ARGUMENTS = frozenset(("input_ids", "attention_mask", "token_type_ids"))

SHORT = 13
"""The number of tokens of a short text. It is a prime, so that it is hardly ever the size of another axis."""

LABELS = 3
"""A short text keeps at least so many labelled tokens."""


def text_arguments(inputs: Any) -> dict[str, Tensor] | None:
    """Return the inputs by name if they are tokens ``[n, t]``, perhaps with their mask and types; otherwise None."""
    named = {"input_ids": inputs}
    if isinstance(inputs, Inputs) and not inputs.args:
        named = dict(inputs.kwargs)
    tokens = named.get("input_ids")
    if not isinstance(tokens, Tensor) or tokens.ndim != 2 or tokens.is_floating_point():
        return None
    if all(name in TEXT_ARGUMENTS and getattr(each, "shape", None) == tokens.shape for name, each in named.items()):
        return named
    return None


def shortened(module: nn.Module, inputs: Any, targets: Tensor, count: int = 2, classes: int = 0) -> tuple[Any, Tensor]:
    """Return short texts in place of the first ``count`` of a batch. A batch with other inputs is returned whole.

    With a mask, the texts get unequal lengths, and are padded on the right. Neither their number nor their length is
    that of the ``classes``, so that a loss which confuses two axes still fails.
    """
    named = text_arguments(inputs)
    if named is None:
        return inputs, targets
    tokens, has_mask = named["input_ids"], "attention_mask" in named
    is_real = named["attention_mask"] != 0 if has_mask else torch.ones_like(tokens, dtype=torch.bool)
    are_tokens = targets.ndim == 2 and targets.dtype is torch.int64
    has_decoder = any(getattr(getattr(each, "config", None), "is_encoder_decoder", False) for each in module.modules())
    are_aligned = are_tokens and targets.shape == tokens.shape and not has_decoder
    count, length = min(count + (count == classes), len(tokens)), SHORT + (classes == SHORT)

    kept = []
    for row in range(count):
        real = is_real[row].nonzero().squeeze(1)
        own_length = length - 2 * (row % 2) if has_mask else length
        if are_aligned:
            kept.append(_around_labels(real, targets[row, real] != IGNORED, own_length))
        else:  # BART classifies by the token at the end
            kept.append(torch.cat([real[:-1][: own_length - 1], real[-1:]]))
    if not has_mask and len(set(map(len, kept))) > 1:
        return inputs, targets

    def cut(values: Tensor, padding: int) -> Tensor:
        rows = [values[row, positions] for row, positions in enumerate(kept)]
        return nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=padding)

    paddings = {"input_ids": int(next(iter(tokens[~is_real]), 0))}
    short = {name: cut(each, paddings.get(name, 0)) for name, each in named.items()}
    if are_aligned:
        targets = cut(targets, IGNORED)
    elif are_tokens and has_decoder:
        targets = targets[:, :length]
    if isinstance(inputs, Tensor):
        return short["input_ids"], targets[:count].clone(memory_format=torch.contiguous_format)
    return Inputs((), short), targets[:count].clone(memory_format=torch.contiguous_format)


def _around_labels(positions: Tensor, has_label: Tensor, length: int) -> Tensor:
    """Return ``length`` consecutive positions around the first labels, or more if these are far apart."""
    labelled = has_label.nonzero().flatten()[: LABELS + 1].tolist()  # a causal model drops that of the first position
    if not labelled:
        return positions[:length]
    end = min(len(positions), max(labelled[-1] + 1, length))
    return positions[max(0, min(end - length, labelled[0] - 1)) : end]


class WithoutProducts(TorchFunctionMode):
    """Context in which linear layers and attention return zeros. A pass is then cheap, and has the same shapes."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is functional.linear and len(args) > 1:
            return args[0].new_zeros(*args[0].shape[:-1], *args[1].shape[:-1])
        if function is torch.addmm and len(args) > 2:
            return args[1].new_zeros(len(args[1]), args[2].shape[1])
        if function is functional.scaled_dot_product_attention and len(args) > 2:
            return args[0].new_zeros(*args[0].shape[:-1], args[2].shape[-1])
        return function(*args, **(kwargs or {}))
