"""Tokenizes prompts with answers, chats, and words with tags. Answers and the first tokens of words have labels."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from typing_extensions import override

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.dataset import Dataset
from fedsim.data.labels import IGNORED
from fedsim.problems.pretrained.chats import chat_tokens, prompt_tokens
from fedsim.problems.pretrained.huggingface_inputs import Tokenize
from fedsim.problems.torch_modules.causality import label_offset, tokens_in

__all__: list[str] = []

Tokens = tuple[list[int], list[int]]
"""The inputs and the labels of an example."""


def find_task(data: Dataset, kind: str) -> str:
    """Return ``answers``, ``chat`` or ``tags``; empty for classes and numbers, and for texts that are continued."""
    if kind != "tokens" or data.targets != "sequence":
        return str(data.encoding.inputs.get("task", ""))
    inputs, labels = data.some_examples()
    tokens = tokens_in(inputs)
    if tokens is None or tokens.shape != labels.shape:
        return "answers"
    return "tags" if label_offset(tokens, labels) is None and (labels != IGNORED).any() else ""


@dataclass(frozen=True)
class TokenizeTask(Tokenize):
    """Tokenizes one example at a time, and pads them by a collator of transformers."""

    loss_of_cut: ClassVar[str]
    """What an example loses if it is too long."""

    def whole(self, item: dict[str, Any]) -> Tokens:
        """Return all tokens and labels of an example."""
        raise NotImplementedError

    def cut(self, item: dict[str, Any]) -> Tokens:
        """Return at most ``length`` tokens and labels of an example."""
        raise NotImplementedError

    @override
    def __call__(self, items: list[Any]) -> dict[str, Any]:
        from transformers import DataCollatorForSeq2Seq

        rows = [{"input_ids": tokens, "labels": labels} for tokens, labels in map(self.cut, items)]
        batch = DataCollatorForSeq2Seq(self.tokenizer)(rows)  # it pads labels with -100, of any task
        return {name: batch[name] for name in ("input_ids", "attention_mask", "labels") if name in batch}

    @override
    def lengths(self, items: list[Any]) -> list[int]:
        return [len(self.cut(each)[0]) for each in items]

    def check(self, *parts: Any) -> None:
        """Tokenize all examples, so that none fails during the run, and warn of those that are too long."""
        lengths = []
        for item in (each for part in parts for each in part.items(part.rows)):
            try:
                lengths.append(max(map(len, self.whole(item))))
            except Exception as error:  # a template may raise anything
                reason = error_text(error).partition("\n")[0]
                raise ConfigError(
                    f"{self.examples.name}: the model cannot take {ascii(item)[:100]} ({reason}); correct it"
                ) from error
        if count := sum(each > self.length for each in lengths):
            warn_once(
                f"model.length: {count:,} of {len(lengths):,} examples have more than {self.length} tokens, up to "
                f"{max(lengths):,}; they lose {self.loss_of_cut}"
            )


@dataclass(frozen=True)
class TokenizeAnswers(TokenizeTask):
    """For a causal model. Without a chat template, the text is the prompt, a line break, and the answer."""

    loss_of_cut = "the beginning of the prompt, and then the end of the answer"

    def prompt(self, given: Any) -> list[int]:
        """Return the tokens that the model continues, for a text or for messages."""
        if not self.tokenizer.chat_template:
            return list(self.tokenizer(f"{given}\n", verbose=False)["input_ids"])
        return prompt_tokens(self.tokenizer, [{"role": "user", "content": given}] if isinstance(given, str) else given)

    @override
    def whole(self, item: dict[str, Any]) -> Tokens:
        if self.tokenizer.chat_template:
            turns = (("user", "prompt"), ("assistant", "answer"))
            chat = item.get("messages") or [{"role": role, "content": item[key]} for role, key in turns]
            tokens, marks = chat_tokens(self.tokenizer, chat)
            return tokens, [token if mark else IGNORED for token, mark in zip(tokens, marks, strict=True)]
        prompt = self.prompt(item["prompt"])
        answer = self.tokenizer(item["answer"], add_special_tokens=False, verbose=False)["input_ids"]
        answer = _ended(self.tokenizer, answer)
        return prompt + answer, [IGNORED] * len(prompt) + answer

    @override
    def cut(self, item: dict[str, Any]) -> Tokens:
        tokens, labels = self.whole(item)
        prompt = next(at for at, each in enumerate(labels) if each != IGNORED)
        lost = max(0, min(len(tokens) - self.length, prompt - self.length // 2))
        return without_first(self.tokenizer, tokens, lost)[: self.length], labels[lost:][: self.length]


@dataclass(frozen=True)
class TokenizePairs(TokenizeTask):
    """For an encoder, which reads the prompt, and a decoder, which writes the answer."""

    loss_of_cut = "the end of the prompt or of the answer"

    def prompt(self, given: str) -> list[int]:
        """Return the tokens that the encoder reads."""
        return list(self.tokenizer(given, truncation=True, max_length=self.length)["input_ids"])

    @override
    def whole(self, item: dict[str, Any]) -> Tokens:
        encoded = self.tokenizer(item["prompt"], text_target=item["answer"], verbose=False)
        return encoded["input_ids"], _ended(self.tokenizer, encoded["labels"])

    @override
    def cut(self, item: dict[str, Any]) -> Tokens:
        return self.prompt(item["prompt"]), self.whole(item)[1][: self.length]


@dataclass(frozen=True)
class TokenizeWords(TokenizeTask):
    """For tags: the first token of a word has its tag."""

    loss_of_cut = "their last words"

    def encoded(self, words: list[str], is_cut: bool = True) -> tuple[list[int], dict[int, int]]:
        """Return the tokens of words, and the position of the first token of each word that has one."""
        limit = {"truncation": True, "max_length": self.length} if is_cut else {}
        encoded = self.tokenizer(words, is_split_into_words=True, verbose=False, **limit)
        firsts = {word: at for at, word in reversed(list(enumerate(encoded.word_ids()))) if word is not None}
        return encoded["input_ids"], firsts

    def _labelled(self, item: dict[str, Any], is_cut: bool) -> Tokens:
        tokens, firsts = self.encoded(item["words"], is_cut)
        tags = {at: item["tags"][word] for word, at in firsts.items()}
        return tokens, [tags.get(at, IGNORED) for at in range(len(tokens))]

    @override
    def whole(self, item: dict[str, Any]) -> Tokens:
        return self._labelled(item, is_cut=False)

    @override
    def cut(self, item: dict[str, Any]) -> Tokens:
        return self._labelled(item, is_cut=True)


def without_first(tokenizer: Any, tokens: list[int], count: int) -> list[int]:
    """Return the tokens without the first ones. A token for the beginning of a text stays; models rely on it."""
    kept = int(tokens[:1] == [tokenizer.bos_token_id])
    return tokens[:kept] + tokens[kept + count :]


def _ended(tokenizer: Any, answer: list[int]) -> list[int]:
    end = tokenizer.eos_token_id
    return list(answer) if end is None or end in answer[-2:] else [*answer, end]
