"""Checks that a model of tokens does not see the token that it must predict."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import seeded
from fedsim.data.batching.batches import Inputs, map_tensors, tensors_in
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.text_models.text_batches import shortened
from fedsim.problems.torch_modules.calls import ModuleCall
from fedsim.problems.torch_modules.frozen import is_huggingface
from fedsim.problems.torch_modules.layer_state import evaluation_without_trace
from fedsim.problems.torch_modules.module_checks import restore_values, trained_values

CONFIRMING_EXAMPLES = 64


def tokens_in(inputs: Any) -> Tensor | None:
    """Return the tokens ``[n, positions]`` among the inputs of a batch; None if there are none."""
    is_named = isinstance(inputs, Inputs) and "input_ids" in inputs.kwargs
    first = next(tensors_in(inputs["input_ids"] if is_named else inputs), None)
    return first if first is not None and first.ndim == 2 and not first.is_floating_point() else None


def label_offset(tokens: Tensor | None, labels: Tensor) -> int | None:
    """Return 0 if the labels are the tokens, 1 if they are the next tokens, and None if they are others."""
    if tokens is None or tokens.shape != labels.shape:
        return None
    for offset in (0, 1):
        own, later = labels[:, : labels.shape[1] - offset], tokens[:, offset:]
        is_known = own != IGNORED
        if offset:  # the label of a text's last token is missing in the inputs, which may be padded
            is_known &= labels[:, 1:] != IGNORED
        if is_known.any() and (own == later)[is_known].all():
            return offset
    return None


def without_second_shift(module: nn.Module, call: ModuleCall, inputs: Any, labels: Tensor) -> ModuleCall:
    """Return a call without the loss of a language model of Hugging Face, if the labels are shifted already."""
    if call.shift and is_huggingface(module) and label_offset(tokens_in(inputs), labels) == 1:
        return replace(call, labels=None, own_loss=False, shift=False)
    return call


def check_targets_unseen(
    module: nn.Module, call: ModuleCall, inputs: Any, labels: Tensor, classes_first: bool,
    read_more: Callable[[], tuple[Any, Tensor]], shortens: bool = False,
) -> None:  # fmt: skip
    """Reject a language model whose outputs depend on their targets.

    Args:
        module: the module.
        call: how it is called.
        inputs, labels: a few examples.
        classes_first: whether the outputs are ``[n, classes, positions]``.
        read_more: returns ``CONFIRMING_EXAMPLES`` examples, since a few tags may equal the next tokens by chance.
        shortens: whether the module is called with shortened texts.
    """
    tokens, name = tokens_in(inputs), type(getattr(module, "get_base_model", lambda: module)()).__name__
    offset, is_pretrained = label_offset(tokens, labels), is_huggingface(module)
    if tokens is None or getattr(getattr(module, "config", None), "is_encoder_decoder", False):
        return
    if offset is None:
        if call.shift and is_pretrained and (labels != IGNORED).any():
            warn_once(
                f"model: {name} compares each output with the label of the next position, but the labels are not the "
                "tokens; for tags, take AutoModelForTokenClassification"
            )
        return
    if offset + call.shift == 0:
        if not is_pretrained:  # such as an autoencoder
            return
        problem = "gets the tokens as labels, and does not shift them"
    elif _sees_later_tokens(module, call, inputs, labels, classes_first, shortens):
        problem = "is not causal, its outputs depend on later tokens"
    else:
        return
    more_inputs, more_labels = read_more()
    if label_offset(tokens_in(more_inputs), more_labels) is None:
        return
    remedy = "use a causal mask or one direction; if it may read ahead, train it by a fedsim.StepProblem (problem=step)"
    if is_pretrained:
        remedy = "take a causal language model, such as distilbert/distilgpt2, or for tags of words set data.tags"
    raise ConfigError(f"model: {name} {problem}, so it sees what it must predict; {remedy}")


def _sees_later_tokens(
    module: nn.Module, call: ModuleCall, inputs: Any, labels: Tensor, classes_first: bool, shortens: bool
) -> bool:
    """Return whether the first output with a target changes with the tokens after it. A prompt may be read at once."""
    if shortens:
        inputs, labels = shortened(module, inputs, labels)
    tokens = tokens_in(inputs)
    assert tokens is not None

    def outputs(given: Tensor) -> Any:
        with seeded(0), evaluation_without_trace(module):
            found = call(module, map_tensors(inputs, lambda each: given if each is tokens else each), labels).outputs
        return found.movedim(1, -1) if classes_first else found

    has_target = (labels[:, 1:] if call.shift else labels[:, :-1]) != IGNORED
    if isinstance(inputs, Inputs) and getattr(inputs.kwargs.get("attention_mask"), "shape", None) == tokens.shape:
        has_target &= inputs["attention_mask"][:, :-1].bool()  # padding on the left may attend to everything
    if not has_target.any():
        return False
    rows, first = has_target.any(1), has_target.int().argmax(1)
    others = torch.where(tokens == tokens.max(), tokens.min(), tokens.max())
    weights = trained_values(module)  # a forward pass may change them
    before, after = outputs(tokens), outputs(others.where(torch.arange(tokens.shape[1]) > first[:, None], tokens))
    restore_values(module, weights)
    if not isinstance(before, Tensor) or before.shape[:2] != tokens.shape:
        return False
    changes = (after - before).abs().reshape(*tokens.shape, -1).amax(2).float()
    # Mixtures of experts compute other tokens together after the change, so they round differently.
    has_experts = any("expert" in name for name, _ in module.named_modules())
    tolerance = max(1e-4, 8 * torch.finfo(before.dtype).eps) if has_experts else 1e-5
    return bool(changes.gather(1, first[:, None])[rows].max() > tolerance * changes.max())
