"""Separates a generated answer from its reasoning, by the marks that the chat template writes around reasoning."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fedsim.problems.pretrained.answers import _PROBE, _REASONING, Answers, _opening_tag, _squeezed
from fedsim.problems.pretrained.chats import STAND_IN, rendered

_THOUGHT = "\ue001"


@dataclass(frozen=True)
class Reasoning:
    """How a chat template marks reasoning.

    Attributes:
        tokenizer: with this template.
        opening: the text between a prompt and the reasoning; empty if the prompt has it.
        closing: the text that ends the reasoning.
        next_opening: the text between ``closing`` and an answer. A call of a tool has another one.
    """

    tokenizer: Any
    opening: str
    closing: str
    next_opening: str

    @classmethod
    def of(cls, answers: Answers) -> Reasoning | None:
        """Return the marks of a template; None if it has no place for reasoning."""
        added = [each.content for each in answers.tokenizer.added_tokens_decoder.values() if each.content.strip()]
        for opening, between in _marks(answers, added):
            if between := between.strip():
                closing = max(filter(between.startswith, added), key=len, default=between)
                return cls(answers.tokenizer, opening.strip(), closing, between.removeprefix(closing))
        return None

    def split(self, tokens: list[int], is_cut_in_prompts_block: bool) -> tuple[str, str] | None:
        """Return the reasoning and the answer in generated tokens; None if they have no marks of reasoning.

        The answer is empty if the reasoning has no end. If the prompt opens the reasoning, the tokens cannot show this,
        and ``is_cut_in_prompts_block`` decides.
        """
        text = self.tokenizer.decode(tokens)
        opened, closed = re.match(_spaced(self.opening), text), re.search(_spaced(self.closing), text)
        if opened is None and (closed is None or self.next_opening):  # such a closing may end other messages, too
            return None
        start = opened.end() if opened else 0
        if closed is None:
            return (self._plain(text[start:]), "") if self.opening or is_cut_in_prompts_block else None
        answer = re.sub(rf"\A{_spaced(self.next_opening)}", "", text[closed.end() :])
        if self.next_opening:
            answer = re.split(_spaced(self.closing), answer)[0]
        return self._plain(text[start : closed.start()]), self._plain(answer)

    def stops(self, answers: Answers) -> list[int]:
        """Return the tokens that end generation: those that end answers, unless one ends reasoning but no chat."""
        (tokens, _), *_ = answers.sequences(_PROBE)[0]
        closing = self.tokenizer.convert_tokens_to_ids(self.closing)
        return [each for each in answers.ends if each != closing or each == answers._last(tokens)]

    def _plain(self, text: str) -> str:
        """Return a text without special tokens."""
        special = [each.content for each in self.tokenizer.added_tokens_decoder.values() if each.special]
        return re.sub("|".join(map(re.escape, sorted(special, key=len, reverse=True))), "", text).strip()


def _marks(answers: Answers, added: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the texts before and after reasoning, for each way in which a template shows that it handles reasoning."""
    tokenizer, (question, answer) = answers.tokenizer, _PROBE
    try:
        prompt = rendered(tokenizer, [question], None, is_prompt=True)
    except Exception:  # a template may raise anything
        return
    # It writes a field of the message before the answer.
    for key in _REASONING:
        with suppress(Exception):
            text, _ = answers._continuation([question, answer | {key: _THOUGHT, "content": STAND_IN}], None, prompt)
            if found := re.match(f"(.*){_THOUGHT}(.*){STAND_IN}", text, re.S):
                yield found[1], found[2]
    # Its prompt opens a block.
    if (tag := _opening_tag(prompt)) and tag not in rendered(tokenizer, [question, answer, question], None):
        yield "", tag.replace("<", "</")
    # It removes from earlier answers what precedes a token.
    for token in (each for each in added if each in tokenizer.get_chat_template()):
        with suppress(Exception):
            text = rendered(tokenizer, [question, answer | {"content": _THOUGHT + token + STAND_IN}, *_PROBE], None)
            if STAND_IN in text and _THOUGHT not in text:
                yield token.replace("</", "<"), token


def _spaced(mark: str) -> str:
    """Return a pattern for a mark with any spaces, which tokenizers add and drop."""
    return "".join(rf"\s*{re.escape(each)}" for each in _squeezed(mark))
