"""Reads the indices of each client's examples from the files in which projects publish them."""

from __future__ import annotations

import ast
import csv
import json
import re
import zipfile
from collections import Counter
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core.disk.safe_pickle import unpickled
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.spellings import warn_of_similar_names
from fedsim.data.limits import check_bytes, check_fits
from fedsim.data.splitting.assignment import Indices, _indices
from fedsim.data.summary import listed, shown
from fedsim.data.tables.reading.charsets import read_utf8

MOST_BYTES, MOST_CLIENTS, MOST_INDICES = 64 * 10**6, 10**5, 10**7

REMEDY = 'save it as JSON, such as {"0": [2, 5], "1": [0]}, or with a line such as 0: 2 5 for each client'

COMMENT = re.compile(r"\s*(#(?!N/A|[A-Z/0]+[!?])|//|sep=)")
"""The beginning of a line without data. An error of a spreadsheet, such as ``#N/A``, is no comment."""

CLIENT_COLUMN = re.compile(r"(client|user|site|node|party|partition)(id)?")
INDEX_COLUMN = re.compile(r"(sample|example|image|data)?(index|indices|idx)|(sample|example|image)(id)?")
TRAINING_ENTRY = re.compile(r"(.*[\W_])?train(ing)?([\W_]?(data|set|indices|index|idxs?))?", re.IGNORECASE)


def read_indices(where: str, path: Path) -> dict[str, Indices]:
    """Return the sorted indices of each client by its name. Nothing in the file is executed."""
    if not path.is_file():
        raise ConfigError(f"{where}: there is no such file")
    check_bytes(where, path.stat().st_size, MOST_BYTES)
    try:
        by_client = _by_client(where, _content(where, path))
    except ConfigError:
        raise
    except Exception as error:  # a damaged archive or pickle can cause any error
        raise ConfigError(
            f"{where}: cannot be read ({error_text(error).removeprefix('ValueError: ')}); {REMEDY}"
        ) from None
    if len(by_client) > MOST_CLIENTS:
        raise ConfigError(f"{where}: has {len(by_client):,} clients, the limit is {MOST_CLIENTS:,}; use a part of them")
    warn_of_similar_names(f"partition.{where}", by_client)
    parts, count = {}, 0
    for name in sorted(by_client, key=int) if all(map(str.isdecimal, by_client)) else by_client:
        parts[name] = np.sort(_indices(f"{where}: client {shown(name)}", by_client[name], 2**31))
        if (count := count + len(parts[name])) > MOST_INDICES:
            raise ConfigError(f"{where}: has more indices than the limit of {MOST_INDICES:,}; use a part of them")
    if not count:
        raise ConfigError(f"{where}: has no indices; {REMEDY}")
    return parts


def _content(where: str, path: Path) -> Any:
    with path.open("rb") as file:
        start = file.peek(6)
        if start.startswith(b"\x93NUMPY"):
            return _array(file)
        if start.startswith(b"\x80") or path.suffix.lower() in (".pkl", ".pickle"):
            return unpickled(file, "latin-1")
        if start.startswith(b"PK\3\4"):
            with zipfile.ZipFile(file) as archive:
                check_bytes(where, sum(each.file_size for each in archive.infolist()), MOST_BYTES)
                if not all(name.endswith(".npy") for name in archive.namelist()):
                    raise ValueError("it is an archive, but no npz file")
                arrays = _unique([(name[:-4], _array(archive.open(name))) for name in archive.namelist()])
            is_list = len(arrays) > 1 and list(arrays) == [f"arr_{at}" for at in range(len(arrays))]
            return list(arrays.values()) if is_list else arrays
    content = read_utf8(where, path)[0]
    check_bytes(where, len(content), MOST_BYTES)
    text = "\n".join("" if COMMENT.match(line) else line for line in content.decode().splitlines())
    return _literal(where, text.strip()) if text.lstrip().startswith(("{", "[")) else _lines(text)


def _array(file: Any) -> Any:
    """Read an npy file. ``np.save`` pickles mappings, and lists of different lengths."""
    npy = np.lib.format
    read_header = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
    shape, by_columns, dtype = read_header(file)
    if not dtype.hasobject:
        return np.frombuffer(file.read(), dtype).reshape(shape, order="F" if by_columns else "C")
    return np.fromiter(unpickled(file, "latin-1"), object).reshape(shape).tolist()


def _by_client(where: str, content: Any) -> dict[str, Any]:
    if isinstance(content, Mapping):
        content = _without_settings(where, _unique(list(content.items())))
    if isinstance(content, Mapping):
        return _unique(list(content.items()))
    if len(content) and np.isscalar(content[0]):
        raise ValueError("it has one list, and not one for each client")
    return _unique(list(enumerate(content)))


def _without_settings(where: str, entries: dict[str, Any]) -> Any:
    """Return the partition in a mapping: one of its entries, or else those that are not single values."""
    partitions = [key for key, each in entries.items() if _is_partition(each)]
    if partitions and (len(entries) == 1 or not any(map(str.isdecimal, entries))):
        chosen = list(filter(TRAINING_ENTRY.fullmatch, partitions)) or partitions
        if len(chosen) > 1:
            raise ValueError(f"each of its entries {listed(chosen)} may be the partition")
        if others := [key for key, each in entries.items() if key not in chosen and not _is_single(each)]:
            warn_once(f"partition.{where}: only the entry {shown(chosen[0])} is used, and not {listed(others)}")
        return entries[chosen[0]]
    if len(entries) == 1 and isinstance(inner := next(iter(entries.values())), Mapping):
        return inner
    clients = {key: each for key, each in entries.items() if key.isdecimal() or not _is_single(each)}
    if clients and (others := [key for key in entries if key not in clients]):
        warn_once(f"partition.{where}: entries without a list of indices are left out: {listed(others)}")
    return clients


def _is_list(value: Any) -> bool:
    return isinstance(value, list | tuple | Set) or (isinstance(value, np.ndarray) and value.ndim > 0)


def _is_single(value: Any) -> bool:
    return not (_is_list(value) or isinstance(value, Mapping))


def _is_partition(value: Any) -> bool:
    """Return whether a value has a list for each client."""
    parts = list(value.values()) if isinstance(value, Mapping) else value
    return _is_list(parts) and len(parts) > 0 and all(map(_is_list, parts))


def _unique(pairs: list[tuple[Any, Any]]) -> dict[str, Any]:
    if len(found := {str(key).strip(): each for key, each in pairs}) < len(pairs):
        twice = Counter(str(key).strip() for key, _ in pairs).most_common(1)[0][0]
        raise ValueError(f"it has the client {shown(twice)} twice")
    return found


def _literal(where: str, text: str) -> Any:
    """Read JSON, or what Python prints for a mapping of lists, sets or arrays."""
    try:
        return json.loads(text, object_pairs_hook=_unique)
    except json.JSONDecodeError as error:
        place = f"line {error.lineno}"
    if "..." in text:
        raise ValueError("it has ... in place of some indices")
    check_fits(where, "indices in Python's notation", 1000 * text.count(","), REMEDY)  # the size of the syntax tree
    try:
        tree = ast.parse(re.sub(r"\b(np\.u?int\d+|array|tensor)(?=\()|,\s*dtype=[\w.]+", "", text), mode="eval").body
        content = ast.literal_eval(tree)
    except (SyntaxError, ValueError):
        raise ValueError(f"{place} is neither JSON nor plain data in Python's notation") from None
    if isinstance(tree, ast.Dict):
        _unique([(ast.literal_eval(key), None) for key in tree.keys if key])
    return content


def _lines(text: str) -> Any:
    """Read a table with columns of clients and indices, or a line for each client."""
    lines = {number: line for number, line in enumerate(text.split("\n"), 1) if line.strip(' \t,;"')}
    if (table := _table(lines)) is not None:
        return table
    if all(":" in line for line in lines.values()):
        halves = {number: line.rpartition(":") for number, line in lines.items()}
        return _unique([(name.strip("\"' "), _numbers(number, rest)) for number, (name, _, rest) in halves.items()])
    parts = [_numbers(number, line) for number, line in lines.items()]
    if sorted(each for part in parts for each in part) != list(range(sum(map(len, parts)))):
        raise ValueError("its numbers may be clients or indices, because it has no header such as client,index")
    return parts


def _table(lines: dict[int, str]) -> dict[str, list[float]] | None:
    """Return the indices by client; None if none of the first lines is a header."""
    for start, line in list(lines.items())[:10]:
        separator = next((each for each in "\t;,|" if each in line), " ")
        header = [re.sub(r"[\W_]", "", each).casefold() for each in _cells(line[:1000], separator)]
        clients, indices = (list(filter(kind.fullmatch, header)) for kind in (CLIENT_COLUMN, INDEX_COLUMN))
        if clients and indices:
            rows = ((number, _cells(each, separator)) for number, each in lines.items() if number > start)
            break
    else:
        return None
    if len(clients + indices) > 2:
        raise ValueError(f"only two of the columns {', '.join(clients + indices)} can be used")
    found: dict[str, list[float]] = {}
    client, index = header.index(clients[0]), header.index(indices[0])
    for number, cells in rows:
        if len(cells) <= max(client, index) or any(cells[len(header) :]) or not (cells[client] and cells[index]):
            raise ValueError(f"line {number} does not have a cell for each column")
        if indices != ["indices"] and len(_numbers(number, cells[index])) != 1:  # such as 1,200
            raise ValueError(f"line {number} has '{shown(cells[index])}', which is no index")
        found.setdefault(cells[client].removesuffix(".0"), []).extend(_numbers(number, cells[index]))
    if 0 < len(odd := [each for each in found if not re.fullmatch("[0-9]+", each)]) < len(found):
        raise ValueError(f"the client '{shown(odd[0])}' is no number from 0, as others are")
    return found


def _cells(line: str, separator: str) -> list[str]:
    return [each.strip() for each in next(csv.reader([line], delimiter=separator, skipinitialspace=True))]


def _numbers(line: int, text: str) -> list[float]:
    words = re.findall(r'[^\s,;"\[\]{}]+', text)
    if wrong := [each for each in words if not re.fullmatch(r"\d+(\.0|\.\d+e\+\d+)?", each)]:
        raise ValueError(f"line {line} has '{shown(wrong[0])}', which is no index")
    return list(map(float, words))
