"""Writes the results of a run to its directory during the run, and restores the state of a run that is resumed.

:class:`RunDirectory` creates, replaces and deletes the files of one run. :class:`Recorder` decides when they are
written: it is called at the start of a run, after every instant of virtual time (all events of the same time), and at
the end. :func:`is_trusted` checks whether the current user has started a run, because resuming a run executes code.

Only one process can write to a run directory, because this process keeps the file ``.fedsim-run`` locked. A table is a
folder of *parts*: parquet files, which pandas reads as one table. Every file is first written under a temporary name,
as a *draft*, and renamed when it is complete. Therefore a run that is killed leaves no incomplete files.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import logging
import os
import re
import shlex
import stat
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

from fedsim.core import __version__
from fedsim.core.checks import ConfigError, FedsimError, SimulationError, error_text
from fedsim.core.files import (
    DISK_FULL_ERRORS,
    final_name,
    is_output,
    lock_file,
    open_plain,
    read_text,
    shown,
    sync,
    write,
    write_draft,
    write_new,
    yaml_text,
)
from fedsim.core.log import EVENT_COLUMNS, LINK_COLUMNS, PART, PART_NAME, Log, parquet_bytes, read_part
from fedsim.core.process import peak_memory
from fedsim.runs import IDENTITY_FILE, MARKER, Run
from fedsim.runs.added_state import complete_state
from fedsim.runs.checkpoint import CheckpointError, CheckpointFolder, CheckpointSchedule
from fedsim.runs.identity import config_sha256, vector_sha256
from fedsim.runs.parts import objects_of, with_nested
from fedsim.runs.stored_names import is_fedsim
from fedsim.runs.summary import client_table, summarise
from fedsim.simulation.engine import Simulation
from fedsim.simulation.evaluation import personal_models

if TYPE_CHECKING:
    import pyarrow as pa

logger = logging.getLogger("fedsim")

TERMINAL = logging.lastResort or logging.NullHandler()
"""Prints warnings on the standard error stream."""

MARKER_TEXT = b"A run of fedsim; overwrite=true may replace this directory.\n"

SIGNATURE_FILE = "checkpoint/signature"
"""File by which :func:`is_trusted` recognises the user who has started the run."""

STARTED_IN = "started_in"
"""Key of an identity: the folder from which the run imports code and reads files, relative to the run directory."""

APPENDED_TABLES = {"events": EVENT_COLUMNS, "links": LINK_COLUMNS}
"""The tables to which parts are added during the run, with their columns. Other tables have one part, which is
replaced."""

LAST_FILES = ("model.safetensors", "summary.json", "manifest.json")
"""Files written at the end of a run, in this order."""

RUN_FOLDERS = ("metrics.parquet", "events.parquet", "clients.parquet", "links.parquet", "checkpoint", "logs", "figures",
           "tensorboard", "own_models")  # fmt: skip
"""Names of all folders in a run directory."""

RUN_FILES = re.compile(
    rf"{re.escape(MARKER)}|config\.yaml|run\.log|{'|'.join(map(re.escape, LAST_FILES))}"
    rf"|(metrics|events|clients|links)\.parquet/{PART.pattern}"
    r"|checkpoint/(identity\.json|signature|reserve|checkpoint-\d{6,})"
    r"|logs/[^/]+\.log|tensorboard/events\.out\.tfevents\.[^/]+|own_models/\d+\.safetensors"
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
        # A link, pipe or device may have the name of a run's file, and writing to it would change something else.
        not_plain = next((name for name in _list_content(path).others if _is_run_name(name)), None)
        if not_plain:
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

    def write_json(self, name: str, value: Any) -> None:
        """Write a JSON file atomically."""
        write(self.path / name, [json.dumps(value, indent=2, allow_nan=False).encode(), b"\n"])

    def write_table(self, name: str, table: pa.Table, part: int = 0, wait: bool = False) -> None:
        """Write one part of a table atomically. With ``wait``, return only when it is on the disk."""
        folder = self.path / f"{name}.parquet"
        folder.mkdir(exist_ok=True)
        write(folder / PART_NAME.format(part), [parquet_bytes(table)], wait)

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
        log.move_to_disk(self.path / f"{name}.parquet" / PART_NAME.format(part))

    def read_parts(self, name: str, part_count: int, row_count: int) -> list[pa.Table]:
        """Return the first ``part_count`` parts of one of the ``APPENDED_TABLES``.

        Raises:
            FedsimError: if parts are missing or damaged, or have other columns or another number of rows than
                ``row_count`` together.
        """
        folder, schema = self.path / f"{name}.parquet", Log(APPENDED_TABLES[name]).table().schema
        tables = [read_part(folder / PART_NAME.format(number)) for number in range(part_count)]
        if any(table.schema != schema for table in tables):  # checksums in parquet files do not cover names and types
            raise FedsimError(f"{folder}: is damaged, its columns have other names or types")
        rows_on_disk = sum(len(table) for table in tables)
        if rows_on_disk != row_count:
            raise FedsimError(f"{folder}: holds {rows_on_disk} rows, the checkpoint was made at {row_count}")
        return tables

    def truncate(self, part_counts: Mapping[str, int], row_counts: Mapping[str, int]) -> None:
        """Delete the files that were written after a checkpoint: parts of the ``APPENDED_TABLES``, and drafts.

        Args:
            part_counts: number of parts of each table at the checkpoint.
            row_counts: number of rows in these parts, by name of the table.
        """
        for file in _list_content(self.path).run_files:
            part = PART.fullmatch(file.name)
            table = file.parent.name.removesuffix(".parquet")
            is_later = part and table in APPENDED_TABLES and int(part[1]) >= part_counts.get(table, 0)
            if is_later or file.name.endswith(".draft"):
                file.unlink()
        self.part_counts, self._row_counts = dict(part_counts), dict(row_counts)

    def delete_checkpoints(self) -> None:
        """Delete the checkpoints of a finished run, after its last files are on the disk."""
        for name in (*LAST_FILES, *(f"{table}.parquet/{PART_NAME.format(0)}" for table in ("metrics", "clients"))):
            sync(self.path / name)
        sync(self.path)
        for file in _list_content(self.path, "checkpoint").run_files:
            file.unlink()
        with contextlib.suppress(OSError):  # the user may have put a file there
            (self.path / "checkpoint").rmdir()


# ---- functions for run directories ---------------------------------------------------------------


def check_free(path: Path, overwrite: bool) -> None:
    """Reject the path of a new run if files would be lost there.

    The path may not exist yet, or be an empty directory. With ``overwrite`` it may also contain a run and nothing else.

    Raises:
        ConfigError: if the path is rejected; the message names ``out``.
    """
    path = Path(os.path.normpath(path))
    if os.path.realpath(path) in map(str, (Path.cwd(), *Path.cwd().parents)):
        raise ConfigError(f"out={path}: is the working directory or above it, give another directory")
    try:
        if not os.path.lexists(path):
            return
        if path.is_symlink() or not path.is_dir():
            raise ConfigError(f"out={path}: is not a directory, give one that does not exist yet")
        if not any(path.iterdir()):
            return
        if not overwrite:
            raise ConfigError(f"out={path}: exists already, give another directory or overwrite=true")
        why = _reason_to_keep(path)
    except OSError as error:
        raise ConfigError(f"out={path}: cannot be used: {error.strerror}") from None
    if why:
        raise ConfigError(f"out={path}: {why}, so overwrite=true will not delete it")


def _reason_to_keep(path: Path) -> str:
    """Return why a directory must not be deleted; empty if it contains only a run that no process writes."""
    if not (path / MARKER).is_file():
        return f"is not a run directory (it has no {MARKER})"
    other_files = _list_content(path).others
    if other_files:
        return f"is not only a run directory (it contains {other_files[0]})"
    return "is being written by another run" if in_use(path) else ""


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
            relative, mode = entry.relative_to(path).as_posix(), entry.lstat().st_mode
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
    lock = lock_file(path / MARKER)
    if lock is not None:
        lock.close()
    return lock is None


def _lock_marker(path: Path) -> IO[str]:
    """Lock a run directory until the returned file, its marker, is closed.

    Raises:
        InUseError: if another process writes to the directory.
    """
    lock = lock_file(path / MARKER)
    if lock is None:
        time.sleep(0.1)  # another process may have locked the file for a moment, in in_use()
        lock = lock_file(path / MARKER)
    if lock is None:
        raise InUseError(f"{path}: is being written by another run")
    return lock


# ---- the recorder --------------------------------------------------------------------------------

RESERVED_FOR_ROWS = 2**18
"""Number of bytes on the disk that are reserved for the last rows of a run, see :meth:`CheckpointFolder.reserve`."""


class Recorder:
    """Writes the tables and checkpoints of one run while it runs, and returns its results at the end.

    Call :meth:`start` or :meth:`resume` first, then :meth:`on_instant` after each instant of virtual time, and finally
    :meth:`finish`, :meth:`interrupt` (after a signal) or :meth:`fail` (after an error).

    The state of some strategies cannot be saved. Their runs have no checkpoints and cannot be resumed, but the tables
    and the model are written.

    Args:
        directory: run directory; None to keep the results in memory only.
        config: the settings in plain values, for ``config.yaml``.
        identity: versions and hashes that identify the run, see :func:`fedsim.runs.identity.identify`.
        schedule: times at which checkpoints are saved.
    """

    FLUSH_SECONDS = 2.0
    """Real seconds between writes of new rows."""

    def __init__(
        self,
        directory: RunDirectory | None,
        config: Mapping[str, Any],
        identity: Mapping[str, Any],
        schedule: CheckpointSchedule,
    ) -> None:
        self.directory = directory
        self.config, self.identity = dict(config), dict(identity)
        self.schedule = schedule
        self._started = self._last_write = time.monotonic()  # resume() sets an earlier start
        self._next_checkpoint = schedule.after(self._started, 0)
        self._log_file: logging.Handler | None = None
        self._checkpoints: CheckpointFolder
        self._checked_state = False
        """Whether :meth:`_check_state` was called, which happens after the first instant."""
        self._can_resume = True
        """False if the state cannot be saved, so that the run cannot be resumed."""
        self._saved_model: Tensor | None = None
        """The model that is in ``model.safetensors``."""
        if directory is not None:
            self.config["out"] = shown(directory.path)

    def start(self, sim: Simulation) -> None:
        """Write the configuration and the identity of a new run.

        Raises:
            ConfigError: if the files cannot be written.
        """
        if self.directory is not None:
            self._checkpoints = _checkpoint_folder(self.directory, sim)
            config = yaml_text(self.config)
            with contextlib.suppress(OSError):  # the current folder may have been deleted
                self.identity[STARTED_IN] = os.path.relpath(os.getcwd(), self.directory.path.resolve())
            self.directory.start(
                {
                    IDENTITY_FILE: json.dumps(self.identity, indent=2),
                    SIGNATURE_FILE: _sign(config),
                    "config.yaml": config,  # last, because a run with this file can be resumed
                }
            )
            self._open_log(self.directory.path / "run.log")
            logger.info("run begins: fedsim %s, seed %s", __version__, self.config.get("seed"))
            self._show_warnings()

    def resume(self, sim: Simulation) -> None:
        """Restore the state of ``sim`` from the newest checkpoint. Without a checkpoint the run starts again.

        Raises:
            FedsimError: if there are checkpoints but none can be read, or tables are damaged.
        """
        assert self.directory is not None
        log = self.directory.path / "run.log"
        if log.exists():
            write(log, open_plain(log))  # replace the file by a copy, because it may be a hard link to another file
        self._open_log(log)
        self._checkpoints = _checkpoint_folder(self.directory, sim)
        saved = self._checkpoints.newest()
        if saved is None:
            self.directory.truncate({}, {})
            logger.info("run resumed without a checkpoint: it starts from the beginning")
        else:
            try:
                part_counts, state = saved["parts"], saved["state"]
                row_counts = {"events": state["tasks"]["rows"], "links": state["links"]["rows"]}
                events, links = (
                    self.directory.read_parts(name, part_counts.get(name, 0), count)
                    for name, count in row_counts.items()
                )
                has_new_settings = self.identity["config_sha256"] != config_sha256(self.config)
                if has_new_settings or self.identity.get("changed_on_resume"):
                    complete_state(state, sim.snapshot(), self._checkpoints.shared.values())
                sim.restore(state, events, links)
                self.directory.truncate(part_counts, row_counts)
                self._started -= saved["wall_seconds"]  # so that the manifest has the time of all parts of the run
            except ConfigError:
                raise
            except (LookupError, TypeError, AttributeError, ValueError) as error:
                why = f"the checkpoint belongs to another run ({error_text(error)})"
                raise FedsimError(f"{self._checkpoints.path}: {why}") from error
            logger.info("run resumed at %.6g s of virtual time, %d updates", sim.now, sim.updates)
        self._next_checkpoint = self.schedule.after(time.monotonic(), sim.queue.handled)
        self.directory.write_json(IDENTITY_FILE, self.identity)  # code and versions may have changed since the start
        self._show_warnings()

    def _show_warnings(self) -> None:
        """Print warnings, as Python does in a program without handlers for logging; ``run.log`` is such a handler."""
        assert self._log_file is not None
        logger.removeHandler(self._log_file)
        if not logger.hasHandlers():
            logger.addHandler(TERMINAL)
        logger.addHandler(self._log_file)

    def _open_log(self, path: Path) -> None:
        self._log_file = _LogFile(path)
        self._log_file.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        logger.addHandler(self._log_file)
        if logger.level == logging.NOTSET:
            logger.setLevel(logging.INFO)

    def on_instant(self, sim: Simulation) -> None:
        """Save a checkpoint if one is due, or otherwise write new rows every few seconds."""
        if self.directory is None:
            return
        if not self._checked_state:
            self._check_state(sim)
        now = time.monotonic()
        is_due = now >= self._next_checkpoint.seconds or sim.queue.handled >= self._next_checkpoint.events
        if self._can_resume and is_due:
            self.save(sim)
            return
        # If there are no checkpoints, the first new model is saved at once, because its training may have taken hours.
        if not self._can_resume and (is_due or (self._saved_model is None and sim.version > 0)):
            with self._disk_errors(sim):
                self._write_model(self.directory, sim)
            self._next_checkpoint = self.schedule.after(time.monotonic(), sim.queue.handled)
        if now - self._last_write > self.FLUSH_SECONDS:
            with self._disk_errors(sim):
                self._write_records(self.directory, sim)

    def _check_state(self, sim: Simulation) -> None:
        """Check whether the state can be saved. If so, reserve space for a last checkpoint, otherwise log a warning."""
        self._checked_state = True
        if sim.strategy.no_checkpoint_reason is not None:
            self._disable_resume(sim.strategy.no_checkpoint_reason)
            return
        try:
            size = len(self._checkpoints.serialize(sim.snapshot()))
        except CheckpointError as error:
            self._disable_resume(f"its state {error}")
        else:
            self._checkpoints.reserve(RESERVED_FOR_ROWS + 2 * size)  # the state may grow to twice its size

    def _disable_resume(self, why: str) -> None:
        self._can_resume = False
        logger.warning("this run cannot be saved and resumed, only its model is saved: %s", why)

    def save(self, sim: Simulation) -> bool:
        """Write all new rows and a checkpoint, or the model if the state cannot be saved. Called between two instants.

        Returns:
            True if the run can be resumed.

        Raises:
            SimulationError: if the disk is full or cannot be written to.
        """
        if self.directory is None:
            return False
        with self._disk_errors(sim):
            self._try_to_save(self.directory, sim)
        return self._can_resume

    def _try_to_save(self, directory: RunDirectory, sim: Simulation) -> None:
        """Write all new rows and a checkpoint or the model. Errors of the disk are raised as :class:`OSError`."""
        sim.evaluation.finish_deferred()
        self._write_records(directory, sim)
        self._next_checkpoint = self.schedule.after(time.monotonic(), sim.queue.handled)
        if not self._can_resume:
            self._write_model(directory, sim)
            return
        wall_seconds = time.monotonic() - self._started
        try:
            self._checkpoints.write(
                {"parts": directory.part_counts, "wall_seconds": wall_seconds, "state": sim.snapshot()}
            )
        except CheckpointError as error:
            self._disable_resume(f"its state {error}")

    def _write_model(self, directory: RunDirectory, sim: Simulation) -> None:
        if self._saved_model is not sim.current:
            from safetensors.torch import save

            write(directory.path / "model.safetensors", [save(_state_dict(sim, sim.current))])
            self._saved_model = sim.current

    def _write_own_models(self, directory: RunDirectory, sim: Simulation) -> None:
        from safetensors.torch import save

        folder = directory.path / "own_models"
        folder.mkdir(exist_ok=True)
        for client, model in personal_models(sim):
            write(folder / f"{client}.safetensors", [save(_state_dict(sim, model))])

    def _write_records(self, directory: RunDirectory, sim: Simulation) -> None:
        """Write the summary and all rows that are not on the disk yet."""
        # The table of metrics is written as a whole, because it is short and may get new columns.
        directory.write_table("metrics", sim.evaluation.log.table())
        directory.append("events", sim.tasks.log)
        if len(sim.links.log):
            directory.append("links", sim.links.log)
        directory.write_json("summary.json", summarise(sim))
        self._last_write = time.monotonic()

    @contextlib.contextmanager
    def _disk_errors(self, sim: Simulation) -> Iterator[None]:
        """Context that converts errors of the disk to a :class:`SimulationError` with the command to continue.

        If the disk is full, the reserved space is freed, and the run is saved again. If there is still not enough
        space, the older checkpoint is deleted, too.
        """
        try:
            yield
        except OSError as error:
            assert self.directory is not None
            is_saved = False
            if error.errno in DISK_FULL_ERRORS and self._can_resume:
                while not is_saved and self._checkpoints.make_room():
                    with contextlib.suppress(OSError):  # still not enough space
                        self._try_to_save(self.directory, sim)
                        is_saved = True
            command = _resume_command(self.directory) if self._can_resume else "fedsim run ... overwrite=true"
            raise SimulationError(
                f"{shown(self.directory.path)}: cannot be written ({error.strerror or error_text(error)})"
                f"{'; a checkpoint was saved nevertheless' if is_saved else ''}; "
                f"once this is fixed, continue with: {command}"
            ) from error

    # ---- the end of a run --------------------------------------------------------------------------

    def interrupt(self, sim: Simulation, why: str = "interrupted", override: str = "") -> str:
        """Save a run that stops before its end, and close its directory.

        Args:
            sim: the simulation that stops.
            why: the reason, with which the returned message begins.
            override: text to add to the command that resumes the run, such as ``" pool=inline"``.

        Returns:
            One line with the command to continue.
        """
        assert self.directory is not None
        logger.removeHandler(TERMINAL)  # the caller prints the message
        text = f"{why} at {sim.now:.6g} s of {sim.clock} time"
        try:
            if self.save(sim):
                text += f" and saved; continue with: {_resume_command(self.directory)}{override}"
            else:
                model = shown(self.directory.path / "model.safetensors")
                text += f"; it cannot be resumed, but its model is in {model}"
            logger.warning("run %s", text)
        finally:
            self.close()
        return text

    def fail(self, sim: Simulation, error: BaseException) -> None:
        """Write the results of a run that has ended with an error, and close its directory."""
        logger.removeHandler(TERMINAL)  # the caller reports the error
        with contextlib.suppress(Exception):  # an evaluation may have caused the error
            sim.evaluation.finish_deferred()
        sim.finish(getattr(error, "task", None))  # so that the table `events` shows which task has failed
        if self.directory is not None:
            logger.error("run failed at %.6g s: %s: %s", sim.now, type(error).__name__, error_text(error))
            with contextlib.suppress(OSError):  # the disk may have caused the error
                self._write_records(self.directory, sim)
                if not self._can_resume:
                    self._write_model(self.directory, sim)
        self.close()

    def finish(self, sim: Simulation, pool: Mapping[str, Any]) -> Run:
        """Write all results of a run that has reached its end, close its directory, and return the results.

        Args:
            sim: the simulation that has ended.
            pool: the pool's description of its workers and kernel, for the manifest.
        """
        summary, manifest, clients = summarise(sim), self._manifest(sim, pool), client_table(sim)
        if self.directory is not None:
            with self._disk_errors(sim):
                self._write_records(self.directory, sim)
                self.directory.write_table("clients", clients)
                self._write_model(self.directory, sim)
                if self.schedule.own_models:
                    self._write_own_models(self.directory, sim)
                logger.info("run ends: %s at %.6g s of %s time", sim.stopped, sim.now, sim.clock)
                self.directory.write_json("manifest.json", manifest)
                self.directory.delete_checkpoints()
        self.close()
        logs = {"metrics": sim.evaluation.log, "events": sim.tasks.log, "links": sim.links.log}
        tables = {name: log.table() for name, log in logs.items()}
        in_memory = {"summary": summary, "model": _state_dict(sim, sim.current), "clients": clients, **tables}
        path = None if self.directory is None else self.directory.path
        return Run(path, self.config, manifest, in_memory=in_memory)

    def close(self) -> None:
        """Close ``run.log`` and release the directory."""
        if self._log_file is not None:
            logger.removeHandler(TERMINAL)
            logger.removeHandler(self._log_file)
            self._log_file.close()
            self._log_file = None
        if self.directory is not None:
            self.directory.close()

    def _manifest(self, sim: Simulation, pool: Mapping[str, Any]) -> dict[str, Any]:
        size_of_group = sim.tasks.log.table().column("group").to_numpy()  # one value per task; 0 if it was not trained
        size_of_group = size_of_group[size_of_group > 0]
        group_sizes = {"min": 0, "mean": 0.0, "max": 0}
        if len(size_of_group):
            # A group of k tasks appears k times, so the sum of 1 / k over all tasks is the number of groups.
            mean = len(size_of_group) / float((1.0 / size_of_group).sum())
            group_sizes = {"min": int(size_of_group.min()), "mean": round(mean, 3), "max": int(size_of_group.max())}
        choices = self.identity["choices"]
        seconds = time.monotonic() - self._started
        return {
            # The identity also has the hashes of all source files, which are too many for a manifest.
            **{key: value for key, value in self.identity.items() if key not in ("code", STARTED_IN)},
            "strategy": choices.get("strategy", type(sim.strategy).__name__.lower()),
            "problem": choices.get("problem", type(sim.problem).__name__.lower()),
            "model_sha256": vector_sha256(sim.current),
            "events_sha256": sim.tasks.log.sha256(),
            "clock": sim.clock,
            "wall_seconds": round(seconds, 3),
            "tasks_per_second": round(len(sim.tasks.log) / seconds, 1),
            "peak_memory_bytes": peak_memory(),
            "pool": dict(pool),
            "group_sizes": group_sizes,
        }


class _LogFile(logging.FileHandler):
    """Writes ``run.log``. Errors of the disk are ignored, because they are reported for the other files of the run."""

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        pass

    def close(self) -> None:
        with contextlib.suppress(OSError):
            super().close()


def _checkpoint_folder(directory: RunDirectory, sim: Simulation) -> CheckpointFolder:
    strategy, system = sim.strategy, sim.system
    # Checkpoints contain only the names of these objects. A resumed run builds them from its configuration.
    shared = {"federation": sim, "strategy": strategy, "problem": sim.problem, "system": system, "pool": sim.pool}
    shared |= {f"job {name}": rule for name, rule in strategy.jobs.items()}
    # The state of these components may contain objects of other classes that are defined in the same modules.
    # Of fedsim's objects within them, only those of `STATE_MODULES` may be saved.
    parts = objects_of(sim, saved=True)
    components = [*parts, *(each for each in with_nested(parts) if not is_fedsim(type(each).__module__))]
    return CheckpointFolder(directory.path / "checkpoint", shared, components)


def _resume_command(directory: RunDirectory) -> str:
    return f"fedsim resume {shlex.quote(shown(directory.path))}"


def _state_dict(sim: Simulation, model: Tensor) -> dict[str, Tensor]:
    return {name: each.contiguous() for name, each in sim.problem.state_dict(model).items()}


# ---- trust ---------------------------------------------------------------------------------------
#
# Resuming a run executes the code that its config.yaml names, and a run directory may come from another person.
# Therefore a signature of config.yaml is stored that only the same user can create.


def is_trusted(path: Path) -> bool:
    """Return whether this user has started the run from the current folder, and ``config.yaml`` is unchanged."""
    try:
        config, signature = read_text(path / "config.yaml"), read_text(path / SIGNATURE_FILE)
    except (OSError, ValueError):
        return False
    return bool(signature) and hmac.compare_digest(_sign(config).encode(), signature.encode())


def _sign(text: str) -> str:
    """Return this user's signature of a text; empty if the user's key cannot be stored.

    The signature depends on the current folder, because Python imports the user's code from there.
    """
    try:
        key, folder = _user_key(), os.fsencode(os.getcwd())
    except OSError:  # the folder was deleted
        return ""
    return hmac.new(key, folder + b"\0" + text.encode(), "sha256").hexdigest() if key else ""


def _user_key() -> bytes:
    """Return the secret key in the user's home directory, created on first use; empty if it cannot be stored."""
    path = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state", "fedsim", "key")
    try:
        path = path.expanduser()
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            draft = write_draft(path, [os.urandom(32)])
            draft.chmod(0o600)
            with contextlib.suppress(FileExistsError):  # another process has just created the file
                os.link(draft, path)
            draft.unlink()
        return path.read_bytes()
    except (OSError, RuntimeError):  # there is no home directory, or it is read-only
        return b""
