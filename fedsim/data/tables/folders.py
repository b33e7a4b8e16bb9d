"""Finds the table files that a path stands for."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.data.reading import step
from fedsim.data.summary import listed

KINDS = {
    "csv": (".csv", ".tsv", ".txt", ".tab", ".data", ".dat"),
    "xlsx": (".xlsx", ".xlsm"),
    "parquet": (".parquet",),
    "json": (".jsonl", ".ndjson", ".json"),
    "conll": (".conll", ".conllu", ".iob", ".iob2", ".bio"),
}

PART_WORD = re.compile(r"(?:(?<![^\W_])|(?<=[a-z])(?=T))(?i:(train|test)(?:ing)?(?:[ _-]?(?:set|data))?)(?![^\W\d_])")
"""The word in a path that names a part, as in ``north_test.csv``, ``NorthTest.csv`` or ``test/north.csv``."""

PREFERRED = (".csv", ".tsv", ".txt", ".parquet")
"""Beside such files, a workbook or a ``.data`` file is usually their source, with the same rows."""


class TableFiles(NamedTuple):
    """The files for training and for testing, and a line about the others."""

    train: list[Path]
    test: list[Path]
    left_out: str = ""
    doubtful: Sequence[Path] = ()
    """Training files that are named like test files."""


def table_kind(path: Path) -> str:
    """Return a key of ``KINDS``, according to the end of the file's name; empty for files that are no tables."""
    name = path.name.lower()
    return next(
        (kind for kind, ends in KINDS.items() if _unpacked(name, kind in ("csv", "json", "conll")).endswith(ends)), ""
    )


def _unpacked(name: str, may_be_packed: bool = True) -> str:
    return name.removesuffix(".gz") if may_be_packed or name.endswith(".parquet.gz") else name


def matches(path: str) -> list[Path]:
    """Return the file or folder ``path``, or else the files that it matches as a pattern such as ``*.csv``."""
    if os.path.exists(path):
        return [Path(path)]
    return sorted(Path(each) for each in glob.glob(path) if os.path.isfile(each))


def find_files(path: str, all_are_clients: bool = False) -> TableFiles:
    """Return the tables of a file, a pattern or a folder.

    Args:
        path: the setting ``data.path``.
        all_are_clients: whether a folder needs no file whose name begins with ``train``.
    """
    found, root = matches(path), Path(path)
    if root.is_file():
        return TableFiles(found, [])
    if root.is_dir():
        found = _entries(root)
        inner = [each for each in found if each.is_dir() and not table_kind(each)]
        deep = [each for each in found if each not in inner]
        if not any(_part(each.name) == "train" for each in deep if table_kind(each) not in ("", "json", "conll")):
            deep += [file for each in inner for file in _entries(each)]
            is_named = any(_part(each.name) == "train" for each in tables_among(deep) if each.parent == root)
            found = found if is_named else deep
    tables = tables_among(found)
    base = root if root.is_dir() else Path(os.path.commonpath([each.parent for each in found] or [Path()]))
    parts = {each: _part(each.name) or _part(each.relative_to(base).parts[0]) for each in tables}
    train, test = (_preferred([each for each in tables if parts[each] == part]) for part in ("train", "test"))
    doubtful = []
    if not train:
        data = [each for each in tables if not _is_note(each)]
        named = _named_test(data, base)
        others = [each for each in data if each not in named]
        twins = [each for each, twin in zip(named, twins_of(named, others, base), strict=True) if twin is not None]
        if all_are_clients or not root.is_dir() or twins:
            train, test = [each for each in data if each not in twins], twins
            doubtful = [each for each in named if each not in twins]
    if not train:
        hint = "; for one file per client set data.client=file" if tables and root.is_dir() else ""
        raise ConfigError(f"data.path={path}: there is no table in it whose name begins with train{hint}")
    others = [each for each in found if each not in {*train, *test}]
    reasons = {"not named train or test": [each for each in others if each in parts and not parts[each]]}
    reasons["another table is preferred"] = [each for each in others if parts.get(each)]
    for kind, name in (("json", "JSON"), ("conll", "CoNLL")):
        reasons[f"{name} beside other tables"] = [e for e in others if e not in parts and table_kind(e) == kind]
    reasons["no table"] = [each for each in others if not table_kind(each)]
    lines = [f"{listed(each.relative_to(base) for each in files)} ({why})" for why, files in reasons.items() if files]
    return TableFiles(train, test, "; ".join(lines), doubtful)


@step
def tables_among(files: Sequence[Path]) -> list[Path]:
    """Return the tables among the files of a folder. A JSON file beside other tables usually describes them."""
    tables = [each for each in files if table_kind(each) not in ("", "conll")]
    conll = [each for each in files if table_kind(each) == "conll"]
    if conll and all(_is_note(each) or (table_kind(each) == "json" and not _part(each.name)) for each in tables):
        return conll
    usual = [each for each in tables if table_kind(each) != "json"]
    lines = [each for each in tables if _unpacked(each.name.lower()).endswith((".jsonl", ".ndjson"))]
    parts = {_part(each.name) for each in usual if not _is_note(each)}
    if not parts:
        return lines or [each for each in tables if table_kind(each) == "json"] or usual
    named = [each for each in lines if _stem(each).lower() in {"train", "test"} - parts and "" not in parts]
    return [each for each in tables if each in {*usual, *named}] if named else usual


@step
def _named_test(files: Sequence[Path], base: Path) -> list[Path]:
    return [each for each in files if _part_word(each.relative_to(base)) == "test"]


def _is_note(file: Path) -> bool:
    return file.stem.lower() in ("readme", "license", "licence")


def _stem(file: Path) -> str:
    return Path(_unpacked(file.name)).stem


def _part_word(file: Path) -> str:
    """Return ``train`` or ``test`` if a file's relative path has such a word, and otherwise the empty text."""
    words = PART_WORD.findall(str(file.with_name(_stem(file))))
    return str(words[-1]).lower() if words else ""


def without_part(name: str) -> str:
    """Return a name without its last word for a part: ``north`` for ``north_train``."""
    found = [*PART_WORD.finditer(name)]
    if not found:
        return name
    before, after = name[: found[-1].start()].rstrip("_-. /"), name[found[-1].end() :].lstrip("_-. /")
    return f"{before}_{after}" if before and after else before + after


def twins_of(test: Sequence[Path], train: Sequence[Path], base: Path | None = None) -> list[int | None]:
    """Return for each test file the position of the training file that has its name, but for ``train`` and ``test``."""
    base = base or Path(os.path.commonpath([each.parent for each in (*train, *test)]))

    def key(file: Path, part: str) -> str:
        name = str(file.relative_to(base).with_name(_stem(file)))
        name = without_part(name) if _part_word(file.relative_to(base)) == part else name
        return re.sub(r"[\W_]+", " ", name).casefold()

    positions = {key(each, "train"): at for at, each in enumerate(train)}
    return [positions.get(key(each, "test")) for each in test]


def _entries(folder: Path) -> list[Path]:
    """Return what is in a folder, without hidden files and the lock files of Excel."""
    return sorted(each for each in folder.iterdir() if not each.name.startswith((".", "~$", "__MACOSX")))


def _part(name: str) -> str:
    return next((each for each in ("train", "test") if name.lower().startswith(each)), "")


def _preferred(files: list[Path]) -> list[Path]:
    usual = [each for each in files if _unpacked(each.name.lower()).endswith(PREFERRED)]
    return usual or files


def client_names(files: Sequence[Path]) -> list[str]:
    """Return a name for each file: its own without the suffix, or its folder's if each client has a folder."""
    base = Path(os.path.commonpath([each.parent for each in files]))
    stems = [str(each.relative_to(base).with_name(Path(_unpacked(each.name)).stem)) for each in files]
    folders = [str(each.parent.relative_to(base)) for each in files]
    paths = [str(each.relative_to(base)) for each in files]
    has_own_folders = len(files) > 1 and "." not in folders
    if has_own_folders and len(set(folders)) == len(files):
        return folders
    if len(set(stems)) == len(files):
        return stems
    return paths
