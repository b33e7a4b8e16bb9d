"""Reads CoNLL files: a word in each line, fields between tabs or spaces, and an empty line after each sentence.

A reader of CSV would not do, because a quotation mark is a word here.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError, error_text
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.reading.charsets import read_utf8
from fedsim.data.tables.reading.folders import table_kind
from fedsim.data.tables.reading.layout import names_in, unique_names
from fedsim.data.tables.settings import FileFormat
from fedsim.data.tables.table import Table

CONLL_U = ("id", "form", "lemma", "upos", "xpos", "feats", "head", "deprel", "deps", "misc")

DOCUMENT = "-DOCSTART-"
"""The word of a line that begins a document."""


class _Line(NamedTuple):
    number: int
    cells: list[str]
    is_first: bool
    """Whether an empty line is above it."""


class _Layout(NamedTuple):
    """How the lines of a file are divided into cells."""

    has_tabs: bool
    width: int
    """The most frequent number of cells."""
    is_regular: bool
    """Whether four in five lines have this number."""
    head: list[str]
    """The first lines with words."""


def read_conll(
    where: str, path: Path, form: FileFormat, names: Sequence[str], has_ids: bool
) -> tuple[Table, NDArray[np.bool_]] | None:
    """Return the words of a file as rows, and which of them begin a sentence; None if it is another kind of table.

    Args:
        where: what messages begin with.
        path: the file. Unless its name says CoNLL, its content must show it.
        form: what the file may not show by itself.
        names: the column of the words, and that of the tags unless they are to be predicted.
        has_ids: whether a column numbers the sentences, so that a file with tabs needs no empty lines.
    """
    is_named = table_kind(path) == "conll"
    if not is_named and (table_kind(path) != "csv" or form.separator not in (None, "tab", "space", "\t", " ")):
        return None
    texts, charset = _read_texts(where, path, form)
    layout = _layout(texts, form)
    lines, notes = _lines(texts, layout.has_tabs, layout.width)
    start = _header_end(lines, form, _plain_names(names))
    if not is_named and not _looks_like_conll(lines, start, layout, names, has_ids):
        return None
    header, body = lines[start - 1].cells if start else None, lines[start:]
    _check_body(where, body, layout.width)
    if start > 1:
        notes.append(f"left out: {counted(start - 1, 'row')} above the header ('{shown(lines[0].cells[0])}')")
    if charset != "utf-8":
        notes.append(f"read as {charset}")
    is_u = layout.width == len(CONLL_U) and all(re.fullmatch(r"\d+([-.]\d+)?", each.cells[0]) for each in body)
    columns = _columns(where, form.columns or header, names, layout.width, is_u)
    frame = pd.DataFrame([each.cells for each in body], [each.number for each in body], columns, object)
    table = Table(where, frame, [path.name], notes=notes)
    sentences = np.cumsum([each.is_first for each in body])
    if is_u:
        sentences = sentences[_keep_words(table, body)]
    return table, np.diff(sentences, prepend=-1) > 0


def _read_texts(where: str, path: Path, form: FileFormat) -> tuple[list[str], str]:
    """Return the lines of a file, and its character set."""
    try:
        content, charset = read_utf8(where, path, form.charset)
    except (OSError, EOFError, ValueError) as error:
        raise ConfigError(f"{where}: cannot be read ({error_text(error)})") from None
    return re.split(r"\r\n?|\n", content.decode()), charset


def _layout(texts: list[str], form: FileFormat) -> _Layout:
    plain = [each for each in texts if each.strip() and not each.startswith(("#", DOCUMENT))]
    has_tabs = form.separator not in ("space", " ") and 2 * sum("\t" in each.strip() for each in plain) > len(plain)
    widths = Counter(len(_cells(each, has_tabs, 0)) for each in plain)
    width, count = max(widths.items(), key=lambda each: each[::-1], default=(0, 0))
    return _Layout(has_tabs, width, count >= 0.8 * len(plain), plain[:10])


def _plain_names(names: Sequence[str]) -> set[str]:
    """Return the names that a header would have. Numbers are positions of columns."""
    return {plain_name(each) for each in names if not each.isdecimal()}


def _looks_like_conll(lines: list[_Line], start: int, layout: _Layout, names: Sequence[str], has_ids: bool) -> bool:
    """Return whether a file has sentences with a word in each line, and is no CSV. Its header ends at ``start``."""
    has_sentences = len({each.is_first for each in lines[start + 1 :]}) == 2 or (has_ids and layout.has_tabs)
    wanted = _plain_names(names)
    has_other_header = not start and any(names_in(re.split(r'[,;|"]', each), wanted) for each in layout.head)
    has_columns = layout.is_regular and layout.width >= len(names)
    return has_sentences and has_columns and not has_other_header and not _is_quoted(lines)


def _check_body(where: str, body: list[_Line], width: int) -> None:
    if not body:
        raise ConfigError(f"{where}: has no rows")
    if wrong := [each for each in body if len(each.cells) != width]:
        raise ConfigError(
            f"{where}: row {wrong[0].number} has {counted(len(wrong[0].cells), 'cell')}, but most rows have {width}; "
            "give each word a line with all its cells"
        )


def _keep_words(table: Table, body: list[_Line]) -> NDArray[np.bool_]:
    """Remove the rows of CoNLL-U whose ids are like ``1-2`` or ``1.1``, and return which rows are kept."""
    is_word = np.array([each.cells[0].isdecimal() for each in body])
    if not is_word.all():
        table.notes.append(f"left out: {counted(int((~is_word).sum()), 'row')} of contractions and empty nodes")
        table.keep(is_word)
    return is_word


def _cells(text: str, has_tabs: bool, width: int) -> list[str]:
    """Split a line. Empty cells beyond ``width`` are dropped at its end."""
    spaced = re.split(r"[ \t]+", text.strip(" \t"))
    if not has_tabs or ("\t" not in text and len(spaced) == width):
        return spaced
    cells = [each.strip(" ") for each in text.split("\t")]
    while len(cells) > width and not cells[-1]:
        cells.pop()
    return cells


def _lines(texts: list[str], has_tabs: bool, width: int) -> tuple[list[_Line], list[str]]:
    """Return the lines that are no comments, and a note about these. ``#`` is also a word, and begins hashtags."""
    rows = [_cells(each, has_tabs, width) if each.strip() else [] for each in texts]
    lasts = {row[-1] for row in rows if row and not row[0].startswith("#")}
    lines, comments, is_first = [], [], True
    for number, row in enumerate(rows, 1):
        if not row or row[0].startswith(DOCUMENT):
            is_first = True
        elif is_first and row[0].startswith("#") and (len(row) != width or _is_remark(row, has_tabs, lasts)):
            comments.append(number)
        else:
            lines.append(_Line(number, row, is_first))
            is_first = False
    return lines, [f"left out: {counted(len(comments), 'comment')}, first row {comments[0]}"] if comments else []


def _is_remark(row: list[str], has_tabs: bool, tags: set[str]) -> bool:
    if has_tabs or len(row) == 1:
        return row[0].startswith("# ")
    return row[0] == "#" and row[-1] not in tags


def _header_end(lines: list[_Line], form: FileFormat, wanted: set[str]) -> int:
    """Return the position of the line after the header; 0 if there is no header."""
    if form.header is not True:
        return sum(each.number <= form.header for each in lines[: form.header])
    has_names = (wanted and wanted <= set(map(plain_name, each.cells)) for each in lines[:10])
    return next((at + 1 for at, each in enumerate(has_names) if each), 0)


def _is_quoted(lines: list[_Line]) -> bool:
    """Return whether quotation marks enclose cells, as a writer of CSV puts them."""
    cells = [cell for each in lines for cell in each.cells if cell.startswith('"')]
    return bool(cells) and all(re.fullmatch(r'"([^"]|"")*"', each) for each in cells)


def _columns(where: str, given: Sequence[str] | None, names: Sequence[str], width: int, is_u: bool) -> list[str]:
    """Return the names of the columns: the given ones, those of CoNLL-U, or their numbers."""
    is_new = len(names) == 1  # words to predict may come without the other columns of the training files
    if given is not None and len(given) == width:
        return unique_names(given)[0]
    if given is not None and not is_new:
        raise ConfigError(f"{where}: has {counted(width, 'column')}, but the names are {listed(given)}; correct them")
    numbers = [str(at + 1) for at in range(width)]
    wanted = {plain_name(each) for each in names}
    if wanted <= set(numbers):
        return numbers
    if is_u and wanted <= set(CONLL_U):
        return list(CONLL_U)
    if is_new:
        word_column = 1 if is_u else 0
        return [names[0] if at == word_column else f"Unnamed: {at}" for at in range(width)]
    example = "data.text=form data.tags=upos" if is_u else f"data.text=1 data.tags={width}"
    raise ConfigError(
        f"{where}: is a CoNLL file of {counted(width, 'column')} without the names {listed(names)}; choose them as in "
        f"{example}, or name all by data.columns"
    )
