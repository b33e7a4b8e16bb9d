"""Tiny models and tables for answers, chats and tags. transformers is imported in the functions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

SPECIAL = ["<pad>", "<unk>", "<s>", "</s>", "<turn>", "<end>"]
WORDS = ["system", "user", "assistant", "yes", "no", "a", "b", "c", "##a", "##b"]
NUMBERS = {word: at for at, word in enumerate([*SPECIAL, *WORDS])}

TEMPLATE = (
    "{% for m in messages %}<turn> {{ m.role }} {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<turn> assistant {% endif %}"
)


def tokenizer(kind: str) -> Any:
    """Words of the letters a and b are split into them. That of ``gpt2`` has no padding, and ``llama`` a template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordPiece(NUMBERS, unk_token="<unk>"))
    words.pre_tokenizer, words.decoder = pre_tokenizers.WhitespaceSplit(), decoders.WordPiece()
    words.add_special_tokens(SPECIAL)
    form = {"gpt2": "$A", "llama": "<s> $A", "t5": "$A </s>"}.get(kind, "<s> $A </s>")
    words.post_processor = processors.TemplateProcessing(form, None, [("<s>", 2), ("</s>", 3)])
    options = {"gpt2": {"padding_side": "left"}, "llama": {"chat_template": TEMPLATE}}.get(kind, {"pad_token": "<pad>"})
    return PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>", unk_token="<unk>", **options)


def tiny_model(kind: str) -> Any:
    """A model without dropout."""
    import transformers as hf

    torch.manual_seed(0)
    common = {"vocab_size": len(NUMBERS), "bos_token_id": 2, "eos_token_id": 3}
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 48}
    if kind == "gpt2":
        config = hf.GPT2Config(**common, **sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, initializer_range=0.3)
        return hf.GPT2LMHeadModel(config)
    if kind == "llama":
        return hf.LlamaForCausalLM(hf.LlamaConfig(**common, **sizes, intermediate_size=16, initializer_range=0.3))
    if kind == "t5":
        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2, "decoder_start_token_id": 0}
        return hf.T5ForConditionalGeneration(hf.T5Config(**common, **sizes, dropout_rate=0))
    drops = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
    return hf.BertForMaskedLM(hf.BertConfig(**common, **sizes, **drops, intermediate_size=16))


def rows(count: int = 16) -> pd.DataFrame:
    """Rows of two sites with a prompt and an answer, a chat of one or two turns, and words with tags."""
    rng, made = np.random.default_rng(0), []
    for at in range(count):
        words = rng.choice(["a", "c", "ba", "abb"], rng.integers(1, 5)).tolist()
        prompt, answer = " ".join(words), ("yes", "no no ab", "yes c")[at % 3]
        turns = []
        if at % 2:
            turns.append(("system", "c"))
        if at % 4 == 0:
            turns += [("user", "yes"), ("assistant", "yes")]
        chat = [{"role": role, "content": text} for role, text in [*turns, ("user", prompt), ("assistant", answer)]]
        tags = ["O" if len(each) == 1 else f"B-{len(each)}" for each in words]
        made.append((prompt, answer, chat, words, tags, 2 * at // count))
    return pd.DataFrame(made, columns=["prompt", "answer", "messages", "words", "tags", "site"])


def save_inputs(folder: Path) -> Path:
    """Write the folders ``gpt2``, ``llama``, ``t5`` and ``bert``, and ``rows`` with the same rows for both parts."""
    for kind in ("gpt2", "llama", "t5", "bert"):
        tiny_model(kind).save_pretrained(folder / kind)
        tokenizer(kind).save_pretrained(folder / kind)
    (folder / "rows").mkdir()
    for part in ("train", "test"):
        rows().to_json(folder / f"rows/{part}.jsonl", orient="records", lines=True)
    return folder
