"""Joins the rows of a table that has one word in each to sentences, whose words and tags are lists."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.reading.conll import DOCUMENT, read_conll
from fedsim.data.tables.reading.folders import table_kind
from fedsim.data.tables.reading.one_file import read_file
from fedsim.data.tables.settings import FileFormat
from fedsim.data.tables.table import Table


@dataclass(frozen=True)
class Sentences:
    """Reads words with tags from tables that have a sentence or a word in each row.

    Attributes:
        words: the column of the words.
        tags: the column of the tags; None if they are to be predicted.
        ids: the columns that name the sentence of each word; empty if empty rows divide the sentences.
        owners: further columns that cannot change within a sentence, such as its client.
    """

    words: str
    tags: str | None = None
    ids: Sequence[str] = ()
    owners: Sequence[str] = ()

    def read(
        self, path: Path, form: FileFormat, verbatim: Iterable[Any] = (), texts: Iterable[Any] = (), **options: Any
    ) -> Table:
        """As :func:`~fedsim.data.tables.reading.one_file.read_file`, with a sentence in each row."""
        if (table := self.of_conll(path, form, options.get("where") or f"data.path={path}")) is not None:
            return table
        table = read_file(path, form, [*verbatim, *self.ids], texts, **options)
        has_empty_rows = table_kind(path) in ("csv", "xlsx")
        return self.of_table(table, np.diff(table.frame.index, prepend=-1) > 1 if has_empty_rows else None)

    def of_conll(self, path: Path, form: FileFormat, where: str) -> Table | None:
        """Return the sentences of a CoNLL file; None for another file."""
        read = read_conll(where, path, form, self._names, bool(self.ids))
        if read is None or (table_kind(path) != "conll" and not self._has_single_words(read[0])):
            return None
        return self._joined(*read)

    def of_table(self, table: Table, follows_gap: NDArray[np.bool_] | None = None) -> Table:
        """Return the sentences of a table, which is unchanged if its rows are no single words."""
        if any(table.find(each) is None for each in self._names):
            return table
        if self._ids(table):
            if self.tags is not None and not self._has_single_words(table):
                raise table.error(self.tags, "has several tags in a row, but data.sentence is for one word in each")
            return self._joined(table, np.zeros(len(table), dtype=bool))
        has_gaps = follows_gap is not None and 0 < follows_gap[1:].sum() < len(table) - 1
        return self._joined(table, follows_gap) if has_gaps and self._has_single_words(table) else table  # type: ignore[arg-type]

    @property
    def _names(self) -> list[str]:
        return [self.words] if self.tags is None else [self.words, self.tags]

    def _ids(self, table: Table) -> list[Any]:
        """Return the columns that name the sentences. New rows may be whole sentences instead."""
        is_lacking = any(table.find(each) is None for each in self.ids)
        return [] if self.tags is None and is_lacking else [table.require(each) for each in self.ids]

    def _has_single_words(self, table: Table) -> bool:
        """Return whether no row has several tags, or if there are none, whether hardly any has several words."""
        name = self._names[-1]
        if table.holds_lists(name):
            return False
        texts, codes = table.texts(name)
        is_long = np.array([len(each.split()) > 1 or (each.startswith("[") and len(each) > 2) for each in texts])
        return bool(is_long[codes].mean() <= (0.02 if self.tags is None else 0))

    def _joined(self, table: Table, starts: NDArray[np.bool_]) -> Table:
        """Join the rows, given those that begin a sentence. The other columns keep the cell of its first row."""
        names, ids = [table.require(each) for each in self._names], self._ids(table)
        cells = [_cells(table, each) for each in names]
        self._check(table, cells)
        owners = [each for each in map(table.find, self.owners) if each is not None]
        # Spreadsheets often have the number of a sentence only beside its first word.
        keys = pd.DataFrame({at: _cells(table, each) for at, each in enumerate([*ids, *owners])}, range(len(table)))
        keys = keys.mask(keys == "").ffill().fillna("")
        starts = starts | (cells[0] == DOCUMENT) | (keys != keys.shift()).any(axis=1).to_numpy(bool)
        if ids and (is_again := keys[starts].duplicated()).any():
            row = int(np.flatnonzero(starts)[is_again.argmax()])
            table.warn(
                f"a sentence of {listed(ids)} begins again in {table.place(row)}, and counts as "
                "another; sort the rows, or add the column of the document to data.sentence"
            )
        for at, name in enumerate(ids):
            is_odd = ~keys[at].str.fullmatch(r"[\w :#-]*[0-9]+(\.0)?").to_numpy(bool)  # as 7 or "Sentence: 7"
            if 0 < is_odd.mean() < 0.1:
                table.warn(f"column {shown(name)} has no number in {table.place(is_odd)}, which begins a sentence")
        if (is_empty := cells[0] == "").any():
            table.warn(f"{counted(int(is_empty.sum()), 'row')} without a word left out, first {table.place(is_empty)}")
        rows = np.flatnonzero(~is_empty & (cells[0] != DOCUMENT))
        firsts = np.flatnonzero(np.diff(np.cumsum(starts)[rows], prepend=-1))
        parts = [rows[start:end] for start, end in pairwise([*firsts, len(rows)])]
        frame = table.frame.iloc[rows[firsts]].copy()
        for name, column in zip(names, cells, strict=True):
            lists = [None if (column[each] == "").any() else column[each].tolist() for each in parts]
            frame[name] = pd.Series(lists, dtype=object).to_numpy()
        # Messages name the row that lacks a tag, and otherwise the first of its sentence.
        frame.index = table.frame.index[[each[(cells[-1][each] == "").argmax()] for each in parts]]
        note = f"{counted(len(rows), 'row')} with one word each are {counted(len(parts), 'sentence')}"
        return replace(table, frame=frame, notes=[*table.notes, note])

    def _check(self, table: Table, cells: list[NDArray[Any]]) -> None:
        """Reject a table without words, rows that a stray quotation mark has joined, and a header among the rows."""
        if np.isin(cells[0], ["", DOCUMENT]).all():
            raise table.error(self.words, "has no words; fill them in")
        if (is_joined := np.array(["\n" in each for each in cells[0]])).any():
            raise table.error(
                self.words, f'holds several rows in {table.place(is_joined)}; write a quotation mark as """"'
            )
        if self.tags is not None and not self.tags.isdecimal():
            for row in np.flatnonzero(np.char.lower(cells[1].astype(str)) == self.tags.lower()):
                if plain_name(cells[0][row]) == plain_name(self.words):
                    raise ConfigError(
                        f"{table.where}: {table.place(int(row))} repeats the header ({shown(self.tags)}); delete it"
                    )


def _cells(table: Table, name: Any) -> NDArray[Any]:
    texts, codes = table.texts(name)
    return np.array([each.strip(" ") for each in texts], dtype=object).take(codes)
