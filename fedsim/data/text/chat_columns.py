"""Makes chats of the rows of a table: of messages or prompts with answers, a system prompt, a history and tools."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from fedsim.core.errors import warn_once
from fedsim.data.preprocessing.labels import is_answer
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.settings import ColumnRoles
from fedsim.data.tables.table import Table, as_text
from fedsim.data.text.text_tasks import ROLES, as_messages, cell_list

Chat = list[dict[str, Any]]

_MESSAGES = re.compile(r"""\s*\[\s*\{(?=.*["'](role|from)["']\s*:)(?=.*["'](content|value|tool_calls)["']\s*:)""", re.S)
"""The beginning of a list of messages that is written as a text."""


def are_chats(tables: Sequence[Table], prompts: Sequence[Any], answers: Sequence[Any], context: Any) -> bool:
    """Return whether prompts and answers need a chat template: if they are messages, or come with ``context``."""
    if context:
        return True
    return any(_is_chat(cell) for table in tables for name in prompts for cell in table.column(name)) or any(
        _is_reply(cell) for table in tables for name in answers for cell in table.column(name)
    )


@dataclass(frozen=True)
class ChatColumns:
    """The columns of which chats are made. Attributes are arguments of :class:`~fedsim.data.files.TableFile`.

    Attributes:
        prompts: the column of whole chats, or those of the prompt.
        answer: the column of the answers; None for whole chats.
        system, history, tools: further columns; None if there are none.
    """

    prompts: Sequence[Any]
    answer: Any = None
    system: str | None = None
    history: str | None = None
    tools: str | None = None

    def examples(self, table: Table, has_answers: bool = True) -> list[dict[str, Any]]:
        """Return the ``messages`` of each row, and its ``tools`` if there is such a column."""
        chats = self._chats(table, has_answers)
        if (is_gap := np.array([not each for each in chats])).any():
            remedy = f"fill them in, or remove their rows, first {table.place(is_gap)}"
            raise table.error(self.prompts[0], f"has {is_gap.sum()} missing values; {remedy}")
        if self.tools is None:
            return [{"messages": each} for each in chats]
        tools = _read(table, self.tools, _tools)
        return [{"messages": chat, "tools": each} for chat, each in zip(chats, tools, strict=True)]

    def keep_answered(self, table: Table, roles: ColumnRoles) -> None:
        """Remove the rows without a message of the assistant, if ``roles`` allows this; otherwise reject them."""
        chats = self._chats(table, has_answers=True)
        if others := sorted({each["role"] for chat in chats for each in chat} - ROLES.keys()):
            warn_once(
                f"{table.where}: messages of the roles {listed(others)} do not count in the loss; if they are answers, "
                "give them the role assistant"
            )
        if self.answer is not None:
            for name in (*self.prompts, self.answer):
                cells = table.column(name).tolist()
                is_text = np.array([not (_is_empty(each) or _is_chat(each)) for each in cells])
                if is_text.any() and any(map(_is_chat, cells)):
                    place = table.place(is_text)
                    table.warn(f"column {shown(name)} has lists of messages, but {place} is read as a text")
        is_gap = np.array([not any(map(is_answer, chat[1:])) for chat in chats])
        if not is_gap.any():
            return
        count = counted(int(is_gap.sum()), "chat")
        found = f"{count} without a prompt or an answer of the role assistant, first {table.place(is_gap)}"
        if is_gap.all() or not roles.skip_unlabelled:
            skip = "" if is_gap.all() else ", or leave these rows out by data.skip_unlabelled=true"
            raise table.error(self.answer or self.prompts[0], f"has {found}; add the answers{skip}")
        table.notes.append(f"left out: {found}")
        table.keep(~is_gap)

    def _chats(self, table: Table, has_answers: bool) -> list[Chat]:
        """Return the chat of each row; empty if it has no prompt."""
        system, history = _read(table, self.system, _system), _read(table, self.history, _history)
        if self.answer is None:
            prompts = _read(table, self.prompts[0], as_messages)
        else:
            columns = [_read(table, each, _prompt) for each in self.prompts]
            prompts = [_joined(row) for row in zip(*columns, strict=True)]
            if (is_whole := np.array([bool(each) and each[-1]["role"] == "assistant" for each in prompts])).any():
                found = f"ends with an answer in {table.place(is_whole)}"
                raise table.error(self.prompts[-1], f"{found}; name whole chats by data.messages")
        answers = _read(table, self.answer if has_answers else None, _answer)
        chats = []
        for first, earlier, prompt, answer in zip(system, history, prompts, answers, strict=True):
            own = [each for each in prompt[:1] if each["role"] in ("system", "developer")]  # stays before the history
            chats.append([*first, *own, *_unweighted(earlier), *prompt[len(own) :], *answer] if prompt else [])
        return chats


def _read(table: Table, name: Any, convert: Callable[[Any], Chat]) -> list[Chat]:
    """Return what each cell of a column stands for; an empty list for an empty cell, and for no column."""
    values = []
    for row, cell in enumerate([None] * len(table) if name is None else table.column(name)):
        try:
            values.append([] if _is_empty(cell) else convert(cell))
        except ValueError as error:
            raise table.error(name, f"has in {table.place(row)} {error}") from None
    return values


def _is_empty(cell: Any) -> bool:
    if isinstance(cell, str):
        return cell.strip() in ("", "[]")
    return not len(cell) if _is_list(cell) else bool(pd.isna(cell))


def _is_list(cell: Any) -> bool:
    return isinstance(cell, (list, tuple, np.ndarray))


def _is_chat(cell: Any) -> bool:
    if isinstance(cell, str):
        return _MESSAGES.match(cell) is not None
    return _is_list(cell) and len(cell) > 0 and isinstance(cell[0], Mapping)


def _is_reply(cell: Any) -> bool:
    """Return whether an answer is messages. A text that begins with one of the user is a dialogue to be written."""
    if not isinstance(cell, str) or not _is_chat(cell):
        return _is_chat(cell)
    try:
        return bool(as_messages(cell)[0]["role"] == "assistant")
    except ValueError:
        return False


def _message(role: str, cell: Any) -> Chat:
    return as_messages(cell) if _is_list(cell) else [{"role": role, "content": as_text(cell)}]


def _system(cell: Any) -> Chat:
    return _message("system", cell)


def _prompt(cell: Any) -> Chat:
    return _unweighted(as_messages(cell)) if _is_chat(cell) else _message("user", cell)


def _answer(cell: Any) -> Chat:
    is_messages = _is_reply(cell) or (_is_chat(cell) and cell_list(cell) is None)  # then the list is damaged
    return as_messages(cell) if is_messages else _message("assistant", cell)


def _history(cell: Any) -> Chat:
    items = cell_list(cell)
    if items is None or not all(isinstance(each, list) for each in items):
        return as_messages(cell)
    if any(len(each) != 2 or None in each for each in items):
        raise ValueError('a turn that is no pair; write a history as [["Hello", "Good day"], ...]')
    return as_messages(
        [
            {"role": role, "content": text}
            for pair in items
            for role, text in zip(("user", "assistant"), pair, strict=True)
        ]
    )


def _tools(cell: Any) -> list[dict[str, Any]]:
    items = cell_list(cell)
    if items is None or not all(isinstance(each, dict) for each in items):
        raise ValueError('no list of tools; write it as [{"type": "function", "function": {"name": ...}}, ...]')
    return list(_without_gaps(items)) if isinstance(cell, np.ndarray) else items


def _without_gaps(value: Any) -> Any:
    """Remove the null values by which parquet gives each object the keys of all others."""
    if isinstance(value, dict):
        return {key: _without_gaps(each) for key, each in value.items() if each is not None}
    return [_without_gaps(each) for each in value] if isinstance(value, list) else value


def _unweighted(chat: Chat) -> Chat:
    """Return messages whose answers do not count in the loss."""
    return [each | {"weight": 0} if each["role"] == "assistant" else each for each in chat]


def _joined(columns: Sequence[Chat]) -> Chat:
    """Return the prompt of several columns. Those with one message of the user are joined by line breaks."""
    chat = [each for column in columns for each in column]
    if len(chat) > 1 and all(len(each) <= 1 for each in columns) and all(each["role"] == "user" for each in chat):
        return [{"role": "user", "content": "\n".join(each["content"] for each in chat)}]
    return chat
