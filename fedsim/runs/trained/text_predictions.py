"""Generates answers with a pretrained language model, and gives tags for words."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, takewhile
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.summary import listed
from fedsim.data.tables.reading.parts import new_conll, read_new_rows
from fedsim.data.tables.settings import CONTEXT, as_list
from fedsim.data.tables.table import Table
from fedsim.data.text.chat_columns import ChatColumns, are_chats
from fedsim.data.text.text_tasks import as_messages, as_words, task_inputs
from fedsim.problems.pretrained.generation import make_greedy
from fedsim.problems.pretrained.hub import in_one_line, quietly
from fedsim.problems.pretrained.huggingface_tasks import TokenizeWords, without_first
from fedsim.problems.pretrained.reasoning import Reasoning
from fedsim.problems.scoring.model_interface import ModelInterface
from fedsim.runs.trained.new_inputs import TEXTS_AT_ONCE, _lines_or_given, _of_each_table, _table, _texts


def predict_texts(
    module: Any, model: Any, given: Any, encoding: Encoding, interface: ModelInterface
) -> tuple[pd.DataFrame, list[str] | None]:
    """Return the answer, the continuation or the tags of each example, and the file of each if there are several.

    Args:
        module: the trained model, in evaluation mode.
        model: the problem's argument ``model``, which has the tokenizer.
        given: the user's examples, or their path.
        encoding: the run's encoding.
        interface: what the run's module does.
    """
    if not hasattr(model, "collate_for"):
        raise ConfigError("module: the run needs the tokenizer of its pretrained model; pass its name or folder")
    task, count, collate = interface.task, interface.texts, model.collate_for(None)
    parts, files = _of_each_table(given, lambda each: _examples(each, encoding, task, count))
    examples = [each for part in parts for each in part]
    if not examples:
        raise ConfigError("inputs: there are no examples to predict")
    with quietly():
        if task == "tags":
            return _tags(module, collate, examples, encoding.label_names or ()), files
        try:
            prompts = [collate.prompt(each) if task else collate.tokenizer(each)["input_ids"] for each in examples]
        except Exception as error:  # a template may raise anything
            raise ConfigError(f"inputs: the model's template rejects a chat ({error_text(error)})") from error
        with in_one_line("model: transformers cannot generate with it", "check the saved folder's config.json"):
            return _answers(module, collate, prompts, task), files


def _examples(given: Any, encoding: Encoding, task: str, count: int) -> list[Any]:
    """Return prompts, chats that await an answer, or lists of words."""
    if not task:
        return ["\n".join(each.values()) for each in _texts(given, encoding, count)]
    inputs, names = encoding.inputs, [str(each) for each in as_list(encoding.inputs.get("text"))]
    given = _table_or_list(given, encoding, task, names)
    table, context = None, {key: str(inputs[key]) for key in CONTEXT if key in inputs}
    if isinstance(given, list) and not _has_mappings(given):
        examples = [_example(each, task) for each in given]
    else:
        rows = Path(given) if isinstance(given, os.PathLike) else _rows(given, names)
        table = read_new_rows(rows, inputs, names, [*names, *context.values()], [])
        examples = _of_table(table, task, names, {key: each for key, each in context.items() if table.find(each)})
    _warn_of_lacking_context(table, context)
    if task == "chat":
        _remove_answers(examples)
    return examples


def _table_or_list(given: Any, encoding: Encoding, task: str, names: list[str]) -> Any:
    """Return the user's inputs as a path, a data frame, a mapping of columns, or a list with an item per example."""
    is_file = isinstance(given, (str, os.PathLike)) and os.path.isfile(given)
    if is_file and new_conll(Path(given), encoding.inputs) is not None:
        return Path(given)
    given = _lines_or_given(given, encoding)
    if isinstance(given, (os.PathLike, pd.DataFrame, Mapping)):
        return given
    items = list(given)
    is_one_chat = task != "tags" and _has_mappings(items) and "role" in items[0] and names[0] not in items[0]
    return [items] if is_one_chat else items


def _has_mappings(items: list[Any]) -> bool:
    return bool(items) and isinstance(items[0], Mapping)


def _warn_of_lacking_context(table: Table | None, context: Mapping[str, str]) -> None:
    if lacking := [each for each in context.values() if table is None or table.find(each) is None]:
        warn_once(f"inputs: the model was trained with the columns {listed(lacking)}, and answers without them now")


def _remove_answers(chats: list[Any]) -> None:
    """Remove the answer with which a chat of the training data ends."""
    for chat in chats:
        messages = chat["messages"]
        if len(messages) > 1 and messages[-1]["role"] == "assistant":
            messages.pop()


def _rows(given: Any, names: list[str]) -> Any:
    """As ``_table``; a mapping whose prompt is a text or one chat is one row, although it has lists."""
    cell = given.get(names[0]) if isinstance(given, Mapping) else None
    is_chat = isinstance(cell, list) and _has_mappings(cell)
    return _table([given] if is_chat or isinstance(cell, str) else given)


def _of_table(table: Table, task: str, names: list[str], context: dict[str, str]) -> list[Any]:
    if task == "tags" or (task == "answers" and not are_chats([table], names, [], context)):
        return task_inputs(table, task, names)
    return ChatColumns(names, None if task == "chat" else "", **context).examples(table, has_answers=False)


def _example(given: Any, task: str) -> Any:
    try:
        if task == "tags":
            return as_words(given)
        if task == "chat" or (
            isinstance(given, (list, tuple, np.ndarray)) and any(isinstance(e, Mapping) for e in given)
        ):
            return {"messages": [{"role": "user", "content": given}] if isinstance(given, str) else as_messages(given)}
    except ValueError as error:
        raise ConfigError(f"inputs: an example is {error}") from None
    texts = list(given) if isinstance(given, (list, tuple)) else [given]
    if not all(isinstance(each, str) for each in texts):
        raise ConfigError("inputs: each example must be a text")
    return "\n".join(filter(None, texts))


def _batches(
    module: Any, tokenizer: Any, rows: Sequence[list[int]], side: str, group: Callable[[int], int] = lambda _: 0
) -> Iterator[tuple[list[int], dict[str, Any]]]:
    """Yield the numbers and the padded tokens of rows of like length, which are of one group."""
    for _, same in groupby(sorted(range(len(rows)), key=lambda at: len(rows[at])), group):
        for part in torch.split(torch.tensor(list(same)), TEXTS_AT_ONCE):
            tokens = {"input_ids": [rows[at] for at in part.tolist()]}
            batch = tokenizer.pad(tokens, padding_side=side, return_attention_mask=True, return_tensors="pt")
            yield part.tolist(), dict(batch.to(module.device))


def _answers(module: Any, collate: Any, prompts: list[list[int]], task: str) -> pd.DataFrame:
    """Return the greedy continuation of each prompt, of at most ``model.length`` tokens, and any reasoning in it."""
    tokenizer, length, has_encoder = collate.tokenizer, collate.length, module.config.is_encoder_decoder
    positions = getattr(module.config, "max_position_embeddings", None) or 2 * length
    if not has_encoder:
        longest, kept = min(length, positions - 1), min(length, 3 * positions // 4)
        if count := sum(len(each) > longest for each in prompts):
            warn_once(f"inputs: prompts of more than {longest} tokens lose their beginning; there are {count:,}")
        prompts = [
            without_first(tokenizer, each, len(each) - kept) if len(each) > longest else each for each in prompts
        ]
    prompts = [each or [tokenizer.pad_token_id] for each in prompts]
    make_greedy(base := getattr(module, "get_base_model", lambda: module)(), tokenizer, bool(task))
    is_chat = task and tokenizer.chat_template and not has_encoder
    opening, ends = (collate.answers.opening, collate.answers.ends) if is_chat else ([], [])
    marks = Reasoning.of(collate.answers) if is_chat else None

    def room(at: int) -> int:
        return int(min(length, positions - (1 if has_encoder else len(prompts[at]))))

    def parts(tokens: list[int]) -> tuple[str, str]:
        start = len(opening) if tokens[: len(opening)] == opening else 0
        is_cut = set(tokens).isdisjoint(as_list(base.generation_config.eos_token_id))
        # Without an opening, plain answers are trained within the block that a prompt opens.
        if marks and (found := marks.split(tokens, is_cut and bool(opening) and not start)):
            return found
        text = tokenizer.decode([*takewhile(lambda each: each not in ends, tokens[start:])], skip_special_tokens=True)
        return "", text.strip() if task else text

    reasonings, answers = [""] * len(prompts), [""] * len(prompts)
    for rows, batch in _batches(module, tokenizer, prompts, "right" if has_encoder else "left", room):
        generated = module.generate(**batch, max_new_tokens=room(rows[0]), pad_token_id=tokenizer.pad_token_id)
        for at, tokens in zip(rows, generated[:, 1 if has_encoder else batch["input_ids"].shape[1] :], strict=True):
            reasonings[at], answers[at] = parts(tokens.tolist())
    if count := sum(bool(reasoning and not answer) for reasoning, answer in zip(reasonings, answers, strict=True)):
        warn_once(f"inputs: {count:,} of the predictions have reasoning, but no answer within model.length={length}")
    return pd.DataFrame({"prediction": answers} | ({"reasoning": reasonings} if any(reasonings) else {}))


def _tags(module: Any, collate: TokenizeWords, texts: list[list[str]], names: Sequence[Any]) -> pd.DataFrame:
    """Return a tag for each word; None for a word without tokens. A long text is read in several pieces."""
    pieces, places = [], []
    for row, words in enumerate(texts):
        start = 0
        while start < len(words):
            tokens, firsts = collate.encoded(words[start : start + collate.length])
            if firsts:
                pieces.append(tokens)
                places.append([(row, start + word, at) for word, at in firsts.items()])
            start += max(firsts, default=0) + 1
    tags: list[list[Any]] = [[None] * len(each) for each in texts]
    probabilities = [[float("nan")] * len(each) for each in texts]
    for rows, batch in _batches(module, collate.tokenizer, pieces, "right"):
        best, classes = (each.tolist() for each in module(**batch).logits.float().softmax(-1).max(-1))
        for at, piece in enumerate(rows):
            for row, word, position in places[piece]:
                tags[row][word], probabilities[row][word] = names[classes[at][position]], best[at][position]
    return pd.DataFrame({"words": texts, "prediction": tags, "probability": probabilities})
