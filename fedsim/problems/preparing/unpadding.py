"""Decides whether a text model leaves out the work for padding and unused logits, and tries this once."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.errors import error_text
from fedsim.data.batching.batches import Inputs, copied
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.text_models.text_batches import text_arguments
from fedsim.problems.text_models.transformer_layers import layer_lists
from fedsim.problems.torch_modules.calls import Forward
from fedsim.problems.torch_modules.causality import tokens_in
from fedsim.problems.torch_modules.frozen import huggingface_packages, is_huggingface
from fedsim.problems.torch_modules.layer_state import evaluation_without_trace
from fedsim.problems.torch_modules.modules import has_users_hooks, has_users_layers
from fedsim.problems.torch_modules.step_call import StepCall
from fedsim.problems.unpadded.architectures import Head, head_of, is_causal, why_layers_are_padded
from fedsim.problems.unpadded.call import UnpaddedCall


def with_unpadded_call(gradients: Gradients, trial: Batch, is_wanted: bool, draws: bool) -> Gradients:
    """Return the gradients with the call that saves the most work, and with the reason if it computes padding.

    Args:
        gradients: has the prepared module.
        trial: the batch on which the module was tried.
        is_wanted: the setting ``unpadded``.
        draws: whether training draws random numbers.
    """
    module, plain = gradients.flat.module, gradients.flat.call
    if not huggingface_packages(module):
        return gradients
    if isinstance(plain, StepCall):
        return replace(gradients, why_padded="of problem.step")
    if tokens_in(trial.inputs) is None:
        return gradients
    if reason := _why_all_is_computed(gradients, trial, is_wanted):
        return replace(gradients, why_padded=reason)
    head = head_of(module)
    if head is None:
        return replace(gradients, why_padded="the model is no classifier, tagger or language model")

    candidates, reason = [], why_layers_are_padded(module)
    if not reason:
        (layers,) = layer_lists(module)
        candidates.append(UnpaddedCall(plain, head, layers, is_causal(module), draws))
    if head is Head.VOCABULARY:
        candidates.append(UnpaddedCall(plain, head, None, False, draws))
    if not candidates:
        return replace(gradients, why_padded=reason)

    inputs, targets = _with_shared_prefix(trial.inputs), trial.targets
    with evaluation_without_trace(module):
        expected = plain(module, inputs, targets)
        for call in candidates:
            fault = _fault_of(call, module, inputs, targets, expected)
            if not fault:
                if head is Head.VOCABULARY:
                    has_mask = isinstance(inputs, Inputs) and "attention_mask" in inputs.kwargs
                    call = replace(call, has_mask=has_mask, vocabulary=expected.outputs.shape[-1])
                return replace(gradients, unpadded=call, why_padded=reason)
            reason = f"a trial without padding {fault}"
    return replace(gradients, why_padded=reason)


def _why_all_is_computed(gradients: Gradients, trial: Batch, is_wanted: bool) -> str:
    """Return which setting or code needs the padded model with all its logits; empty if none does."""
    flat = gradients.flat
    if not is_wanted:
        return "of problem.unpadded=false"
    if flat.compile:
        return "of problem.compile"
    if callable(gradients.loss):
        return "the loss is given as a function"
    if has_users_hooks(flat.module):
        return "the model has hooks"
    if not is_huggingface(flat.module) or has_users_layers(flat.module):
        return "the model has code from outside transformers and peft"
    if flat.changed_buffers:
        return "the model has running statistics"
    if text_arguments(trial.inputs) is None:
        return "the inputs are not only input_ids, attention_mask and token_type_ids"
    return ""


def _with_shared_prefix(inputs: Any) -> Any:
    """Return a copy of the inputs in which all texts begin with the same two tokens."""
    inputs = copied(inputs)
    named = text_arguments(inputs)
    assert named is not None
    named["input_ids"][:, :2] = named["input_ids"][:1, :2].clone()
    return inputs


def _fault_of(call: UnpaddedCall, module: nn.Module, inputs: Any, targets: Tensor, expected: Forward) -> str:
    """Return how the results of a call differ from those of the padded model; empty if they do not."""
    try:
        found = call.for_loss(module, inputs, targets)
        pairs = [(_labelled_outputs(found), _labelled_outputs(expected))]
    except Exception as error:  # another version of transformers may have other layers
        reason = error_text(error).partition("\n")[0]
        return f"has failed ({reason})"
    if found.loss is not None and expected.loss is not None:
        pairs.append((found.loss, expected.loss))
    tolerance = max(1e-4, 8 * torch.finfo(expected.outputs.dtype).eps)
    for one, other in pairs:
        if one.shape != other.shape or not (one.float() - other.float()).norm() <= tolerance * other.float().norm():
            return "has given other results"
    return ""


def _labelled_outputs(forward: Forward) -> Tensor:
    outputs: Tensor = forward.outputs
    if outputs.ndim == 3:
        return outputs[forward.targets != IGNORED]
    return outputs
