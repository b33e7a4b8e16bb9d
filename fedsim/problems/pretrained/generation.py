"""The settings with which a tuned language model generates, in predictions and in its saved folder."""

from __future__ import annotations

from typing import Any

from fedsim.data.tables.settings import as_list
from fedsim.problems.pretrained.answers import Answers
from fedsim.problems.pretrained.reasoning import Reasoning

_KEPT = ("bos_token_id", "decoder_start_token_id", "pad_token_id", "use_cache", "cache_implementation")


def make_greedy(model: Any, tokenizer: Any, has_task: bool) -> None:
    """Let a model of transformers choose the most likely token, until one with which the run's texts ended.

    Its own settings are dropped. A minimal length or a penalty for repetitions would change what it was trained to say.
    """
    from transformers import GenerationConfig

    own = model.generation_config
    ends = [*as_list(own.eos_token_id), *as_list(tokenizer.eos_token_id)]
    if has_task and tokenizer.chat_template and not model.config.is_encoder_decoder:
        marks = Reasoning.of(answers := Answers(tokenizer))
        ends += answers.ends if marks is None else marks.stops(answers)
    settings = {key: getattr(own, key) for key in _KEPT if getattr(own, key, None) is not None}
    settings = {"pad_token_id": tokenizer.pad_token_id, "eos_token_id": list(dict.fromkeys(ends)) or None} | settings
    model.generation_config = GenerationConfig(do_sample=False, num_beams=1, **settings)
