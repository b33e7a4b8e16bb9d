"""The table of a sweep's results: ``index.parquet`` and ``index.csv``."""

from __future__ import annotations

import csv
import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.configuration.choices import GROUPS
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.files import MAXIMUM_TEXT, open_plain, read_yaml, write
from fedsim.core.outputs import is_output
from fedsim.legacy.settings import todays_key
from fedsim.runs import find_setting, is_complete, load, print_warning
from fedsim.runs.loading import MARKER
from fedsim.runs.parts import EXECUTION_KEYS
from fedsim.runs.pause_marks import pause_status
from fedsim.runs.provenance.identity import (
    config_sha256,
)
from fedsim.runs.results import SUMMARY_KEYS
from fedsim.runs.storage.directory import in_use

if TYPE_CHECKING:
    import pyarrow as pa


FIRST_COLUMNS = ("member", "status", "seed", "strategy")
"""The first columns. After them, there is a column for each setting on the command line."""

RESULT_COLUMNS = (*SUMMARY_KEYS, "wall_seconds")
"""The columns after the settings. After them, there is a column for each final metric, such as ``final_accuracy``."""

HASH_COLUMNS = ("config_sha256", "data_sha256", "code_sha256", "model_sha256", "events_sha256")

LAST_COLUMNS = (*HASH_COLUMNS, "path")

WRITE_SECONDS = 1.0
"""Shortest time between two writes of the table while members run."""


class Index:
    """The table of a sweep, ``index.parquet`` and ``index.csv``: settings, status and results of its runs.

    It has a row for each run in the folder of the sweep: the members, and the runs of earlier sweeps. The status of a
    run is ``waiting``, ``running``, ``complete``, ``failed``, or ``stopped`` if it can be resumed. The tuning of a
    study also has ``paused`` and ``pruned``.

    Args:
        folder: folder of the sweep.
        overrides: the settings of the sweep, such as ``["strategy=fedavg,fedbuff", "rounds=20"]``. There is a column
            for each setting that affects results.
    """

    def __init__(self, folder: Path, overrides: Sequence[str]) -> None:
        keys = [each.partition("=")[0].lstrip("+~") for each in overrides]
        keys = [key for key in keys if key.partition(".")[0] not in EXECUTION_KEYS and not key.startswith("hydra")]
        other_columns = {*FIRST_COLUMNS, "objective", *RESULT_COLUMNS, *LAST_COLUMNS}
        earlier_keys = [
            name
            for name in _read_header(folder / "index.csv")
            if name not in other_columns and not name.startswith("final_")
        ]
        self.folder = folder
        self.settings = list(dict.fromkeys([*earlier_keys, *keys]))
        """Keys of the settings that have a column, including those of earlier sweeps in the folder."""
        self._rows: dict[str, dict[str, Any]] = {}
        """The values of each run by column, by the name of the run."""
        self._unfinished: set[str] = set()
        """Names of runs that are not members, and were unfinished at the last write. They are read again for the next
        write, because another process may continue them."""
        self._last_write, self._has_warned = 0.0, False

    def add(self, name: str, config: Mapping[str, Any], choices: Mapping[str, str], status: str) -> None:
        """Add the row of a run.

        Args:
            name: name of the run's folder.
            config: settings of the run as plain values.
            choices: the name of the choice in each group, such as ``{"strategy": "fedavg"}``.
            status: status of the run, see :class:`Index`.
        """
        row = {
            key: choices.get(key) if key in GROUPS else find_setting(config, todays_key(key, config, choices))
            for key in self.settings
        }
        row |= {"member": name, "seed": config.get("seed"), "strategy": choices.get("strategy")}
        self._rows[name] = {**row, "config_sha256": config_sha256(config), "path": str(self.folder / name)}
        self.set(name, status=status)

    def set(self, name: str, **columns: Any) -> None:
        """Change columns of a run. With ``status="complete"``, also read the results from the run's files."""
        results = _read_results(self.folder / name) if columns.get("status") == "complete" else {}
        self._rows[name] |= {**columns, **results}

    def write_if_due(self) -> None:
        """Write both files, unless they were written less than ``WRITE_SECONDS`` ago."""
        if time.monotonic() - self._last_write > WRITE_SECONDS:
            self.write()

    def write(self) -> None:
        """Write both files, each completely or not at all. Print a warning the first time that this fails."""
        import pyarrow.csv
        import pyarrow.parquet

        self._add_other_runs()
        for kind, write_table in (("parquet", pyarrow.parquet.write_table), ("csv", pyarrow.csv.write_csv)):
            content = pyarrow.BufferOutputStream()
            write_table(self._table(_no_formula if kind == "csv" else lambda value: value), content)
            try:
                self.folder.mkdir(parents=True, exist_ok=True)
                write(self.folder / f"index.{kind}", [content.getvalue()])
            except OSError as error:
                if not self._has_warned:
                    print_warning(f"{self.folder}/index.{kind}: cannot be written: {error.strerror}")
                self._has_warned = True
        self._last_write = time.monotonic()

    def _add_other_runs(self) -> None:
        """Add or update the rows of runs in the folder that are not members of this sweep."""
        for marker in sorted(self.folder.glob(f"*/{MARKER}")):
            path = marker.parent
            if path.name in self._rows and path.name not in self._unfinished:  # a member, or a complete run
                continue
            try:
                run = load(path)
                choices = dict(run.manifest["choices"])
            except (FedsimError, ValueError, TypeError, KeyError):
                continue
            if is_complete(path):
                self.add(path.name, run.config, choices, "complete")
                self._unfinished.discard(path.name)
            else:
                self.add(path.name, run.config, choices, "running" if in_use(path) else pause_status(path) or "stopped")
                self._unfinished.add(path.name)

    def _table(self, cell: Callable[[Any], Any]) -> pa.Table:
        import pyarrow as pa

        rows = list(self._rows.values())
        metrics = [key for row in rows for key in row if key.startswith("final_")]
        objective = ["objective"] if any("objective" in row for row in rows) else []  # in searches
        names = [*FIRST_COLUMNS, *self.settings, *objective, *RESULT_COLUMNS, *metrics, *LAST_COLUMNS]
        columns = {name: _with_one_type([row.get(name) for row in rows]) for name in dict.fromkeys(names)}
        return pa.table({cell(name): [*map(cell, values)] for name, values in columns.items()})


def _no_formula(value: Any) -> Any:
    """Return a cell with an apostrophe before a text that a spreadsheet would run as a formula."""
    return f"'{value}" if isinstance(value, str) and value.startswith(("=", "+", "-", "@", "\t", "\r")) else value


def _read_header(path: Path) -> list[str]:
    """Return the column names of a CSV file; an empty list if it cannot be read."""
    try:
        with open_plain(path) as file:
            return next(csv.reader([file.readline(MAXIMUM_TEXT).decode()]), [])
    except (OSError, UnicodeDecodeError, csv.Error):
        return []


def _with_one_type(values: list[Any]) -> list[Any]:
    """Return the values of a column converted to one type: whole numbers, floats or texts. None stays None."""
    types = {type(value) for value in values if value is not None}
    if types <= {int}:
        return values
    if types <= {int, float}:
        return [None if value is None else float(value) for value in values]
    return [value if value is None or isinstance(value, str) else json.dumps(value) for value in values]


def _read_results(path: Path) -> dict[str, Any]:
    """Return the results of a complete run by column; an empty dict if the run was deleted meanwhile."""
    try:
        run = load(path)
        summary, manifest = run.summary, run.manifest
        totals = {column: summary[key] for column, key in SUMMARY_KEYS.items()}
        metrics = {f"final_{name}": value for name, value in summary["metrics"].items()}
    except (FedsimError, ValueError, KeyError, TypeError):
        return {}
    return {**totals, **metrics, **{name: manifest.get(name) for name in ("wall_seconds", *HASH_COLUMNS)}}


def check_folder(folder: Path) -> None:
    """Check that a sweep can use a folder: it must be new or empty, or contain only runs or a sweep.

    Raises:
        ConfigError: if there are other files; the message names ``out``.
    """
    if not os.path.lexists(folder):
        return
    if not folder.is_dir():
        raise ConfigError(f"out={folder}: is not a directory")
    multirun, index = folder / "multirun.yaml", folder / "index.csv"
    if multirun.exists() and not _is_multirun(multirun):
        raise ConfigError(f"out={folder}: has a multirun.yaml that Hydra did not write, give another directory")
    if index.exists() and not _is_index(index):
        raise ConfigError(f"out={folder}: has an index.csv that fedsim did not write, give another directory")
    if multirun.exists() or index.exists():  # the folder of an earlier sweep may have any other files
        return
    for entry in sorted(folder.iterdir()):
        is_member = entry.is_dir() and ((entry / MARKER).exists() or not any(entry.iterdir()))
        is_result = entry.name == "optimization_results.yaml" and any(folder.glob(f"*/{MARKER}"))  # of a search
        if not (entry.name[0] == "." or is_output(folder, entry.name) or is_member or is_result):
            raise ConfigError(f"out={folder}: exists and is not a sweep (it has {entry.name}), give another directory")


def _is_multirun(path: Path) -> bool:
    """Return whether a ``multirun.yaml`` was written by Hydra."""
    try:
        return "hydra" in (read_yaml(path) or {})
    except (OSError, ValueError, TypeError):
        return False


def _is_index(path: Path) -> bool:
    """Return whether an ``index.csv`` has the columns of an :class:`Index`."""
    names = _read_header(path)
    return tuple(names[: len(FIRST_COLUMNS)]) == FIRST_COLUMNS and names[-1] == LAST_COLUMNS[-1]
