"""Splits a file of JSON records into cells: JSON Lines, or an array of objects.

The readers of pandas and pyarrow guess types, so that ``"007"`` may become 7, and keep one of two equal keys without a
word. Here each cell stays as it is written, and is then converted like that of a CSV file.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa

from fedsim.core.checks import plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.limits import check_fits
from fedsim.data.summary import listed, shown
from fedsim.data.tables.reading.charsets import read_utf8
from fedsim.data.tables.reading.layout import Cells
from fedsim.data.tables.settings import FileFormat

BETWEEN = re.compile(r"[\s,\x1e]*")

MOST_RARE_KEYS = 2000
"""Limit on the keys that at most a tenth of the rows have. Each becomes a whole column, however small the file is."""

REMEDY = "write one object for each row, as pandas does with to_json(orient='records', lines=True)"


class _Number(str):
    """A number as it is written."""

    __slots__ = ()


def read_records(
    where: str, path: Path, form: FileFormat, wanted: Collection[str] = ()
) -> tuple[Cells, list[str], dict[str, list[Any]]]:
    """Return the cells of a file, the names of their columns, and the values of the columns that have lists.

    The keys of nested objects are joined by points. A key that a record lacks is a missing value. ``wanted`` has
    the plain names of some columns, by which a file of one record is recognised.
    """
    content, charset = read_utf8(where, path, form.charset)
    columns: dict[str, dict[int, Any]] = {}
    names: dict[str, str] = {}  # the first spelling of each plain name
    spellings: dict[str, str] = {}
    count = 0
    for count, record in enumerate(_records(where, content.decode(), wanted), 1):
        for key, value in _flat(record):
            if key not in spellings:
                spellings[key] = names.setdefault(plain_name(key), key)
            if spellings[key] != key and spellings[key] in record:  # then they are two columns
                spellings[key] = key
            column = columns.setdefault(spellings[key], {})
            if count in column:
                raise ConfigError(f"{where}: row {count} has the key {shown(key)} twice; rename one")
            column[count] = value
    check_fits(where, f"{count:,} rows of {len(columns):,} keys", 8 * count * len(columns), REMEDY)
    if (rare := sum(10 * len(each) <= count for each in columns.values())) > MOST_RARE_KEYS:
        raise ConfigError(
            f"{where}: has {rare:,} keys that at most a tenth of the rows have, the limit is {MOST_RARE_KEYS:,}; "
            "remove rare keys, or save the features as an array for data=npz"
        )
    cells, lists = [], {}
    for name, column in columns.items():
        values = [column.get(row) for row in range(1, count + 1)]
        if any(isinstance(each, list) for each in values):
            lists[name] = [_with_numbers(each) for each in values]
        cells.append(pa.chunked_array([[_cell(each, form) for each in values]], pa.string()))
    notes = [] if charset == "utf-8" else [f"read as {charset}"]
    if sparse := [f"{shown(name)[:40]} ({len(column):,})" for name, column in columns.items() if len(column) < count]:
        notes.append(f"keys that only some of the {count:,} rows have: {listed(sparse)}")
    return Cells([], None, cells, notes, are_records=True), list(columns), lists


def _records(where: str, text: str, wanted: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield the objects of a text, which may stand in arrays, or in the only array of objects of one object."""

    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(record := dict(pairs)) < len(pairs):
            keys = sorted(key for key, _ in pairs)
            twice = next(key for at, key in enumerate(keys) if key == keys[at + 1])
            raise ConfigError(f"{where}: an object has the key {shown(twice)} twice; rename one")
        return record

    decoder = json.JSONDecoder(
        parse_float=_Number, parse_int=_Number, parse_constant=_Number, strict=False, object_pairs_hook=unique
    )
    end, is_first = 0, True
    while (start := BETWEEN.match(text, end).end()) < len(text):  # type: ignore[union-attr]
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            line = text.count("\n", 0, start) + 1
            place = f"line {error.lineno}" if error.lineno == line else f"line {line} to {error.lineno}"
            raise ConfigError(f"{where}: {place} is no JSON ({error.msg}); correct it") from None
        if is_first and isinstance(value, dict) and BETWEEN.fullmatch(text, end):
            value = _unwrapped(where, value, wanted)
        is_first = False
        for record in value if isinstance(value, list) else [value]:
            if not isinstance(record, dict):
                line = text.count("\n", 0, start) + 1
                raise ConfigError(f"{where}: line {line} has a value that is no object with names; {REMEDY}")
            yield record


def _unwrapped(where: str, only: dict[str, Any], wanted: Collection[str]) -> Any:
    """Return the records of a file that is one object, such as ``{"data": [...]}``."""
    arrays = [each for each in only.values() if isinstance(each, list) and each and isinstance(each[0], dict)]
    inner = {plain_name(key) for each in arrays for key, _ in _flat(each[0])}
    is_column = any(plain_name(key) in wanted and each in arrays for key, each in only.items())
    if is_column and inner.isdisjoint(wanted):  # such as the messages of one chat
        return only
    if len(arrays) == 1:
        return arrays[0]
    if len(only) > 1 and (arrays or all(isinstance(each, (dict, list)) for each in only.values())):
        raise ConfigError(f"{where}: is one object of lists or objects, and no list of rows; {REMEDY}")
    return only


def _flat(record: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in record.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            yield (prefix + key).strip(), value


def _cell(value: Any, form: FileFormat) -> str:
    if isinstance(value, _Number):
        return value.replace(".", ",") if form.decimal == "comma" else value
    if isinstance(value, (bool, list)):  # a list is put in later, and its row must not count as empty
        return "true" if value else "false"
    return value or ""


def _with_numbers(value: Any) -> Any:
    if isinstance(value, list):
        return [_with_numbers(each) for each in value]
    if isinstance(value, dict):  # such as the arguments of a call in a chat
        return {key: _with_numbers(each) for key, each in value.items()}
    if isinstance(value, _Number):
        return int(value) if value.lstrip("-").isdecimal() else float(value)
    return value
