"""Creates, replaces and deletes the files of one run.

Only one process can write to a run directory, because this process keeps the file ``.fedsim-run`` locked. A table is a
folder of *parts*: parquet files, which pandas reads as one table. Every file is first written under a temporary name,
as a *draft*, and renamed when it is complete. Therefore a run that is killed leaves no incomplete files.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import stat
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from fedsim.core.disk.files import (
    final_name,
    is_locked,
    lock_file,
    shown,
    sync,
    write,
    write_draft,
    write_new,
)
from fedsim.core.disk.outputs import is_output
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.records.log import (
    EVENT_COLUMNS,
    LATER_COLUMNS,
    LINK_COLUMNS,
    PART,
    PART_NAME,
    Log,
    parquet_bytes,
    read_part,
)
from fedsim.pool.job import check_lasting
from fedsim.runs.loading import FAILURE_FILE, MARKER, is_complete

if TYPE_CHECKING:
    import pyarrow as pa

MARKER_TEXT = b"A run of fedsim; overwrite=true may replace this directory.\n"

FROM_BASE = ".fedsim-from-base"
"""An empty file in a run that a study has copied from its base."""

APPENDED_TABLES = {"events": EVENT_COLUMNS, "links": LINK_COLUMNS}
"""The tables to which parts are added during the run, with their columns. Checkpoints lack their rows."""

BEST = "best_"
"""Prefix of the files and folders of the best model. The rest of their names is that of the final model."""

LAST_FILES = ("model.safetensors", "summary.json", "manifest.json")
"""Files written at the end of a run, in this order."""

RUN_FOLDERS = ("metrics.parquet", "events.parquet", "clients.parquet", "links.parquet", "checkpoint", "logs", "figures",
           "tensorboard", "own_models", "pretrained", "best_own_models", "best_pretrained",
           "sites.parquet", "client_metrics.parquet", "architectures", "best_architectures")  # fmt: skip
"""Names of all folders in a run directory."""

RUN_FILES = re.compile(
    rf"{re.escape(MARKER)}|config\.yaml|encoding\.json|run\.log|{'|'.join(map(re.escape, LAST_FILES))}"
    rf"|(metrics|events|clients|links|sites|client_metrics)\.parquet/{PART.pattern}"
    r"|checkpoint/(identity\.json|signature|reserve|paused|pruned|failed|checkpoint-\d{6,}|state-[0-9a-f]{32})"
    r"|logs/[^/]+\.log|tensorboard/events\.out\.tfevents\.[^/]+|(best_)?(own_models|architectures)/\d+\.safetensors"
    r"|checkpoint/(tracked|entry|deployment\.json|releases\.json|secret_noise|node-[0-9a-f]{32}-\d+\.safetensors)"
    rf"|best_model\.safetensors|{re.escape(FROM_BASE)}"
    # The files that transformers and peft write for a model and its tokenizer.
    r"|(best_)?pretrained/(README\.md|(\w+_)?config\.json|(adapter_)?model(-\d+-of-\d+)?\.safetensors(\.index\.json)?"
    r"|(tokenizer|vocab|merges|added_tokens|special_tokens_map|spiece|sentencepiece\.bpe)\.(json|txt|model)"
    r"|chat_template\.jinja|(modeling|configuration|tokenization)_\w+\.py)"
)
"""Names of all files in a run directory. Files with other names belong to the user, and are never deleted."""


class InUseError(ConfigError):
    """Another process writes to the run directory."""


class RunDirectory:
    """The directory of one run, locked for this process until :meth:`close`.

    :meth:`create` makes a new directory, and :meth:`reopen` opens the directory of a stopped run.

    Args:
        path: absolute path of the directory. It must be absolute because a run may change the working directory.
        lock: the open marker file, which is locked.
        replaces: whether the directory contains an older run, which :meth:`start` deletes.
    """

    def __init__(self, path: Path, lock: IO[str], replaces: bool = False) -> None:
        self.path = path
        self.part_counts: dict[str, int] = {}
        """Number of parts on the disk, for each of the ``APPENDED_TABLES``."""
        self._row_counts: dict[str, int] = {}
        """Number of rows in these parts, by name of the table."""
        self._lock = lock
        self._replaces = replaces

    @classmethod
    def create(cls, path: str | Path, overwrite: bool = False) -> RunDirectory:
        """Create a new run directory. An older run in it stays unchanged until :meth:`start`.

        Args:
            path: path of the directory. Missing parent directories are created, too.
            overwrite: allow a directory that contains a run.

        Raises:
            InUseError: if another process has started a run there at the same time.
            ConfigError: if ``path`` exists and may not be replaced.
        """
        path = Path(os.path.normpath(path))
        check_free(path, overwrite)
        replaces = overwrite and (path / MARKER).exists()
        try:
            path.mkdir(parents=True, exist_ok=True)
            if not replaces:
                write_new(path / MARKER, [MARKER_TEXT])
            return cls(Path(os.path.abspath(path)), _lock_marker(path), replaces)
        except (FileExistsError, InUseError):  # another process was faster, after the call of check_free()
            raise InUseError(f"out={path}: is being written by another run") from None
        except OSError as error:
            if not replaces:
                _delete_run(path)
            raise ConfigError(f"out={path}: cannot be written: {error.strerror or error}") from None

    @classmethod
    def reopen(cls, path: str | Path) -> RunDirectory:
        """Open the directory of a stopped run to continue the run.

        Raises:
            InUseError: if another process writes to the directory.
            ConfigError: if ``path`` is no run directory, or a file of the run is a link, a pipe or a device.
        """
        path = Path(os.path.normpath(path))
        check_lasting(path)
        # A link, pipe or device may have the name of a run's file, and writing to it would change something else.
        if not_plain := linked_file(path):
            raise ConfigError(f"{path}: {not_plain} is no plain file or folder; a run is not written through links")
        try:
            return cls(Path(os.path.abspath(path)), _lock_marker(path))
        except OSError:
            raise ConfigError(f"{path}: is not a run directory (it has no {MARKER})") from None

    def start(self, files: Mapping[str, str]) -> None:
        """Write the first files of a run, and delete the older run that it replaces.

        Args:
            files: contents by name. The last file appears only when all others are complete.

        Raises:
            ConfigError: if the files cannot be written. An older run is kept then, because it is deleted only after
                drafts of all new files are on the disk.
        """
        drafts: dict[Path, Path] = {}
        try:
            for name, text in files.items():
                target = self.path / name
                target.parent.mkdir(exist_ok=True)
                drafts[target] = write_draft(target, [text.encode()], wait=True)
            if self._replaces:
                _delete_run(self.path, {self.path / MARKER, *drafts.values()})
                # Write the marker again, because `fedsim deploy` recognises the new run by the time of this file.
                write(self.path / MARKER, [MARKER_TEXT])
                old_lock, self._lock = self._lock, _lock_marker(self.path)
                old_lock.close()
            for target, draft in drafts.items():
                os.replace(draft, target)
        except (OSError, InUseError) as error:
            for draft in drafts.values():
                draft.unlink(missing_ok=True)
            if self._replaces:
                _remove_empty_folders(self.path)  # those that were created for drafts
            else:
                _delete_run(self.path)
            if isinstance(error, InUseError):
                raise
            raise ConfigError(f"out={shown(self.path)}: cannot be written: {error.strerror or error}") from None

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()

    def mark_failed(self, message: str) -> None:
        """Keep the error of the run until it is started again."""
        with contextlib.suppress(OSError):  # the disk may have caused the error
            (self.path / FAILURE_FILE).parent.mkdir(exist_ok=True)
            write(self.path / FAILURE_FILE, [message.encode(errors="replace")])

    def write_json(self, name: str, value: Any) -> None:
        """Write a JSON file atomically."""
        write(self.path / name, [json.dumps(value, indent=2, allow_nan=False).encode(), b"\n"])

    def write_table(self, name: str, table: pa.Table, part: int = 0, wait: bool = False) -> None:
        """Write one part of a table atomically. With ``wait``, return only when it is on the disk."""
        folder = self.path / f"{name}.parquet"
        folder.mkdir(exist_ok=True)
        write(folder / PART_NAME.format(part), [parquet_bytes(table)], wait)

    def delete_parts(self, name: str) -> None:
        """Delete the parts of a table from the last to the first, so that it never has a gap, and then its folder."""
        for file in sorted(_list_content(self.path, f"{name}.parquet").run_files, reverse=True):
            file.unlink()
        with contextlib.suppress(OSError):  # it may not exist, or have a file of the user
            (self.path / f"{name}.parquet").rmdir()

    def append(self, name: str, log: Log) -> None:
        """Add a part to one of the ``APPENDED_TABLES``: the rows of ``log`` that are final and not on the disk yet."""
        begin, end = self._row_counts.get(name, 0), log.count_before_open()
        part = self.part_counts.get(name, 0)
        if begin == end and part:  # an empty table still gets one part, so that pandas can read it
            return
        # Checkpoints do not contain these rows, so they must be on the disk before the next checkpoint.
        self.write_table(name, log.table(begin, end), part, wait=True)
        self._row_counts[name] = end
        self.part_counts[name] = part + 1
        if part and len(log.columns) > len(APPENDED_TABLES[name]):
            self._complete_first_part(name, log)
        log.move_to_disk(self.path / f"{name}.parquet" / PART_NAME.format(part))

    def _complete_first_part(self, name: str, log: Log) -> None:
        """Give the first part the columns that were recorded later. pandas only reads the columns of this part."""
        first = read_part(self.path / f"{name}.parquet" / PART_NAME.format(0))
        if first.num_columns < len(log.columns):
            self.write_table(name, log.table(0, len(first)), wait=True)

    def read_parts(self, name: str, part_count: int, row_count: int) -> list[pa.Table]:
        """Return the first ``part_count`` parts of one of the ``APPENDED_TABLES``.

        Raises:
            FedsimError: if parts are missing or damaged, or have other columns or another number of rows than
                ``row_count`` together.
        """
        folder, empty = self.path / f"{name}.parquet", Log(APPENDED_TABLES[name])
        tables = [read_part(folder / PART_NAME.format(number)) for number in range(part_count)]
        oldest = [column for column in empty.table().schema if column.name not in LATER_COLUMNS]
        for table in tables:  # checksums do not cover names and types
            empty.add_columns(table.column_names[len(APPENDED_TABLES[name]) :])
            present = list(empty.table().schema)[: max(table.num_columns, len(APPENDED_TABLES[name]))]
            if list(table.schema) not in (present, oldest):
                raise FedsimError(f"{folder}: is damaged, its columns have other names or types")
        rows_on_disk = sum(len(table) for table in tables)
        if rows_on_disk != row_count:
            raise FedsimError(f"{folder}: holds {rows_on_disk} rows, the checkpoint was made at {row_count}")
        return tables

    def truncate(self, part_counts: Mapping[str, int], row_counts: Mapping[str, int]) -> None:
        """Delete the files that were written after a checkpoint: parts of the ``APPENDED_TABLES``, drafts, an error.

        Args:
            part_counts: number of parts of each table at the checkpoint.
            row_counts: number of rows in these parts, by name of the table.
        """
        for file in _list_content(self.path).run_files:
            part = PART.fullmatch(file.name)
            table = file.parent.name.removesuffix(".parquet")
            is_later = part and table in APPENDED_TABLES and int(part[1]) >= part_counts.get(table, 0)
            if is_later or file.name.endswith(".draft") or file == self.path / FAILURE_FILE:
                file.unlink()
        self.part_counts, self._row_counts = dict(part_counts), dict(row_counts)

    def delete_checkpoints(self) -> None:
        """Delete the checkpoints of a finished run, after its last files are on the disk."""
        for name in (*LAST_FILES, *(f"{table}.parquet/{PART_NAME.format(0)}" for table in ("metrics", "clients"))):
            sync(self.path / name)
        for name in (f"{BEST}model.safetensors", f"sites.parquet/{PART_NAME.format(0)}"):
            with contextlib.suppress(FileNotFoundError):
                sync(self.path / name)
        sync(self.path)
        for file in _list_content(self.path, "checkpoint").run_files:
            file.unlink()
        with contextlib.suppress(OSError):  # the user may have put a file there
            (self.path / "checkpoint").rmdir()


def check_free(path: Path, overwrite: bool) -> None:
    """Reject the path of a new run if files would be lost there.

    The path may not exist yet, or be an empty directory. With ``overwrite`` it may also contain a run and nothing else.

    Raises:
        ConfigError: if the path is rejected; the message names ``out``.
    """
    path = Path(os.path.normpath(path))
    check_lasting(path)
    if os.path.realpath(path) in map(str, (Path.cwd(), *Path.cwd().parents)):
        raise ConfigError(f"out={path}: is the working directory or above it, give another directory")
    try:
        if not os.path.lexists(path):
            return
        if not path.is_dir():
            raise ConfigError(f"out={path}: is not a directory, give one that does not exist yet")
        if not any(path.iterdir()):
            return
        if not overwrite:
            line = f"out={path}: exists already, give another directory or overwrite=true"
            if (path / MARKER).is_file() and not is_complete(path):
                line += f"; its run is unfinished: {resume_command(path)} continues it, or in Python resume=True"
            raise ConfigError(line)
        why = _reason_to_keep(path)
    except OSError as error:
        raise ConfigError(f"out={path}: cannot be used: {error.strerror}") from None
    if why:
        raise ConfigError(f"out={path}: {why}, so overwrite=true will not delete it")


def resume_command(path: Path) -> str:
    """Return the command that continues the run in a directory, for a message."""
    return f"fedsim resume {shlex.quote(str(path))}"


def _reason_to_keep(path: Path) -> str:
    """Return why a directory must not be deleted; empty if it contains only a run that no process writes."""
    if not (path / MARKER).is_file():
        return f"is not a run directory (it has no {MARKER})"
    other_files = _list_content(path).others
    if other_files:
        return f"is not only a run directory (it contains {other_files[0]})"
    return "is being written by another run" if in_use(path) else ""


def linked_file(path: Path) -> str | None:
    """Return the name of a run's file or folder that is a link, a pipe or a device; None if there is none."""
    return next(filter(_is_run_name, _list_content(path).others), None)


def _is_run_name(name: str) -> bool:
    """Return whether a file, a draft or a folder of a run may have this path in the run directory."""
    return name in RUN_FOLDERS or bool(RUN_FILES.fullmatch(final_name(name)))


class _Content(NamedTuple):
    """The content of a run directory, except the folders in ``RUN_FOLDERS``."""

    run_files: list[Path]
    """The files that fedsim has written: those of the run, and the output of commands such as ``fedsim report``."""
    others: list[str]
    """All other files, folders, links, pipes and devices, by their path in the run directory."""


def _list_content(path: Path, subfolder: str = "") -> _Content:
    """Return the content of a run directory, or of one of its subfolders, with all levels below."""
    content = _Content([], [])
    for folder, folder_names, file_names in os.walk(path / subfolder):
        for name in (*folder_names, *file_names):
            entry = Path(folder, name)
            try:
                relative, mode = entry.relative_to(path).as_posix(), entry.lstat().st_mode
            except FileNotFoundError:  # a run that is still at work has renamed a draft
                continue
            if stat.S_ISREG(mode) and (_is_run_name(relative) or is_output(path, relative)):
                content.run_files.append(entry)
            elif not (stat.S_ISDIR(mode) and relative in RUN_FOLDERS):
                content.others.append(relative)
    return content


def _delete_run(path: Path, keep: Collection[Path] = ()) -> None:
    """Delete the files in a run directory that fedsim has written, except ``keep``, and then its empty folders."""
    files = _list_content(path).run_files
    # The manifest is deleted first, so that the run does not look complete if this process is killed.
    for file in sorted(files, key=lambda each: each.name != "manifest.json"):
        if file not in keep:
            file.unlink()
    _remove_empty_folders(path)


def _remove_empty_folders(path: Path) -> None:
    """Remove the empty folders of a run, and then the run directory itself if it is empty."""
    for name in (*RUN_FOLDERS, "."):
        with contextlib.suppress(OSError):  # rmdir rejects folders that are not empty
            (path / name).rmdir()


def in_use(path: Path) -> bool:
    """Return whether another process writes to a run directory."""
    return bool(is_locked(path / MARKER))


def _lock_marker(path: Path) -> IO[str]:
    """Lock a run directory until the returned file, its marker, is closed.

    Raises:
        InUseError: if another process writes to the directory.
    """
    while (lock := lock_file(path / MARKER)) is None:
        time.sleep(0.1)
        if in_use(path):  # otherwise only readers have held the lock, such as `fedsim list`
            raise InUseError(f"{path}: is being written by another run")
    return lock
