"""Finds the table files that a path stands for."""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.data.summary import listed

KINDS = {
    "csv": (".csv", ".tsv", ".txt", ".tab", ".data", ".dat"),
    "xlsx": (".xlsx", ".xlsm"),
    "parquet": (".parquet",),
}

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
    return next((kind for kind, ends in KINDS.items() if _unpacked(name, kind == "csv").endswith(ends)), "")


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
        if not any(table_kind(each) and _part(each.name) == "train" for each in found):
            found = [each for each in found if each not in inner] + [file for each in inner for file in _entries(each)]
    tables = [each for each in found if table_kind(each)]
    base = root if root.is_dir() else Path(os.path.commonpath([each.parent for each in found] or [Path()]))
    parts = {each: _part(each.name) or _part(each.relative_to(base).parts[0]) for each in tables}
    train, test = (_preferred([each for each in tables if parts[each] == part]) for part in ("train", "test"))
    if not train and (all_are_clients or not root.is_dir()):
        notes = [each for each in tables if each.stem.lower() in ("readme", "license", "licence")]
        train, test = [each for each in tables if each not in notes], []
    if not train:
        hint = "; for one file per client set data.client=file" if tables and root.is_dir() else ""
        raise ConfigError(f"data.path={path}: there is no table in it whose name begins with train{hint}")
    others = [each for each in found if each not in {*train, *test}]
    reasons = {"not named train or test": [each for each in others if each in parts and not parts[each]]}
    reasons["another table is preferred"] = [each for each in others if parts.get(each)]
    reasons["no table"] = [each for each in others if each not in parts]
    lines = [f"{listed(each.relative_to(base) for each in files)} ({why})" for why, files in reasons.items() if files]
    return TableFiles(train, test, "; ".join(lines))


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
    return next(each for each in ([folders] * has_own_folders + [stems, paths]) if len(set(each)) == len(files))
