"""Tokenizes chats so that the tokens before each answer are exactly the prompt after which a model generates it.

Many templates write a whole chat in another way than its prompts: they insert an empty reasoning block, open one only
in the prompt, or move the system message to the last turn. Then each answer follows its own prompt.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from typing import Any

from fedsim.data.preprocessing.labels import is_answer
from fedsim.problems.pretrained.chats import STAND_IN, Chat, Marked, chat_tokens, in_common, rendered

_REASONING = ("reasoning_content", "thinking", "reasoning")

_PROBE: Chat = [{"role": each, "content": "a"} for each in ("user", "assistant")]

_CALL: dict[str, Any] = {
    "role": "assistant",
    "content": "",
    "tool_calls": [{"type": "function", "id": "a" * 9, "function": {"name": "a", "arguments": {}}}],
}


@dataclass(frozen=True)
class Answers:
    """Finds the tokens of the answers in chats, for a tokenizer with a chat template."""

    tokenizer: Any

    def sequences(self, chat: Chat, tools: Any = None) -> tuple[list[Marked], bool]:
        """Return one or more sequences that have all answers of a chat, and whether each answer follows its prompt."""
        return self._sequences(chat, tools, self.ends)

    @cached_property
    def ends(self) -> list[int]:
        """The tokens with which answers end: the last one of a chat, earlier ones, and calls of tools."""
        ends = [self.tokenizer.eos_token_id]
        for chat in (_PROBE, _PROBE * 2, [_PROBE[0], _CALL]):
            with suppress(Exception):  # a template may raise anything
                for tokens, marks in self._sequences(chat, None, self._special)[0]:
                    ends += [self._last(tokens[start:end]) for start, end in _spans(marks)]
        return [each for each in dict.fromkeys(ends) if each in self._special]

    @cached_property
    def opening(self) -> list[int]:
        """The tokens that the template puts between a prompt and any answer, such as an empty reasoning block."""
        with suppress(Exception):
            prompt = rendered(self.tokenizer, _PROBE[:1], None, is_prompt=True)
            text, _ = self._continuation([_PROBE[0], {"role": "assistant", "content": STAND_IN}], None, prompt)
            return self._after(prompt, text.partition(STAND_IN)[0].rstrip())
        return []

    @cached_property
    def _special(self) -> dict[int, str]:
        added, unknown = self.tokenizer.added_tokens_decoder, self.tokenizer.unk_token_id
        special = {at: each.content for at, each in added.items() if each.special and at != unknown}
        end = self.tokenizer.eos_token_id  # that of GPT-2 is the unknown token, too
        return special if end is None else special | {end: self.tokenizer.eos_token}

    def _sequences(self, chat: Chat, tools: Any, ends: Collection[int]) -> tuple[list[Marked], bool]:
        prompts: dict[int, str | None] = {at: None for at, each in enumerate(chat) if is_answer(each)}
        for at in prompts:
            with suppress(Exception):  # as for a greeting before the first message of the user
                prompts[at] = rendered(self.tokenizer, chat[:at], tools, is_prompt=True)
        known = {at: each for at, each in prompts.items() if each is not None}
        try:
            whole = chat_tokens(self.tokenizer, chat, tools)
        except Exception:
            if not known:
                raise
            return self._one_by_one(chat, tools, known), len(known) == len(prompts)
        if self._follows_prompts(whole, list(prompts.values()), ends) and self._shows_answers(chat, tools):
            return [whole], len(known) == len(prompts)
        with suppress(Exception):
            if known:
                return self._one_by_one(chat, tools, known), len(known) == len(prompts)
        return [whole], False

    def _follows_prompts(self, whole: Marked, prompts: list[str | None], ends: Collection[int]) -> bool:
        """Return whether each answer of a sequence follows its prompt, and ends where generation stops."""
        tokens, spans = whole[0], list(_spans(whole[1]))
        return len(spans) == len(prompts) and all(
            (prompt is None or tokens[:start] == self._encoded(prompt))
            and (not ends or self._last(tokens[start:end]) in ends)
            for (start, end), prompt in zip(spans, prompts, strict=True)
        )

    def _shows_answers(self, chat: Chat, tools: Any) -> bool:
        """Return whether the whole chat has the texts of all answers. Templates remove earlier reasoning."""
        text = _squeezed(rendered(self.tokenizer, chat, tools))
        parts = (each.get(key, "") for each in filter(is_answer, chat) for key in ("content", *_REASONING))
        return all(_squeezed(str(each)) in text for each in parts)

    def _one_by_one(self, chat: Chat, tools: Any, prompts: dict[int, str]) -> list[Marked]:
        """Put each answer after its prompt. A sequence goes on if the next prompt begins with it."""
        sequences: list[Marked] = []
        for at, prompt in prompts.items():
            text, is_closed = self._continuation(chat[: at + 1], tools, prompt)
            tokens, answer = self._encoded(prompt), self._after(prompt, text)
            if not is_closed and self.tokenizer.eos_token_id not in (None, *answer[-1:]):
                answer.append(self.tokenizer.eos_token_id)
            if not (tokens and answer):
                raise ValueError("the chat has no answer that the model's template shows")
            goes_on = sequences and tokens[: len(sequences[-1][0])] == sequences[-1][0]
            marks = sequences.pop()[1] if goes_on else []
            sequences.append((tokens + answer, marks + [False] * (len(tokens) - len(marks)) + [True] * len(answer)))
        return sequences

    def _continuation(self, chat: Chat, tools: Any, prompt: str) -> tuple[str, bool]:
        """Return the text of a chat's last message after its prompt, and whether a special token ends it."""
        full, content = rendered(self.tokenizer, chat, tools), chat[-1]["content"]
        other = rendered(self.tokenizer, [*chat[:-1], {"role": "assistant", "content": STAND_IN}], tools)
        head, is_shown, tail = other.rpartition(STAND_IN)
        if not is_shown:
            raise ValueError("the chat has no answer that the model's template shows")
        if not full.endswith(tail):  # a call of a tool may have an end of its own
            text = _after_prompt(full, head, prompt).rstrip()
            return text, text.endswith(tuple(self._special.values()))
        full = full.removesuffix(tail)
        is_cut = full.startswith(head) and _squeezed(content).endswith(_squeezed(full[len(head) :]))
        if is_cut and (tag := _opening_tag(prompt)) and content.lstrip().startswith(tag):
            full = prompt + content.lstrip().removeprefix(tag).lstrip()  # the answer goes on in the prompt's block
        elif is_cut and _squeezed(content) not in _squeezed(full):  # the template has removed the reasoning
            full = head.removesuffix(_closing_tag(head, prompt)) + content
        end = max((each for each in self._special.values() if tail.lstrip().startswith(each)), key=len, default="")
        return _after_prompt(full, head, prompt) + tail[: tail.index(end) + len(end)], bool(end)

    def _after(self, prompt: str, text: str) -> list[int]:
        """Return the tokens of a text that follows a prompt. No token may span both."""
        before, together = self._encoded(prompt), self._encoded(prompt + text)
        return together[len(before) :] if together[: len(before)] == before else self._encoded(text)

    def _encoded(self, text: str) -> list[int]:
        return list(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])

    def _last(self, tokens: list[int]) -> int | None:
        """Return the last token that is no space."""
        return next(
            (each for each in tokens[::-1] if each in self._special or self.tokenizer.decode(each).strip()), None
        )


def _after_prompt(full: str, head: str, prompt: str) -> str:
    """Return the part of a chat that continues ``prompt``. ``head`` is the text before a plain answer in its place."""
    if full.startswith(prompt):
        return full[len(prompt) :]
    tag = _opening_tag(prompt)
    if tag and full.startswith(prompt.rstrip()):
        return full[len(prompt.rstrip()) :].lstrip()
    if full.startswith(head):
        text = _closing_tag(head, prompt) + full[len(head) :]
    else:  # the texts may part within a tag
        text = full[len(re.sub(r"[<\[][^<>\[\]\s]*\Z", "", full[: in_common(full, head)])) :]
    return text.lstrip().removeprefix(tag).lstrip() if tag and text.lstrip().startswith(tag) else text


def _opening_tag(prompt: str) -> str:
    """Return the tag such as ``<think>`` with which a prompt ends; empty if there is none."""
    found = re.search(r"(<[\w:]+>)\s*\Z", prompt[-100:])
    return found[1] if found else ""


def _closing_tag(head: str, prompt: str) -> str:
    """Return the end of ``head``, if it closes the block that the prompt opens."""
    tag = _opening_tag(prompt).replace("<", "</")
    return head[head.rindex(tag) :] if tag and head.rstrip().endswith(tag) else ""


def _squeezed(text: str) -> str:
    return "".join(text.split())


def _spans(marks: list[bool]) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each stretch of marked tokens."""
    end = 0
    for is_marked, same in groupby(marks):
        start, end = end, end + len(list(same))
        if is_marked:
            yield start, end
