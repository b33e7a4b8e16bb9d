"""Tokenizes chats by the template of a tokenizer, and finds the tokens of the assistant's answers."""

from __future__ import annotations

import re
from os.path import commonprefix
from typing import Any

from fedsim.data.labels import is_answer
from fedsim.data.tables.settings import as_list

__all__: list[str] = []

Chat = list[dict[str, Any]]

_STAND_IN = "\ue000"
"""A character for private use, with which no answer begins or ends."""


def prompt_tokens(tokenizer: Any, chat: Chat) -> list[int]:
    """Return the tokens after which the assistant answers."""
    return list(tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=True)["input_ids"])


def chat_tokens(tokenizer: Any, chat: Chat) -> tuple[list[int], list[bool]]:
    """Return the tokens of a chat up to its last answer, and which of them are of answers or end one."""
    do_all_count = all(is_answer(each) for each in chat if each["role"] == "assistant")
    if do_all_count and re.search(r"\{%-?\s*generation\s*-?%\}", tokenizer.get_chat_template()):
        encoded = tokenizer.apply_chat_template(chat, return_dict=True, return_assistant_tokens_mask=True)
        tokens, marks = list(encoded["input_ids"]), [bool(each) for each in encoded["assistant_masks"]]
    else:
        tokens, marks = _by_comparison(tokenizer, chat)
    if not any(marks):
        raise ValueError("the chat has no answer that the model's template shows")
    special = {at for at, each in tokenizer.added_tokens_decoder.items() if each.special} - {tokenizer.unk_token_id}

    def skip_spaces(at: int, step: int) -> int:
        while 0 <= at < len(tokens) and tokens[at] not in special and not tokenizer.decode(tokens[at]).strip():
            at += step
        return at

    # The model must learn the token that ends an answer, or it would never stop.
    is_ended = False
    for end in [at + 1 for at, each in enumerate(marks) if each and not any(marks[at + 1 : at + 2])]:
        is_ended = tokens[skip_spaces(end - 1, -1)] in special
        if not is_ended and (after := skip_spaces(end, 1)) < len(tokens) and tokens[after] in special:
            marks[end : after + 1], is_ended = [True] * (after + 1 - end), True
    end = len(marks) - marks[::-1].index(True)
    added = [] if is_ended or tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
    return tokens[:end] + added, marks[:end] + [True] * len(added)


def end_tokens(model: Any, tokenizer: Any, has_task: bool) -> list[int]:
    """Return the tokens at which a language model stops: its own, its tokenizer's, and for a task its template's."""
    has_template = has_task and tokenizer.chat_template and not model.config.is_encoder_decoder
    ends = [*as_list(model.generation_config.eos_token_id), *as_list(tokenizer.eos_token_id)]
    return list(dict.fromkeys([*ends, *(end_of_answers(tokenizer) if has_template else ())]))


def end_of_answers(tokenizer: Any) -> list[int]:
    """Return the special tokens with which the template ends an answer."""
    tokens, marks = chat_tokens(tokenizer, [{"role": each, "content": "a"} for each in ("user", "assistant")])
    answer = [token for token, mark in zip(tokens, marks, strict=True) if mark]
    added = tokenizer.added_tokens_decoder
    return [each for each in answer if each in added and added[each].special][-1:]


def _by_comparison(tokenizer: Any, chat: Chat) -> tuple[list[int], list[bool]]:
    """Find the answers for a template without ``{% generation %}``: the text that changes if one is replaced.

    The lengths of shorter chats would not do, because templates may write the last turn in another way.
    """
    text, spans = tokenizer.apply_chat_template(chat, tokenize=False), []
    for at in (at for at, each in enumerate(chat) if is_answer(each)):
        changed = [*chat[:at], {"role": "assistant", "content": _STAND_IN}, *chat[at + 1 :]]
        other = tokenizer.apply_chat_template(changed, tokenize=False)
        start = _in_common(text, other)
        spans.append((start, len(text) - _in_common(text[start:][::-1], other[start:][::-1])))
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    # An empty answer has the token after it.
    marks = [
        any(first < max(end, start + 1) and last > start for start, end in spans)
        for first, last in encoded["offset_mapping"]
    ]
    return list(encoded["input_ids"]), marks


def _in_common(one: str, other: str) -> int:
    return len(commonprefix([one, other]))  # noqa: RUF071
