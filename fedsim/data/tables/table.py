"""The class :class:`Table`: a data frame whose messages name the file, column and row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date, time, timedelta
from functools import cached_property
from itertools import pairwise
from numbers import Number
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from fedsim.core.checks import plain_name, suggest
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.spellings import spellings
from fedsim.data.findings import Misfit, MisfitError, list_setting
from fedsim.data.summary import WARNING, listed, shown
from fedsim.data.tables.numbers import GAPS, as_numbers, is_number, without

CELLS = (str, Number, np.generic, date, time, timedelta)
"""Types of objects that can be cells."""


def as_text(value: Any) -> str:
    """Return a cell as text. Whole numbers have no ``.0``, which they get in a column with gaps."""
    is_whole = isinstance(value, (float, np.floating)) and float(value).is_integer()
    return str(int(value)) if is_whole else str(value)


@dataclass
class Table:
    """Rows from files or from a data frame.

    Attributes:
        where: what messages begin with.
        frame: the rows. Those of files have their number in the file as index.
        files: names of the files; empty for a data frame.
        file_of_row: position in ``files`` of each row's file; None for at most one file.
        lacking: for each column that not all files have, the first file without it.
        decimal: the decimal mark of the files; None if unknown.
        notes: lines for the summary of the data.
        decimals: the decimal mark of each of several files.
        excluded: the columns that the settings leave out.
        unwanted: the columns that messages have advised to leave out.
        misfits: what does not fit the encoding of the rows.
        fitted_on: the rows on which that encoding is fitted, ``training`` or ``test``.
        guessed_charset: that of the CSV files that are not in Unicode and have no stated one, if it is the same.
    """

    where: str
    frame: pd.DataFrame
    files: Sequence[str] = ()
    file_of_row: NDArray[np.int64] | None = None
    lacking: dict[Any, str] = field(default_factory=dict)
    decimal: str | None = None
    notes: list[str] = field(default_factory=list)
    decimals: Sequence[str | None] = ()
    excluded: Sequence[Any] = ()
    unwanted: list[str] = field(default_factory=list)
    misfits: list[Misfit] = field(default_factory=list)
    fitted_on: str = "training"
    guessed_charset: str | None = None

    def __len__(self) -> int:
        return len(self.frame)

    @cached_property
    def _by_plain_name(self) -> dict[str, list[Any]]:
        names: dict[str, list[Any]] = {}
        for each in self.frame.columns.unique():
            names.setdefault(plain_name(each), []).append(each)
        return names

    @cached_property
    def _texts(self) -> dict[Any, tuple[list[str], NDArray[Any]]]:
        return {}

    def find(self, name: Any) -> Any:
        """Return the name that a column has in this table; None if there is none, or several fit equally well."""
        similar = self._by_plain_name.get(plain_name(name), [])
        exact = [each for each in similar if str(each) == str(name)]
        return exact[0] if exact else similar[0] if len(similar) == 1 else None

    def require(self, name: Any) -> Any:
        """As :meth:`find`, but raise a :class:`ConfigError` unless all files have the column."""
        found = self.find(name)
        if found is None:
            raise MisfitError.of(
                "lacking", name, f"{self.where}: there is no column {shown(name)}, {self.choices(name)}"
            )
        if found in self.lacking:
            raise MisfitError.of(
                "lacking", name, f"{self.where}: there is no column {shown(found)} in {self.lacking[found]}"
            )
        return found

    def choices(self, name: Any = None) -> str:
        """Return the end of a message that lists the columns, with a hint if they are no names."""
        names = [shown(each) for each in self.frame.columns]
        text = f"one of {listed(names, 30)}" if name is None or len(names) > 30 else suggest(shown(name), names)
        has_no_names = self.files and 2 * is_number(pa.array(names, pa.string())).sum() > len(names)
        text += self.doubt_about_letters(names)
        is_numbered = names == [str(each + 1) for each in range(len(names))]
        return text + ("; if the file has no header, set data.header=false" if has_no_names and not is_numbered else "")

    def doubt_about_letters(self, texts: Sequence[str]) -> str:
        """Return the end of a message about names or cells that a guessed character set may have garbled."""
        if self.guessed_charset is None or all(each.isascii() for each in texts):
            return ""
        return f"; it was read as {self.guessed_charset}, so if it needs another character set, set data.charset"

    def column(self, name: Any) -> pd.Series[Any]:
        """Return a column."""
        column: pd.Series[Any] = self.frame[self.require(name)]
        if column.ndim > 1:
            raise ConfigError(f"{self.where}: there are {column.shape[1]} columns {shown(name)}")
        if column.dtype != object or isinstance(next((each for each in column if each is not None), ""), str):
            return column  # pandas would copy a text for each of its rows
        return column.infer_objects()

    def holds_lists(self, name: Any) -> bool:
        """Return whether the cells of a column are lists or arrays."""
        column = self.column(name)
        if column.dtype.kind != "O" or isinstance(column.dtype, (pd.StringDtype, pd.CategoricalDtype)):
            return False
        return any(isinstance(each, (list, tuple)) or np.ndim(each) for each in column.dropna().iloc[:1])

    def texts(self, name: Any) -> tuple[list[str], NDArray[Any]]:
        """Return the different cells of a column as texts, empty for missing ones, and each row's position in them.

        The texts are in the order of their first rows. Their memory does not depend on the number of rows.
        """
        if name not in self._texts:
            column = self.column(name)
            first = column.dropna().iloc[:1].tolist() if column.dtype == object else []
            try:
                if not all(isinstance(each, CELLS) for each in first):
                    raise TypeError
                codes, distinct = pd.factorize(column, use_na_sentinel=False)
            except (TypeError, NotImplementedError):
                kind = type(column.dropna().iloc[0]).__name__
                advice = self.leave_out(name)
                raise self.error(name, f"holds {kind} items; turn them into numbers, or {advice}", advice) from None
            texts = [
                "" if gap else as_text(each) for each, gap in zip(distinct.tolist(), pd.isna(distinct), strict=True)
            ]
            merged, different = pd.factorize(np.array(texts, dtype=object))
            self._texts[name] = different.tolist(), merged.astype(np.int32)[codes]
        return self._texts[name]

    def numbers(self, name: Any, missing: Sequence[str] = ()) -> NDArray[Any]:
        """Return a column as numbers, with NaN for gaps and for the values ``missing``.

        Raises:
            ConfigError: if a cell is no number.
        """
        column = self.column(name)
        if column.dtype.kind in "fiub":
            is_plain = isinstance(column.dtype, np.dtype) or not column.hasnans
            values = np.asarray(column) if is_plain else column.to_numpy(np.float64, na_value=np.nan)
        else:
            texts, codes = self.texts(name)
            cells = without(pa.array([each.strip() for each in texts], pa.large_string()), [*GAPS, *missing])
            values = np.concatenate([self._numbers_of_file(name, cells, codes, rows) for rows in self.rows_by_file()])
        markers = pd.to_numeric(pd.Series(missing, dtype=object), errors="coerce").dropna() if missing else ()
        is_marker = np.isin(values, markers) if len(markers) else np.False_
        return np.where(is_marker, np.nan, values) if is_marker.any() else values

    def _numbers_of_file(self, name: Any, cells: Any, codes: NDArray[Any], rows: slice) -> NDArray[Any]:
        """Convert the cells of one file by its own decimal mark, or else by that which the whole column shows."""
        if self.file_of_row is not None and self.decimals and len(self):
            local, positions = pd.factorize(codes[rows])
            if (own := as_numbers(cells.take(positions), self.decimals[self.file_of_row[rows.start]])) is not None:
                return np.asarray(own[local])
        if (distinct := as_numbers(cells, self.decimal)) is None:
            raise self._no_numbers(name, cells, codes)
        return np.asarray(distinct[codes[rows]])

    def _no_numbers(self, name: Any, cells: Any, codes: NDArray[Any]) -> ConfigError:
        is_other = ~is_number(cells) & np.asarray(cells.is_valid())
        texts = cells.fill_null("").to_pylist()
        if is_other.any():
            first = int(is_other.argmax())
            marker = (
                f", name missing values by {self.setting('missing', [texts[first]])}"
                if is_other.sum() < min(4, len(cells) - cells.null_count)
                else ""
            )
            advice = self.leave_out(name)
            for_features = f", set {self.setting('categories', [name])}, or {advice}"
            text = (
                f"has texts for numbers, such as '{shown(texts[first])}'; write them as numbers{marker}{for_features}. "
                f"It is in {self.place(codes == first)}"
            )
            return self.error(name, text, advice, for_features)
        if not any("," in each for each in texts):
            advice = self.leave_out(name)
            return self.error(name, f"has whole numbers beyond 2^63; {advice}", advice)
        first = next(at for at, each in enumerate(texts) if "," in each)
        is_mixed = as_numbers(cells, ",") is None
        remedy = (
            "use one decimal mark" if is_mixed or not self.files else "set data.decimal=comma or data.decimal=point"
        )
        return self.error(
            name,
            f"has '{shown(texts[first])}' in {self.place(codes == first)}, whose comma may mark decimals or "
            f"thousands; {remedy}",
        )

    def keep(self, rows: NDArray[np.bool_] | slice) -> None:
        """Remove all other rows from this table. The data frame that it was made of is not changed."""
        self.frame = self.frame.iloc[rows].copy()
        self.file_of_row = None if self.file_of_row is None else self.file_of_row[rows]
        self._texts.clear()

    def respell(self, name: Any, texts: Sequence[str]) -> None:
        """Replace the different cells of a column, in the order of :meth:`texts`."""
        cells = np.array([each or None for each in texts], dtype=object)[self.texts(name)[1]]
        self.assign(name, cells)

    def unify_spellings(self, name: Any) -> None:
        """Give the cells of a column that differ only in their Unicode form one spelling."""
        texts = self.texts(name)[0]
        if (unified := list(spellings(texts).values())) != texts:
            self.respell(name, unified)

    def assign(self, name: Any, cells: NDArray[Any]) -> None:
        """Replace a column. The data frame that the table was made of is not changed."""
        self.frame = self.frame.copy(deep=False)
        self.frame[self.require(name)] = pd.Series(cells, self.frame.index, dtype=cells.dtype)
        self._texts.clear()

    def rows_by_file(self) -> list[slice]:
        """Return the rows of each file that has any."""
        starts = [] if self.file_of_row is None else (np.flatnonzero(np.diff(self.file_of_row)) + 1).tolist()
        return [slice(start, end) for start, end in pairwise([0, *starts, len(self)])]

    def place(self, row: int | NDArray[np.bool_]) -> str:
        """Return the words for a row in a message, given its position or a mask whose first row is meant."""
        position = int(row.argmax()) if isinstance(row, np.ndarray) else row
        file = "" if self.file_of_row is None else f" of {self.files[self.file_of_row[position]]}"
        return f"row {shown(self.frame.index[position])}{file}"

    def setting(self, key: str, value: str | Iterable[Any]) -> str:
        """Return a setting as a word of the command line, or for a data frame as an argument."""
        if isinstance(value, str):
            return f"data.{key}={value}" if self.files else f"{key}={value!r}"
        return list_setting(key, value if key == "exclude" else map(shown, value), bool(self.files))

    def leave_out(self, name: Any) -> str:
        """Add a column to ``unwanted``, and return the advice to leave it out with those that are excluded."""
        self.unwanted.append(str(name))
        return f"leave it out by {self.setting('exclude', dict.fromkeys(map(str, [*self.excluded, name])))}"

    def error(self, name: Any, text: str, advice: str = "", for_features: str = "") -> MisfitError:
        """Return an error about a column. The last arguments are parts of ``text``, see :class:`MisfitError`."""
        error = MisfitError.of("cell", name, f"{self.where}: column {shown(name)} {text}")
        error.advice = advice
        error.for_features = for_features
        return error

    def warn(self, text: str) -> None:
        """Log a warning, and keep it for the log of the run."""
        warn_once(f"{self.where}: {text}")
        self.notes.append(WARNING + text)

    def warn_of_misfit(self, kind: str, column: str, text: str) -> None:
        """Log a warning, and keep it in :attr:`misfits`, too."""
        self.warn(text)
        self.misfits.append(Misfit(kind, column, text))


def joined(where: str, tables: Sequence[Table]) -> Table:
    """Return the rows of several files, whose columns may differ in order, letter case and spaces."""
    if len(tables) == 1:
        return tables[0]
    frames: list[pd.DataFrame] = []
    names: dict[str, Any] = {}
    for table in tables:
        known = {table.find(each): each for each in names.values()}
        frames.append(table.frame.rename(columns=known))
        names |= {str(each): each for each in frames[-1].columns}
    pairs = list(zip(tables, frames, strict=True))[::-1]
    return Table(
        where,
        pd.concat(frames),
        [table.files[0] for table in tables],
        np.repeat(np.arange(len(tables)), [len(each) for each in tables]),
        {name: table.files[0] for table, frame in pairs for name in names.values() if name not in frame.columns},
        tables[0].decimal if len({each.decimal for each in tables}) == 1 else None,
        _joined_notes(tables),
        [each.decimal for each in tables],
        guessed_charset=common_guess(tables),
    )


def common_guess(tables: Sequence[Table]) -> str | None:
    """Return the character set that was guessed for tables; None if there is none, or there are several."""
    guesses = {each.guessed_charset for each in tables if each.guessed_charset}
    return guesses.pop() if len(guesses) == 1 else None


def _joined_notes(tables: Sequence[Table]) -> list[str]:
    files: dict[str, list[str]] = {}
    for table in tables:
        for note in table.notes:
            files.setdefault(note, []).append(table.files[0])
    return [note if len(names) == len(tables) else f"{note} ({listed(names)})" for note, names in files.items()]
