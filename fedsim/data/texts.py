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
from fedsim.data.batches import LABEL_COLUMNS
from fedsim.data.chat_columns import ChatColumns, are_chats
from fedsim.data.dataset import Dataset
from fedsim.data.encoding import Encoding
from fedsim.data.labels import IGNORED, number_classes
from fedsim.data.summary import listed, shown
from fedsim.data.tables.oddities import check_rows
from fedsim.data.tables.settings import CONTEXT, ColumnRoles, as_list, reading_entry
from fedsim.data.tables.splitting import Split, keep_placed_rows, sites_of_test_rows, split_findings, split_tables
from fedsim.data.tables.survival import read_survival
from fedsim.data.tables.table import Table
from fedsim.data.tables.targets import (
    check_classes,
    identifiers,
    is_column_of_classes,
    keep_labelled_rows,
    label_columns,
    label_values,
)
from fedsim.data.text_tasks import number_tags, task_examples, task_of


def text_dataset(
    tables: Sequence[Table], text: Any, roles: ColumnRoles, targets: str, name: str, encoding: Encoding | None = None,
    task: str = "", further: Mapping[str, Any] | None = None,
) -> Dataset:  # fmt: skip
    """Return the texts in the rows for training, and in those for testing if there are any.

    Arguments are those of :class:`~fedsim.data.files.TableFile` and its ``load``. For sequences, ``task`` is
    ``answers``, ``chat`` or ``tags``; empty for the one that the columns show. ``further`` has the columns
    ``system``, ``history``, ``tools`` and ``sentence``, if they are given.

    Raises:
        ConfigError: if a column does not exist, or has missing values.
    """
    train, labels = tables[0], _label_columns(tables[0], roles.label, targets)
    task = task or (task_of(train, as_list(text), next(iter(labels), None)) if targets == "sequence" else "")
    if task and (len(labels) > 1 or (task != "answers" and len(as_list(text)) > 1)):
        raise ConfigError(f"{name}: {task} need one column each, not {listed([*as_list(text), *labels])}")
    further = dict(further or {})
    context = {key: str(each) for key, each in further.items() if key in CONTEXT}
    has_chats = task == "chat" or (task == "answers" and are_chats(tables, as_list(text), labels, context))
    if task in ("", "answers") and not has_chats:
        for each in as_list(text):
            if train.holds_lists(each):
                raise train.error(each, "has lists; name chats by data.messages, or words by data.text with data.tags")
    coding = read_survival(tables, labels, roles, encoding) if targets == "survival" else {}
    chats = ChatColumns(as_list(text), next(iter(labels), None), **context) if has_chats else None
    parts = [_examples(each, as_list(text), labels, roles, targets, task, each is train, chats) for each in tables]
    tags = None
    if task == "tags":
        known = encoding.label_names if encoding is not None else None
        tags = number_tags(train, labels[0], [each for part in parts for each in part], known)
    has_classes = is_column_of_classes(train, labels, targets)
    if has_classes and encoding is None:
        check_classes(train, labels[0], roles, has_test=len(tables) > 1)
    clients = None
    if roles.client is not None:
        _complete_texts(train, roles.client)
        clients = identifiers(train, roles.client, {"false": 0, "true": 1})[train.texts(roles.client)[1]]
    _note_left_out(
        train, [*labels, *as_list(text), *as_list(roles.client), *chain(*map(as_list, further.values()))], task
    )
    classes = train.texts(labels[0])[1].astype(np.int64) if has_classes else None
    if (split := split_tables(tables, roles, classes)) is None:
        data = _dataset(parts, text, labels, clients, targets, name, tags)
        lazy: Any = data.train_x, data.test_x
        split = Split(lazy[0].rows, [lazy[1].rows])
    else:
        tested = [part[row] for part, rows in zip(parts, split.test, strict=True) for row in rows.tolist()]
        # A class may have no training row, if it only occurs late or at a site that is held out.
        names = tags if len(tables) > 1 or classes is None else _class_names(name, parts[0])
        clients = None if clients is None else clients[split.train]
        data = _dataset(
            [[parts[0][row] for row in split.train.tolist()], tested], text, labels, clients, targets, name, names
        )
        data = replace(
            data, test_clients=sites_of_test_rows(tables, roles, split), ties=split.ties, tested=split.tested
        )
    data = replace(
        data, findings=split_findings(tables, roles, split, labels, [str(train.find(each)) for each in as_list(text)])
    )
    data = data if encoding is None else data.with_encoding(encoding)
    notes = dict.fromkeys(note for each in tables for note in each.notes)
    entries = reading_entry() | coding | ({"task": task} if task else {}) | further | context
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
