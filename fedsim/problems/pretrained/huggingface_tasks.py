"""Tokenizes prompts with answers, chats, and words with tags. Answers and the first tokens of words have labels."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import Any, ClassVar

import torch
from torch.nn.utils.rnn import pad_sequence
from typing_extensions import override

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.labels import IGNORED, is_answer
from fedsim.data.summary import shown
from fedsim.problems.pretrained.answers import Answers
from fedsim.problems.pretrained.chats import Chat, prompt_tokens, unseen_parts
from fedsim.problems.pretrained.huggingface_inputs import Tokenize
from fedsim.problems.torch_modules.causality import label_offset, tokens_in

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

    def whole(self, item: dict[str, Any], flaws: Counter[str]) -> list[Tokens]:
        """Return the sequences of an example with all their tokens, and count the warnings about it in ``flaws``."""
        raise NotImplementedError

    def sequences(self, item: dict[str, Any]) -> list[Tokens]:
        """Return the sequences of an example, of at most ``length`` tokens each. Only a chat may have several."""
        raise NotImplementedError

    def cut(self, item: dict[str, Any]) -> Tokens:
        """Return the tokens and labels of an example's row in a batch."""
        return _joined(self.sequences(item))

    @override
    def __call__(self, items: list[Any]) -> dict[str, Any]:
        from transformers import DataCollatorForSeq2Seq

        examples = [self.sequences(each) for each in items]
        rows = [{"input_ids": tokens, "labels": labels} for tokens, labels in map(_joined, examples)]
        batch = DataCollatorForSeq2Seq(self.tokenizer)(rows)  # it pads labels with -100, of any task
        if any(len(each) > 1 for each in examples):  # see packed_chats
            numbers = [[at for at, (tokens, _) in enumerate(each, 1) for _ in tokens] for each in examples]
            batch["attention_mask"] = pad_sequence([torch.tensor(each) for each in numbers], batch_first=True)
        return {name: batch[name] for name in ("input_ids", "attention_mask", "labels") if name in batch}

    @override
    def lengths(self, items: list[Any]) -> list[int]:
        return [len(self.cut(each)[0]) for each in items]

    def check(self, *parts: Any) -> bool:
        """Tokenize all examples, so that none fails during the run, and warn of what they lose.

        Returns:
            Whether an example has several sequences.
        """
        lengths, flaws, has_several = [], Counter[str](), False
        for item in (each for part in parts for each in part.items(part.rows)):
            try:
                sequences = self.whole(item, flaws)
            except Exception as error:  # a template may raise anything
                reason = error_text(error).partition("\n")[0]
                raise ConfigError(
                    f"{self.examples.name}: the model cannot take {ascii(item)[:100]} ({reason}); correct it"
                ) from error
            lengths.append(max(map(len, chain(*sequences))))
            has_several |= len(sequences) > 1
        for flaw, count in flaws.items():
            warn_once(f"{self.examples.name}: in {count:,} of {len(lengths):,} examples, {flaw}")
        if count := sum(each > self.length for each in lengths):
            warn_once(
                f"model.length: {count:,} of {len(lengths):,} examples have more than {self.length} tokens, up to "
                f"{max(lengths):,}; they lose {self.loss_of_cut}"
            )
        return has_several


@dataclass(frozen=True)
class TokenizeAnswers(TokenizeTask):
    """For a causal model. Without a chat template, the text is the prompt, a line break, and the answer."""

    loss_of_cut = "the beginning of the prompt, and then the end of the answer"

    @cached_property
    def answers(self) -> Answers:
        """Finds the answers in chats."""
        return Answers(self.tokenizer)

    @cached_property
    def _unseen(self) -> dict[Any, list[str]]:
        """What the template leaves out, by the roles and keys of a chat's messages."""
        return {}

    def prompt(self, given: Any) -> list[int]:
        """Return the tokens that the model continues, for a text, or for ``messages`` and ``tools``."""
        if not isinstance(given, str):
            return prompt_tokens(self.tokenizer, given["messages"], given.get("tools"))
        if not self.tokenizer.chat_template:
            return list(self.tokenizer(f"{given}\n", verbose=False)["input_ids"])
        return prompt_tokens(self.tokenizer, [{"role": "user", "content": given}])

    @override
    def whole(self, item: dict[str, Any], flaws: Counter[str]) -> list[Tokens]:
        sequences, is_matched = self._uncut(item)
        if not is_matched:
            flaws[
                "the chat template makes no prompt for an answer, so predictions begin with other tokens than "
                "training; begin each chat with a message of the user, or take another model"
            ] += 1
        if self.tokenizer.chat_template:
            flaws.update(self._left_out(_chat_of(item), item.get("tools")))
        return sequences

    @override
    def sequences(self, item: dict[str, Any]) -> list[Tokens]:
        sequences = []
        for tokens, labels in self._uncut(item)[0]:
            prompt = next(at for at, each in enumerate(labels) if each != IGNORED)
            lost = max(0, min(len(tokens) - self.length, prompt - self.length // 2))
            sequences.append((without_first(self.tokenizer, tokens, lost)[: self.length], labels[lost:][: self.length]))
        return sequences

    def _uncut(self, item: dict[str, Any]) -> tuple[list[Tokens], bool]:
        """Return the sequences of an example, and False if an answer cannot follow its prompt."""
        if not self.tokenizer.chat_template:
            prompt = self.prompt(item["prompt"])
            answer = self.tokenizer(item["answer"], add_special_tokens=False, verbose=False)["input_ids"]
            answer = _ended(self.tokenizer, answer)
            return [(prompt + answer, [IGNORED] * len(prompt) + answer)], True
        marked, is_matched = self.answers.sequences(_chat_of(item), item.get("tools"))
        labels = ([token if mark else IGNORED for token, mark in zip(*each, strict=True)] for each in marked)
        return list(zip((tokens for tokens, _ in marked), labels, strict=True)), is_matched

    def _left_out(self, chat: Chat, tools: Any) -> list[str]:
        """Return a warning for each part of a chat that the model does not get."""
        form = bool(tools), *((each["role"], is_answer(each), *(k for k in each if each[k])) for each in chat)
        if form not in self._unseen:
            self._unseen[form] = [
                f"the chat template leaves out the {shown(each)}; write this into the content of a message, or take a "
                "model whose template shows it"
                for each in dict.fromkeys(unseen_parts(self.tokenizer, chat, tools))
            ]
            if not is_answer(chat[-1]):
                self._unseen[form].append("the messages after the last answer are not trained on")
        return self._unseen[form]


@dataclass(frozen=True)
class TokenizePairs(TokenizeTask):
    """For an encoder, which reads the prompt, and a decoder, which writes the answer."""

    loss_of_cut = "the end of the prompt or of the answer"

    def prompt(self, given: str) -> list[int]:
        """Return the tokens that the encoder reads."""
        return list(self.tokenizer(given, truncation=True, max_length=self.length)["input_ids"])

    @override
    def whole(self, item: dict[str, Any], flaws: Counter[str]) -> list[Tokens]:
        encoded = self.tokenizer(item["prompt"], text_target=item["answer"], verbose=False)
        return [(encoded["input_ids"], _ended(self.tokenizer, encoded["labels"]))]

    @override
    def sequences(self, item: dict[str, Any]) -> list[Tokens]:
        return [(self.prompt(item["prompt"]), self.whole(item, Counter())[0][1][: self.length])]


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
    def whole(self, item: dict[str, Any], flaws: Counter[str]) -> list[Tokens]:
        return [self._labelled(item, is_cut=False)]

    @override
    def sequences(self, item: dict[str, Any]) -> list[Tokens]:
        return [self._labelled(item, is_cut=True)]


def without_first(tokenizer: Any, tokens: list[int], count: int) -> list[int]:
    """Return the tokens without the first ones. A token for the beginning of a text stays; models rely on it."""
    kept = int(tokens[:1] == [tokenizer.bos_token_id])
    return tokens[:kept] + tokens[kept + count :]


def _chat_of(item: dict[str, Any]) -> Chat:
    turns = (("user", "prompt"), ("assistant", "answer"))
    return item.get("messages") or [{"role": role, "content": item[key]} for role, key in turns]


def _joined(sequences: list[Tokens]) -> Tokens:
    return [each for tokens, _ in sequences for each in tokens], [each for _, labels in sequences for each in labels]


def _ended(tokenizer: Any, answer: list[int]) -> list[int]:
    end = tokenizer.eos_token_id
    return list(answer) if end is None or end in answer[-2:] else [*answer, end]
