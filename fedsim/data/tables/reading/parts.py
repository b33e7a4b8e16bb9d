"""Reads all files of a data set, or the new rows for a trained model, as tables."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

import pandas as pd

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError, error_text
from fedsim.data.batching.batches import LABEL_COLUMNS
from fedsim.data.preprocessing.fitting import FIT
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.oddities import check_rows
from fedsim.data.tables.reading.copies import check_copies, check_pooled
from fedsim.data.tables.reading.folders import TableFiles, find_files, site_names, table_kind
from fedsim.data.tables.reading.one_file import read_file
from fedsim.data.tables.reading.sentences import Sentences
from fedsim.data.tables.settings import ColumnRoles, FileFormat, as_list
from fedsim.data.tables.table import Table, joined

FILE = "file"
"""The value of ``data.client`` with which each file is a client, unless a column has this name."""

APPLIES_TO = {
    "header": ("csv", "xlsx", "conll"), "columns": ("csv", "xlsx", "conll"), "decimal": ("csv", "xlsx", "json"),
    "separator": ("csv", "conll"), "charset": ("csv", "json", "conll"), "sheet": ("xlsx",),
}  # fmt: skip


def read_parts(
    path: str, form: FileFormat, roles: ColumnRoles, verbatim: Sequence[Any], texts: Sequence[Any],
    sentences: Sentences | None = None,
) -> list[Table]:  # fmt: skip
    """Return the table for training, and that for testing if there is one.

    ``verbatim`` and ``texts`` are those of :func:`~fedsim.data.tables.reading.one_file.read_file`. The labels are
    added. ``sentences`` reads the files if they have words with tags.
    """
    where = f"data.path={Path(path)}"
    found = find_files(path, roles.client == FILE)
    files, count = [*found.train, *found.test], len(found.train)
    _check_format(form, files)
    read = partial(
        read_file if sentences is None else sentences.read,
        form=form,
        verbatim=[*verbatim, *as_list(roles.label), *as_list(roles.group)],
        one_of=LABEL_COLUMNS if roles.label is None else (),
    )
    tables = _read_alike(files, read, texts)
    for table, name in zip(tables, _short_names(files), strict=True):
        table.files = [name]
    _check_guesses(where, tables)
    if count > 1:
        check_copies(where, tables[:count])
    if FILE in (roles.client, *as_list(roles.group)) and all(each.find(FILE) is None for each in tables):
        for at, name in enumerate(site_names(found)):
            frame = tables[at].frame  # with over 100 columns, `assign` would print a PerformanceWarning
            tables[at] = replace(tables[at], frame=pd.concat([frame, pd.Series(name, frame.index, name=FILE)], axis=1))
    parts = [joined(where, each) for each in (tables[:count], tables[count:]) if each]
    if count > 1 and FIT.get().is_new:
        check_pooled(parts, FILE)
    _report_files(parts[0], found)
    return parts


def _check_format(form: FileFormat, files: Sequence[Path]) -> None:
    """Reject a setting that applies to none of the files."""
    for key, kinds in APPLIES_TO.items():
        value = getattr(form, key)
        if value is not getattr(FileFormat, key) and not any(table_kind(each) in kinds for each in files):
            raise ConfigError(f"data.{key}={value}: has no effect with {table_kind(files[0])} files")


def _check_guesses(where: str, tables: Sequence[Table]) -> None:
    """Reject files in which a guessed character set turns one name into two, such as ``daño`` and ``dańo``."""
    if len(tables) == 1 or not any(each.guessed_charset for each in tables):
        return
    first: dict[bytes, tuple[str, Table]] = {}
    for table in tables:
        columns = table.frame.select_dtypes(exclude=["number", "bool"])
        for text in {text for name in columns if not table.holds_lists(name) for text in table.texts(name)[0]}:
            # A name in Unicode stands for the bytes with which a Western Excel would save it.
            content = text.encode(table.guessed_charset or "cp1252", "backslashreplace")
            other, its_table = first.setdefault(content, (text, table))
            if other != text:
                raise ConfigError(
                    f"{where}: {shown(other)} in {its_table.files[0]} and {shown(text)} in {table.files[0]} seem to be "
                    "one name in a wrongly guessed character set; set data.charset, such as cp1252"
                )


def _read_alike(files: Sequence[Path], read: Callable[..., Table], texts: Sequence[Any]) -> list[Table]:
    """Read files so that a column with texts in one of them has texts in all."""
    tables = [read(each, texts=texts) for each in files]
    # A file in which a column of categories happens to have only numbers has lost their spelling.
    worded = {plain_name(name) for each in tables for name in each.frame.select_dtypes(exclude=["number", "bool"])}
    for at, table in enumerate(tables):
        if mixed := [each for each in table.frame.select_dtypes(["number", "bool"]) if plain_name(each) in worded]:
            tables[at] = read(files[at], texts=[*texts, *mixed])
    return tables


def _report_files(table: Table, found: TableFiles) -> None:
    """Note which files are used and which are left out."""
    names, count = _short_names([*found.train, *found.test]), len(found.train)
    if len(names) > 1:
        tested = f"; for testing {listed(names[count:])}" if found.test else ""
        table.notes.insert(0, f"{counted(count, 'file')} for training ({listed(names[:count])}){tested}")
    if found.left_out:
        table.notes.append(f"left out: {found.left_out}")


def _short_names(files: Sequence[Path]) -> list[str]:
    names = [each.name for each in files]
    return names if len(set(names)) == len(names) else [str(each) for each in files]


def read_new_rows(
    rows: Any, inputs: Mapping[str, Any], needed: Sequence[str], verbatim: Sequence[str], texts: Sequence[str]
) -> Table:
    """Return a data frame, or the rows of a file, as a table with the columns ``needed``.

    A file is read with the settings of the training files, in ``inputs``, if it does not show these columns by itself.
    """
    sentences = _sentences_of(inputs)
    if isinstance(rows, pd.DataFrame):
        table = Table("rows", rows) if sentences is None else sentences.of_table(Table("rows", rows))
    elif isinstance(rows, (str, PathLike)):
        table = _read_new_file(Path(rows), inputs, needed, verbatim, texts)
    else:
        raise ConfigError(f"rows={type(rows).__name__}: the model was trained on a table; give a file or a data frame")
    if not len(table):
        raise ConfigError(f"{table.where}: has no rows")
    check_rows(table)
    return table


def new_conll(path: Path, inputs: Mapping[str, Any]) -> Table | None:
    """Return the sentences of a CoNLL file for a model of tags; None for other files and models."""
    if (sentences := _sentences_of(inputs)) is None or not path.is_file():
        return None
    saved = _saved_format(path, inputs)
    forms = FileFormat(charset=saved.charset), FileFormat(False, saved.columns, charset=saved.charset)
    table = sentences.of_conll(path, forms[0], str(path))
    has_header = table is not None and not any(each.startswith("Unnamed: ") for each in table.frame.columns)
    return table if has_header or saved.columns is None else sentences.of_conll(path, forms[1], str(path))


def _sentences_of(inputs: Mapping[str, Any]) -> Sentences | None:
    if inputs.get("task") != "tags":
        return None
    return Sentences(str(as_list(inputs["text"])[0]), None, [str(each) for each in as_list(inputs.get("sentence"))])


def _saved_format(path: Path, inputs: Mapping[str, Any]) -> FileFormat:
    try:
        return FileFormat(**inputs.get("format", {}))
    except TypeError as error:
        raise ConfigError(f"{path}: the saved encoding of the table is damaged ({error_text(error)})") from None


def _read_new_file(
    path: Path, inputs: Mapping[str, Any], needed: Sequence[str], verbatim: Sequence[str], texts: Sequence[str]
) -> Table:
    if not path.exists():
        raise ConfigError(f"{path}: no such file")
    if (conll := new_conll(path, inputs)) is not None:
        return conll
    saved, labels = _saved_format(path, inputs), [str(each) for each in as_list(inputs.get("label"))]
    unlabelled = None if saved.columns is None else [each for each in as_list(saved.columns) if each not in labels]
    read = read_file if (sentences := _sentences_of(inputs)) is None else sentences.read
    plain = FileFormat(decimal=saved.decimal)
    forms = [replace(plain, charset=saved.charset, guessed_charset=saved.guessed_charset), plain, saved]
    forms += [replace(saved, columns=list(each)) for each in (unlabelled, needed) if each and saved.header is False]
    if saved.header is False and all(each.isdecimal() for each in needed):
        forms = forms[2:]  # a first row of data could pass for the names 1, 2, 3
    outcomes: list[Table | ConfigError] = []
    for form in [each for at, each in enumerate(forms) if each not in forms[:at]]:
        try:
            table = read(path, form, verbatim, texts, where=str(path), expected=needed)
        except ConfigError as error:
            outcomes.append(error)
            continue
        if all(table.find(each) is not None for each in needed):
            return table
        outcomes.append(table)
    if isinstance(outcomes[0], ConfigError):
        raise outcomes[0]
    return outcomes[0]
