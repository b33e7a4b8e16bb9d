"""Reads prompts with answers, and words with tags, from the columns of a table, and lists and messages from cells."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedsim.data.preprocessing.labels import IGNORED
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.table import Table, as_text

ROLES = (
    {each: each for each in ("system", "developer", "user", "assistant", "tool")}
    | {"human": "user"}
    | dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "ai", "model"), "assistant")
)
"""The roles of chat templates, by their names in ShareGPT's and other formats."""

_ITEM = re.compile(r"""('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[\d}])(\s+(?=['"{\d-]))?""")
"""A quoted text, or the end of a number or mapping; and the space after it, if another item follows without a comma."""


def task_of(table: Table, text: Sequence[Any], label: Any) -> str:
    """Return the task that the cells show, for sequences: ``answers``, ``chat``, ``tags``; empty to continue texts."""
    if label is not None:
        return "tags" if table.holds_lists(label) else "answers"
    return "chat" if table.holds_lists(text[0]) else ""


def task_inputs(table: Table, task: str, names: Sequence[Any]) -> list[Any]:
    """Return the prompt or the words of each row."""
    if task == "answers":  # the second column is often empty, as Alpaca's "input"
        columns = [np.array(texts, dtype=object)[codes] for texts, codes in map(table.texts, names)]
        values: list[Any] = ["\n".join(filter(None, row)) for row in zip(*columns, strict=True)]
    else:
        values = []
        for row, cell in enumerate(table.column(names[0])):
            try:
                values.append(as_words(cell))
            except ValueError as error:
                raise table.error(names[0], f"has in {table.place(row)} {error}") from None
    if (is_gap := np.array([not each for each in values])).any():
        remedy = f"fill them in, or remove their rows, first {table.place(is_gap)}"
        raise table.error(names[0], f"has {is_gap.sum()} missing values; {remedy}")
    return values


def task_examples(table: Table, task: str, text: Sequence[Any], labels: Sequence[Any]) -> list[dict[str, Any]]:
    """Return the examples of the rows: ``prompt`` and ``answer``, or ``words`` and ``tags``."""
    pairs = list(zip(task_inputs(table, task, text), task_inputs(table, task, labels), strict=True))
    if task == "answers":
        return [{"prompt": prompt, "answer": answer} for prompt, answer in pairs]
    for row, (words, tags) in enumerate(pairs):
        if len(words) != len(tags):
            counts = f"{counted(len(tags), 'tag')} for {counted(len(words), 'word')}"
            raise table.error(labels[0], f"has {counts} in {table.place(row)}; give one tag for each word")
    for rows in table.rows_by_file():
        if rows.stop - rows.start > 1 and all(len(words) == 1 for words, _ in pairs[rows]):
            table.warn(
                f"each text from {table.place(rows.start)} on has one word, so the model sees no neighbours; name the "
                "column of the sentences by data.sentence, or put an empty row after each"
            )
    return [{"words": words, "tags": tags} for words, tags in pairs]


def number_tags(
    table: Table, name: Any, examples: Sequence[dict[str, Any]], known: Sequence[Any] | None
) -> tuple[Any, ...]:
    """Replace the tags of the examples by their numbers, and return their names: ``known``, or else sorted."""
    found = {tag for each in examples for tag in each["tags"]} - {str(IGNORED)}
    are_numbers = all(each.isdecimal() and len(each) < 19 and str(int(each)) == each for each in found)
    names = tuple(known or (sorted(map(int, found)) if are_numbers else sorted(found)))
    numbers = {str(tag): at for at, tag in enumerate(names)} | {str(IGNORED): IGNORED}
    if unknown := sorted(found - numbers.keys()):
        raise table.error(name, f"has the tag {shown(unknown[0])}; the model knows {listed(names)}")
    if len(names) < 2:
        raise table.error(name, f"has {counted(len(names), 'tag')}; a model needs at least two to tell apart")
    for each in examples:
        each["tags"] = [numbers[tag] for tag in each["tags"]]
    return names


def as_words(cell: Any) -> list[str]:
    """Return the items of a list, or the words of a text between its spaces; none for a missing value."""
    items = cell_list(cell)
    if items is None:
        return [] if cell is None or cell != cell else as_text(cell).split()
    if any(each is None or isinstance(each, (list, dict)) for each in items):
        raise ValueError("a list with other items than words; correct it")
    return [as_text(each).strip() for each in items]


def as_messages(cell: Any) -> list[dict[str, Any]]:
    """Return the messages of a chat, each with a ``role`` and a ``content``."""
    messages: list[dict[str, Any]] = []
    for each in cell_list(cell) or [None]:
        message = {key: value for key, value in each.items() if value is not None} if isinstance(each, Mapping) else {}
        if "from" in message and "value" in message:
            message |= {"role": message.pop("from"), "content": message.pop("value")}
        if not isinstance(message.get("role"), str) or not message.keys() & {"content", "tool_calls"}:
            found = f"message {len(messages) + 1} without a role or a content" if message else "no list of messages"
            raise ValueError(f'{found}; write a chat as [{{"role": "user", "content": "Hello"}}, ...]')
        content = message.get("content", "")
        if isinstance(content, list) and all(isinstance(part, dict) and {"type", "text"} & {*part} for part in content):
            if any(part.get("text") is None for part in content):
                raise ValueError("a message with a part that is no text, such as an image; remove this part")
            content = "".join(str(part["text"]) for part in content)
        text = content if isinstance(content, str) else json.dumps(content, ensure_ascii=False, default=str)
        role = ROLES.get(message["role"].strip().casefold(), message["role"])
        messages.append(message | {"role": role, "content": text})
    return messages


def cell_list(cell: Any) -> list[Any] | None:
    """Return a cell as a list of plain values, also if it is written as JSON or by pandas; None if it is no list."""
    if isinstance(cell, (list, tuple, np.ndarray)):  # parquet has arrays, also within messages
        return list(json.loads(json.dumps(list(cell), default=lambda each: getattr(each, "tolist", each.__str__)())))
    if not isinstance(cell, str) or not cell.lstrip().startswith("["):
        return None
    for parse in (json.loads, _literal):
        try:
            if isinstance(value := parse(cell.strip()), list):
                return value
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            continue
    return None


def _literal(text: str) -> Any:
    """Parse a list of Python, or an array as numpy prints it: without commas, so that Python would join its texts."""

    def with_comma(found: re.Match[str]) -> str:
        return f"{found[1]}," if found[2] else found[1]

    return ast.literal_eval(_ITEM.sub(with_comma, text))
