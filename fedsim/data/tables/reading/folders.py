"""Finds the table files that a path stands for."""

from __future__ import annotations

import glob
import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.core.checks import normal_name
from fedsim.core.errors import ConfigError
from fedsim.data.summary import listed

KINDS = {
    "csv": (".csv", ".tsv", ".txt", ".tab", ".data", ".dat"),
    "xlsx": (".xlsx", ".xlsm"),
    "parquet": (".parquet",),
    "json": (".jsonl", ".ndjson", ".json"),
    "conll": (".conll", ".conllu", ".iob", ".iob2", ".bio"),
}

PART_WORD = re.compile(
    r"(?:(?<![^\W_])|(?<=[a-z])(?=[TV]))"
    r"(?i:(train|test|val)(?:(?<!val)ing|(?<=val)id(?:ation)?)?(?:[ _-]?(?:set|data))?)"
    r"(?:(?![^\W\d_])|(?<=[a-z])(?=[A-Z]))"
)
"""The word in a path that names a part, as in ``north_test.csv``, ``NorthTest.csv`` or ``test/north.csv``."""

PREFERRED = (".csv", ".tsv", ".txt", ".parquet")
"""Beside such files, a workbook or a ``.data`` file is usually their source, with the same rows."""


class TableFiles(NamedTuple):
    """The files for training and for testing, and a line about the others."""

    train: list[Path]
    test: list[Path]
    left_out: str = ""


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

    Raises:
        ConfigError: if there is no file for training, a test file has no place, or a table is there in two formats.
    """
    found, root = matches(path), Path(path)
    if root.is_file():
        return TableFiles(found, [])
    if root.is_dir():
        found, base = _candidates_in(root), root
    else:
        base = Path(os.path.commonpath([each.parent for each in found] or [Path()]))
    tables = tables_among(found)
    parts = {each: _part(each.name) or _part(each.relative_to(base).parts[0]) for each in tables}
    named = named_parts([each for each in tables if not _is_note(each)], base)
    files = TableFiles(_of_part(parts, "train"), _of_part(parts, "test"))
    if not files.train:
        files = _paired_by_name(named, base)
        may_have_any_names = all_are_clients or not root.is_dir() or files.test
        if not (files.train and may_have_any_names):
            hint = "; for one file per client set data.client=file" if tables and root.is_dir() else ""
            raise ConfigError(f"data.path={path}: there is no table in it whose name begins with train{hint}")
    _check_places(path, files, [each for each in tables if not parts[each]], named, base)
    _check_formats(path, [*files.train, *files.test])
    used = {*files.train, *files.test}
    parts |= {each: part for each, part in named.items() if part == "val"}
    return files._replace(left_out=_describe_left_out([each for each in found if each not in used], parts, base))


def _check_places(path: str, files: TableFiles, others: Sequence[Path], named: Mapping[Path, str], base: Path) -> None:
    """Reject test and validation files that would be trained on, and test files among ``others`` that are not used."""
    trained = [each for each in files.train if _part(each.name) != "train"]
    misplaced = [each for each in trained if named.get(each) == "val"]
    misplaced += [each for each in (*trained, *others) if named.get(each) == "test"]
    if names := dict.fromkeys(each.relative_to(base) for each in misplaced if each not in files.test):
        raise ConfigError(
            f"data.path={path}: {listed(names)}: named for testing or validation, but not usable as such; name test "
            "files test.csv, or north_test.csv beside north.csv, and rename or move other files"
        )


def _check_formats(path: str, files: Sequence[Path]) -> None:
    """Reject two files of a folder whose names differ only in the format."""
    first: dict[tuple[Path, str], Path] = {}
    for file in files:
        other = first.setdefault((file.parent, normal_name(_stem(file)).casefold()), file)
        if other.suffix != file.suffix:
            raise ConfigError(
                f"data.path={path}: {other.name} and {file.name} seem to be one table in two formats; move one away, "
                "or choose one format by a pattern such as *.csv"
            )


def _candidates_in(folder: Path) -> list[Path]:
    """Return the entries of a folder. Unless it has a table for training, subfolders are replaced by their entries."""
    entries = _entries(folder)
    subfolders = [each for each in entries if each.is_dir() and not table_kind(each)]
    files = [each for each in entries if each not in subfolders]
    if any(_part(each.name) == "train" for each in files if table_kind(each) not in ("", "json", "conll")):
        return entries
    files += [file for each in subfolders for file in _entries(each)]
    if any(_part(each.name) == "train" for each in tables_among(files) if each.parent == folder):
        return entries
    return files


def _of_part(parts: Mapping[Path, str], part: str) -> list[Path]:
    """Return the tables for ``train`` or for ``test``: those in ``PREFERRED`` formats, if there are any."""
    files = [each for each in parts if parts[each] == part]
    return [each for each in files if _unpacked(each.name.lower()).endswith(PREFERRED)] or files


def _paired_by_name(named: Mapping[Path, str], base: Path) -> TableFiles:
    """Return ``test.csv``, and ``north_test.csv`` beside ``north.csv``, as test files, and the others for training.

    Such files for validation are left out. ``named`` is the result of :func:`named_parts`.
    """
    held = [each for each, part in named.items() if part in ("test", "val")]
    twins = twins_of(held, [each for each, part in named.items() if part not in ("test", "val")], base)
    placed = set()
    for file, twin in zip(held, twins, strict=True):
        if twin is not None or (file.parent == base and not without_part(_stem(file), named[file])):
            placed.add(file)
    test = [each for each in held if each in placed and named[each] == "test"]
    return TableFiles([each for each in named if each not in placed], test)


def _describe_left_out(unused: Sequence[Path], parts: Mapping[Path, str], base: Path) -> str:
    """Return a line with the ``unused`` files by reason, given ``train``, ``test``, ``val`` or "" for each table."""
    reasons = {"not named train or test": [each for each in unused if each in parts and not parts[each]]}
    reasons["for validation"] = [each for each in unused if parts.get(each) == "val"]
    reasons["another table is preferred"] = [each for each in unused if parts.get(each) in ("train", "test")]
    others = [each for each in unused if each not in parts]
    for kind, name in (("json", "JSON"), ("conll", "CoNLL")):
        reasons[f"{name} beside other tables"] = [each for each in others if table_kind(each) == kind]
    reasons["no table"] = [each for each in unused if not table_kind(each)]
    lines = [f"{listed(each.relative_to(base) for each in files)} ({why})" for why, files in reasons.items() if files]
    return "; ".join(lines)


def tables_among(files: Sequence[Path]) -> list[Path]:
    """Return the tables among the files of a folder. A JSON file beside other tables usually describes them."""
    tables = [each for each in files if table_kind(each) not in ("", "conll")]
    conll = [each for each in files if table_kind(each) == "conll"]
    if conll and all(_is_note(each) or (table_kind(each) == "json" and not _part(each.name)) for each in tables):
        return conll
    return _without_descriptions(tables)


def _without_descriptions(tables: Sequence[Path]) -> list[Path]:
    """Leave out the JSON files beside other tables, except a part that these lack: test.jsonl beside train.csv."""
    usual = [each for each in tables if table_kind(each) != "json"]
    lines = [each for each in tables if _unpacked(each.name.lower()).endswith((".jsonl", ".ndjson"))]
    parts = {_part(each.name) for each in usual if not _is_note(each)}
    if not parts:
        return lines or [each for each in tables if table_kind(each) == "json"] or usual
    lacking = {"train", "test"} - parts
    if "" in parts:  # these are the training files
        lacking.discard("train")
    kept = {*usual, *(each for each in lines if _stem(each).lower() in lacking)}
    return [each for each in tables if each in kept]


def _is_note(file: Path) -> bool:
    return file.stem.lower() in ("readme", "license", "licence")


def _stem(file: Path) -> str:
    return Path(_unpacked(file.name)).stem


def named_parts(files: Sequence[Path], base: Path) -> dict[Path, str]:
    """Return ``train``, ``test`` or ``val`` for the last such word in each path below ``base``; empty if it has none.

    A word that all files have within their names does not count, as in ``blood_test_north.csv``.
    """
    names = {each: each.relative_to(base).with_name(_stem(each)) for each in files}
    counts = [Counter(_part_words(name)) for name in names.values()]
    shared = Counter({word: min(each[word] for each in counts) for word in ("train", "test", "val") if counts})
    parts = {}
    for file, name in names.items():
        words = _part_words(name)
        own = Counter(words) - shared
        own.update(word for each in name.parts if PART_WORD.fullmatch(each) for word in _part_words(each))  # test.csv
        parts[file] = next((word for word in reversed(words) if word in own), "")
    return parts


def _part_words(name: str | Path) -> list[str]:
    return [each.lower() for each in PART_WORD.findall(str(name))]


def without_part(name: str, part: str) -> str:
    """Return a name without its last word for a part: ``north`` for ``north_train`` and ``train``."""
    found = [each for each in PART_WORD.finditer(name) if each[1].lower() == part]
    if not found:
        return name
    before, after = name[: found[-1].start()].rstrip("_-. /"), name[found[-1].end() :].lstrip("_-. /")
    return f"{before}_{after}" if before and after else before + after


def twins_of(held: Sequence[Path], train: Sequence[Path], base: Path) -> list[int | None]:
    """Return for each test or validation file the position of the training file with its name, but for their parts."""

    def key(file: Path) -> str:
        name = PART_WORD.sub(" ", str(file.relative_to(base).with_name(_stem(file))))
        return re.sub(r"[\W_]+", " ", normal_name(name)).strip().casefold()

    positions = {key(each): at for at, each in enumerate(train)}
    return [positions.get(key(each)) for each in held]


def site_names(files: TableFiles) -> list[str]:
    """Return the site of each training file and of each test file; empty for a test file of no single site."""
    every = [*files.train, *files.test]
    base = Path(os.path.commonpath([each.parent for each in every]))
    names, twins = client_names(files.train), twins_of(files.test, files.train, base)
    if all(each is None for each in twins):
        return names + [""] * len(twins)
    parts, short = named_parts(every, base), []
    for file, name in zip(files.train, names, strict=True):
        is_marked = parts[file] == "train" and not name.lower().startswith("train")
        short.append(without_part(name, "train") if is_marked else name)
    if all(short) and len(set(short)) == len(names):
        names = short
    # Beside other sites' own test files, test_west.csv is that of a site that does not train.
    others = [without_part(each, "test") for each in client_names(files.test)]
    return names + [other if twin is None else names[twin] for twin, other in zip(twins, others, strict=True)]


def _entries(folder: Path) -> list[Path]:
    """Return what is in a folder, without hidden files and the lock files of Excel."""
    return sorted(each for each in folder.iterdir() if not each.name.startswith((".", "~$", "__MACOSX")))


def _part(name: str) -> str:
    """Return ``train`` if a name begins with this word, ``test`` if with these letters, and otherwise nothing."""
    if name.lower().startswith("train") and PART_WORD.match(name):
        return "train"
    return "test" if name.lower().startswith("test") else ""  # CoNLL has testa and testb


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
