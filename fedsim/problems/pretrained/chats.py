"""Applies the chat template of a tokenizer: to a whole chat, with a fixed date, and to find what it leaves out."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from os.path import commonprefix
from typing import Any

from fedsim.data.preprocessing.labels import is_answer

Chat = list[dict[str, Any]]

Marked = tuple[list[int], list[bool]]
"""Tokens, and which of them are trained."""

STAND_IN = "\ue000"
"""A character for private use, with which no answer begins or ends."""

TEMPLATE_DATE = "2024-07-26"
"""The day that templates get for today. Llama 3.1 has it in every chat."""

_DATE_MACRO = "{%- macro strftime_now(format) -%}"

_NOT_FOR_THE_MODEL = {"role", "weight", "name", "id", "tool_call_id"}


def fix_date(tokenizer: Any, day: str) -> None:
    """Write a day into the templates of a tokenizer that use today's, so that a saved tokenizer has it, too."""

    def fixed(template: str) -> str:
        if "strftime_now" not in template or template.startswith(_DATE_MACRO):
            return template
        calls = ""
        for code in sorted(set(re.findall(r"%-?[aAbBdDeFHIjmMpRSTuwyY]", template))):
            value = date.fromisoformat(day).strftime(f"%{code[-1]}")
            calls += f".replace('{code}', '{int(value) if '-' in code and value.isdecimal() else value}')"
        return f"{_DATE_MACRO}{{{{ format{calls} }}}}{{%- endmacro %}}\n{template}"

    if isinstance(templates := tokenizer.chat_template, dict):
        tokenizer.chat_template = {name: fixed(each) for name, each in templates.items()}
    elif templates:
        tokenizer.chat_template = fixed(templates)


def rendered(tokenizer: Any, chat: Chat, tools: Any, is_prompt: bool = False) -> str:
    """Return the text of a chat; with ``is_prompt``, the text after which the assistant answers."""
    return str(
        tokenizer.apply_chat_template(chat, tools=tools or None, add_generation_prompt=is_prompt, tokenize=False)
    )


def prompt_tokens(tokenizer: Any, chat: Chat, tools: Any = None) -> list[int]:
    """Return the tokens after which the assistant answers."""
    encoded = tokenizer.apply_chat_template(chat, tools=tools or None, add_generation_prompt=True, return_dict=True)
    return list(encoded["input_ids"])


def unseen_parts(tokenizer: Any, chat: Chat, tools: Any) -> Iterator[str]:
    """Yield the parts of a chat without which the next answer and its prompt have the same texts."""
    answers = [at for at, each in enumerate(chat) if is_answer(each)]

    def is_unseen(end: int, other: Chat, other_tools: Any) -> bool:
        with suppress(Exception):  # the template needs the part
            return all(
                rendered(tokenizer, chat[:count], tools, count == end)
                == rendered(tokenizer, other[:count], other_tools, count == end)
                for count in (end + 1, end)
                if count
            )
        return False

    if tools and is_unseen(answers[-1], chat, None):
        yield "tools"
    for at, message in enumerate(chat[: answers[-1] + 1]):
        for key in (key for key, value in message.items() if value and key not in _NOT_FOR_THE_MODEL):
            changed = {"content": STAND_IN} | {name: each for name, each in message.items() if name != key}
            if is_unseen(next(each for each in answers if each >= at), [*chat[:at], changed, *chat[at + 1 :]], tools):
                yield f"{key} of the role {message['role']}"


def chat_tokens(tokenizer: Any, chat: Chat, tools: Any = None) -> Marked:
    """Return the tokens of a whole chat up to its last answer, and which of them are of answers or end one."""
    do_all_count, tools = all(is_answer(each) for each in chat if each["role"] == "assistant"), tools or None
    if do_all_count and re.search(r"\{%-?\s*generation\s*-?%\}", tokenizer.get_chat_template(tools=tools)):
        encoded = tokenizer.apply_chat_template(chat, tools=tools, return_dict=True, return_assistant_tokens_mask=True)
        tokens, marks = list(encoded["input_ids"]), [bool(each) for each in encoded["assistant_masks"]]
    else:
        tokens, marks = _by_comparison(tokenizer, chat, tools)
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


def _by_comparison(tokenizer: Any, chat: Chat, tools: Any) -> Marked:
    """Find the answers for a template without ``{% generation %}``: the text that changes if one is replaced.

    The lengths of shorter chats would not do, because templates may write the last turn in another way.
    """
    text, spans = rendered(tokenizer, chat, tools), []
    for at in (at for at, each in enumerate(chat) if is_answer(each)):
        changed = [*chat[:at], {"role": "assistant", "content": STAND_IN}, *chat[at + 1 :]]
        other = rendered(tokenizer, changed, tools)
        start = in_common(text, other)
        spans.append((start, len(text) - in_common(text[start:][::-1], other[start:][::-1])))
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    # An empty answer has the token after it.
    marks = [
        any(first < max(end, start + 1) and last > start for start, end in spans)
        for first, last in encoded["offset_mapping"]
    ]
    return list(encoded["input_ids"]), marks


def in_common(one: str, other: str) -> int:
    """Return the number of characters with which both texts begin."""
    return len(commonprefix([one, other]))  # noqa: RUF071
