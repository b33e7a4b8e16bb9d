"""Says which work a model of transformers or peft can leave out."""

from __future__ import annotations

from enum import Enum
from importlib import import_module
from typing import Any

from torch import nn

from fedsim.problems.text_models.transformer_layers import layer_lists

ENCODERS = ("bert", "camembert", "distilbert", "electra", "roberta", "xlm-roberta")
DECODERS = ("gpt2", "gpt_neox", "llama", "mistral", "olmo2", "phi", "phi3", "qwen2", "qwen3", "smollm3")
"""The architectures in whose layers only attention relates tokens to each other. The tests prove each of them.

A trial alone is no proof. For example, a mixture of experts with a capacity depends on the number of tokens in a batch.
"""

ADAPTERS = ("LORA", "IA3", "LOHA", "LOKR", "VERA", "LN_TUNING")
"""The same for the methods of peft."""


class Head(Enum):
    """The positions whose features the head of a model reads."""

    VOCABULARY = "those with a label, for logits of the vocabulary"
    TAGS = "those with a label"
    FIRST = "the first of each row"
    LAST = "the last of each row that is not the token for padding"


def transformer_of(module: Any) -> Any:
    """Return the model of transformers in a model of peft, or else the module itself."""
    if hasattr(module, "get_base_model"):
        return module.get_base_model()
    return module


def head_of(module: nn.Module) -> Head | None:
    """Return the kind of a model's head; None for other tasks, such as question answering."""
    model, auto = transformer_of(module), import_module("transformers.models.auto.modeling_auto")
    kind = model.config.model_type

    def is_for(task: str) -> bool:
        return bool(getattr(auto, f"MODEL_FOR_{task}_MAPPING_NAMES").get(kind) == type(model).__name__)

    if is_for("CAUSAL_LM") or is_for("MASKED_LM") or is_for("SEQ_TO_SEQ_CAUSAL_LM"):
        return Head.VOCABULARY
    if is_for("TOKEN_CLASSIFICATION"):
        return Head.TAGS
    if not is_for("SEQUENCE_CLASSIFICATION"):
        return None
    if kind in DECODERS:
        return Head.LAST
    return Head.FIRST


def is_causal(module: nn.Module) -> bool:
    """Return whether a listed architecture computes each token from the tokens before it alone."""
    config = transformer_of(module).config
    return config.model_type in DECODERS and getattr(config, "is_causal", True)


def why_layers_are_padded(module: nn.Module) -> str:
    """Return why the layers of a model must compute the padding, as the end of a sentence; empty if they need not."""
    config = transformer_of(module).config
    if config.model_type not in (*ENCODERS, *DECODERS):
        return f"fedsim cannot skip padding in {config.model_type} models"
    if len(layer_lists(module)) != 1:
        return "some layers of the model have been replaced"
    if config._attn_implementation != "sdpa":
        return f"the model has attn_implementation={config._attn_implementation}, and not sdpa"
    if config.chunk_size_feed_forward:
        return "the model has a chunk_size_feed_forward"
    for adapter in getattr(module, "peft_config", {}).values():
        name = adapter.peft_type.value
        if getattr(adapter, "alora_invocation_tokens", None):
            name = "activated LoRA"
        if name not in ADAPTERS:
            return f"fedsim cannot skip padding with adapters of the kind {name}"
    return ""
