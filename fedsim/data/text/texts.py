"""Makes a data set of the texts in a table. The model brings the tokenizer, which reads them one batch at a time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

import numpy as np
import torch

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import LABEL_COLUMNS
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.labels import IGNORED, number_classes
from fedsim.data.summary import listed, shown
from fedsim.data.tables.converting.splitting import (
    Split,
    keep_placed_rows,
    sites_of_test_rows,
    split_findings,
    split_tables,
)
from fedsim.data.tables.converting.survival import read_survival
from fedsim.data.tables.converting.targets import (
    check_classes,
    identifiers,
    is_column_of_classes,
    keep_labelled_rows,
    label_columns,
    label_values,
)
from fedsim.data.tables.oddities import check_rows
from fedsim.data.tables.settings import CONTEXT, ColumnRoles, as_list
from fedsim.data.tables.table import Table
from fedsim.data.text.chat_columns import ChatColumns, are_chats
from fedsim.data.text.text_tasks import number_tags, task_examples, task_of


def text_dataset(
    tables: Sequence[Table], text: Any, roles: ColumnRoles, targets: str, name: str, encoding: Encoding | None = None,
    task: str = "", further: Mapping[str, Any] | None = None, names: Any = None,
) -> Dataset:  # fmt: skip
    """Return the texts in the rows for training, and in those for testing if there are any.

    Arguments are those of :class:`~fedsim.data.files.TableFile` and its ``load``. For sequences, ``task`` is
    ``answers``, ``chat`` or ``tags``; empty for the one that the columns show. ``further`` has the columns
    ``system``, ``history``, ``tools`` and ``sentence``, if they are given. ``names`` lists the classes.

    Raises:
        ConfigError: if a column does not exist, or has missing values.
    """
    train, texts, labels = tables[0], as_list(text), _label_columns(tables[0], roles.label, targets)
    further = dict(further or {})
    context = {key: str(each) for key, each in further.items() if key in CONTEXT}
    if not task and targets == "sequence":
        task = task_of(train, texts, next(iter(labels), None))
    _check_single_columns(name, task, texts, labels)
    chats = _chat_columns(tables, task, texts, labels, context)
    coding = read_survival(tables, labels, roles, encoding) if targets == "survival" else {}

    parts = [_examples(each, texts, labels, roles, targets, task, each is train, chats) for each in tables]
    if task == "tags":
        names = _tag_names(train, labels[0], parts, encoding)
    has_classes = is_column_of_classes(train, labels, targets)
    if has_classes and encoding is None and names is None:
        check_classes(train, labels[0], roles, has_test=len(tables) > 1)
    clients = _clients(train, roles.client)
    _note_left_out(train, [*labels, *texts, *as_list(roles.client), *chain(*map(as_list, further.values()))], task)

    classes = train.texts(labels[0])[1].astype(np.int64) if has_classes else None
    if (split := split_tables(tables, roles, classes)) is None:
        data = _dataset(parts, text, labels, clients, targets, name, names)
        lazy: Any = data.train_x, data.test_x
        split = Split(lazy[0].rows, [lazy[1].rows])
    else:
        # A class may have no training row, if it only occurs late, at a held-out site or in tested groups.
        if has_classes and names is None and len(split.train) < len(train):
            names = _class_names(name, parts[0])
        clients = None if clients is None else clients[split.train]
        data = _dataset(_split_examples(parts, split), text, labels, clients, targets, name, names)
        test_clients = sites_of_test_rows(tables, roles, split)
        data = replace(data, test_clients=test_clients, ties=split.ties, tested=split.tested)

    inputs = [str(train.find(each)) for each in texts]
    data = replace(
        data,
        findings=split_findings(tables, roles, split, labels, inputs),
        test_is_drawn=roles.draws_test(len(tables) > 1),
        public_rows=split.public_tests,
    )
    if encoding is not None:
        data = data.with_encoding(encoding)
    entries = coding | ({"task": task} if task else {}) | further | context
    return _described(data, tables, labels, entries)


def _check_single_columns(name: str, task: str, texts: list[Any], labels: list[Any]) -> None:
    """Reject several columns for a task that takes one. Only prompts may have several."""
    if task and (len(labels) > 1 or (task != "answers" and len(texts) > 1)):
        raise ConfigError(f"{name}: {task} need one column each, not {listed([*texts, *labels])}")


def _chat_columns(
    tables: Sequence[Table], task: str, texts: list[Any], labels: list[Any], context: dict[str, str]
) -> ChatColumns | None:
    """Return the columns of chats; None if the rows are no chats, and then only words with tags may be lists."""
    if task == "chat" or (task == "answers" and are_chats(tables, texts, labels, context)):
        return ChatColumns(texts, next(iter(labels), None), **context)
    if task in ("", "answers"):
        train = tables[0]
        for each in texts:
            if train.holds_lists(each):
                raise train.error(each, "has lists; name chats by data.messages, or words by data.text with data.tags")
    return None


def _tag_names(table: Table, column: Any, parts: list[list[dict[str, Any]]], encoding: Encoding | None) -> Any:
    """Replace the tags in the examples by numbers, and return their names."""
    known = encoding.label_names if encoding is not None else None
    return number_tags(table, column, [each for part in parts for each in part], known)


def _clients(table: Table, column: Any) -> Any:
    """Return the client of each row; None without such a column."""
    if column is None:
        return None
    _complete_texts(table, column)
    return identifiers(table, column, {"false": 0, "true": 1})[table.texts(column)[1]]


def _split_examples(parts: list[list[dict[str, Any]]], split: Split) -> list[list[dict[str, Any]]]:
    """Return the examples for training and those for testing, given those of each table."""
    test = [part[row] for part, rows in zip(parts, split.test, strict=True) for row in rows.tolist()]
    return [[parts[0][row] for row in split.train.tolist()], test]


def _described(data: Dataset, tables: Sequence[Table], labels: list[Any], entries: dict[str, Any]) -> Dataset:
    """Return a data set with the notes of its tables, and with ``entries`` in ``encoding.inputs``."""
    notes = dict.fromkeys(note for each in tables for note in each.notes)
    return data.described(*notes, label=[str(each) for each in labels], **entries)


def _note_left_out(table: Table, names: list[Any], task: str) -> None:
    """Note the columns beside ``names``, and warn of those that seem to be part of a chat."""
    used = set(map(table.find, names))
    if others := [each for each in table.frame.columns if each not in used]:
        table.notes.append(f"left out: {listed(others, None)} (only the texts are inputs)")
    if task in ("answers", "chat"):
        for name in others:
            if (key := plain_name(name).removesuffix(" prompt")) in CONTEXT:
                table.warn(f"the model does not get the column {shown(name)}; set {table.setting(key, str(name))}")


def _examples(
    table: Table, text: list[Any], labels: list[Any], roles: ColumnRoles, targets: str, task: str, is_training: bool,
    chats: ChatColumns | None,
) -> list[dict[str, Any]]:  # fmt: skip
    """Check the rows of a table, remove those that ``roles`` leaves out, and return the examples of the others."""
    if chats is None:
        keep_labelled_rows(table, labels, roles, targets)
    else:
        chats.keep_answered(table, roles)
    check_rows(table)
    if is_training:
        keep_placed_rows(table, roles)
    if chats is not None:
        return chats.examples(table)
    if task:
        return task_examples(table, task, text, labels)
    examples: list[dict[str, Any]] = text_examples(table, text)
    for example, label in zip(examples, _labels(table, labels, roles, targets), strict=False):
        example["label"] = label
    return examples


def _class_names(name: str, examples: list[dict[str, Any]]) -> Sequence[Any]:
    _, count, names = number_classes(name, [each["label"] for each in examples], None, None)
    return names or range(count)


def text_examples(table: Table, names: Sequence[Any]) -> list[dict[str, str]]:
    """Return the ``text``, and for two columns the ``text_pair``, of each row."""
    columns = [_complete_texts(table, each) for each in names]
    return [dict(zip(("text", "text_pair"), row, strict=False)) for row in zip(*columns, strict=True)]


def _label_columns(table: Table, label: Any, targets: str) -> list[Any]:
    if targets == "sequence" and label is None:
        return []
    if label is None and all(table.find(each) is None for each in LABEL_COLUMNS):
        raise ConfigError(
            f"{table.where}: give data.label, {table.choices()}; or problem.targets=sequence for a language model"
        )
    return label_columns(table, label)


def _labels(table: Table, names: Sequence[Any], roles: ColumnRoles, targets: str) -> list[Any]:
    """Return the label of each row. The hash of the data covers its type, so ``1`` is a number as in a data frame."""
    if not names:
        return []
    if not is_column_of_classes(table, names, targets):
        return list(label_values(table, names, roles, targets).tolist())
    if table.column(names[0]).dtype.kind in "iub" or table.files[0].lower().endswith(".parquet"):
        return table.column(names[0]).tolist()
    texts, codes = table.texts(names[0])
    distinct = identifiers(table, names[0], {"false": False, "true": True})
    if distinct.dtype.kind == "i":  # they are written as 1.0
        distinct = distinct.astype(np.float64)
    elif all(each.removeprefix("-").isdecimal() and len(each) < 19 and str(int(each)) == each for each in texts):
        distinct = distinct.astype(np.int64)
    return list(distinct[codes].tolist())


def _dataset(
    parts: list[Any], text: Any, labels: list[Any], clients: Any, targets: str, name: str, classes: Any = None
) -> Dataset:
    options: dict[str, Any] = {"clients": clients, "targets": targets, "name": name, "label_names": classes}
    if targets == "sequence":
        options |= {"collate": _without_tokens, "classes": len(classes or ()) or 2}
    if len(labels) > 1:
        options["label_names"] = labels
    return Dataset.from_examples(*parts, **options).described(kind="texts", text=[str(each) for each in as_list(text)])


def _complete_texts(table: Table, name: Any) -> list[str]:
    texts, codes = table.texts(name)
    if (
        is_gap := table.column(name).isna().to_numpy()
        | (codes == texts.index("") if "" in texts and _is_typed(table) else False)
    ).any():
        raise table.error(
            name, f"has {is_gap.sum()} missing values; fill them in, or remove their rows, first {table.place(is_gap)}"
        )
    return [texts[each] for each in codes.tolist()]


def _is_typed(table: Table) -> bool:
    """Return whether an empty text is a missing one. Parquet files and data frames tell them apart."""
    return bool(table.files) and not table.files[0].lower().endswith(".parquet")


def _without_tokens(items: list[dict[str, str]]) -> dict[str, Any]:
    """Collate texts for a language model. They have no labels until a tokenizer has divided them."""
    return {key: [each[key] for each in items] for key in items[0]} | {"labels": torch.full((len(items), 1), IGNORED)}
