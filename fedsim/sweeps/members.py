"""Runs the members of a sweep, names their folders, and writes the table of results.

A *member* is one run of a sweep. Its files are in a subfolder of the sweep's folder. Before the sweep starts,
:func:`check_member` builds all parts of the member, an :class:`~fedsim.configuration.assemble.Assembly`.
:class:`MemberRunner` runs the member.

A sweep that was stopped can be started again, and several processes can run members of one sweep at the same time.
Therefore a member's folder may contain a run already. :func:`next_action` returns what to do then, an :class:`Action`.

:class:`Index` writes the table of the sweep, ``index.parquet`` and ``index.csv``.
"""

from __future__ import annotations

import contextlib
import csv
import json
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import GROUPS
from fedsim.configuration.compose import choice_names, resolved
from fedsim.core.checks import ConfigError, FedsimError
from fedsim.core.files import MAXIMUM_TEXT, is_output, open_plain, read_yaml, write
from fedsim.legacy.settings import todays_key
from fedsim.runs import (
    EXECUTION_KEYS,
    MARKER,
    Run,
    check_format,
    find_setting,
    is_complete,
    load,
    load_unfinished,
    print_warning,
)
from fedsim.runs.added_settings import Completer
from fedsim.runs.directory import InUseError, check_free, in_use
from fedsim.runs.identity import (
    changed_setting,
    config_sha256,
    data_identity,
    data_path,
    differences,
    identify,
    implied_by,
    initial_identity,
    same_data,
    with_files_of,
)
from fedsim.runs.parts import objects_of
from fedsim.runs.recompute import announce, must_recompute, predecessor, successor
from fedsim.runs.simulate import starting_model

if TYPE_CHECKING:
    import pyarrow as pa

    from fedsim.runs.simulate import Observer

GRID_SWEEPERS = ("fedsim", "basic")
"""The sweepers that run all combinations of the given values. All others search for the best values."""

# ---- before a member starts ----------------------------------------------------------------------


def check_member(config: DictConfig, data_cache: dict[str, dict[str, Any]]) -> Assembly:
    """Check that the parts of a member can be built and its data can be loaded, and return the parts.

    Args:
        config: the configuration of the member, including the section ``hydra``.
        data_cache: results of :func:`~fedsim.runs.identity.data_identity` by :func:`data_key`. Data that are in this
            cache are not loaded again. This function adds the member's data.

    Raises:
        ConfigError: if the member cannot run.
    """
    assembly = Assembly({**resolved(config), "out": None}, choice_names(config.hydra))
    key = data_key(assembly)
    if key not in data_cache:
        assembly.prepare()
        data_cache[key] = data_identity(assembly.problem)
    return assembly


def data_key(assembly: Assembly) -> str:
    """Return the key of a member's data in the cache of :func:`check_member`: the settings on which the data depend.

    The seed is left out, because most data do not depend on it. They are then loaded once for all seeds.
    """
    return repr([assembly.config[key] for key in ("problem", "data", "partition", "model", "clients")])


class Action(Enum):
    """The next action for a member, which depends on the files in its folder."""

    START = auto()
    """The folder is empty or does not exist: start the run."""
    REPLACE = auto()
    """The folder has a run that cannot be resumed, or that the user wants to replace: delete this run and start
    again."""
    RESUME = auto()
    """The run was stopped: continue it from its last checkpoint."""
    SKIP = auto()
    """The run is complete: leave it as it is."""
    WAIT = auto()
    """Another process is running this member: check again later."""


def next_action(
    assembly: Assembly,
    path: Path,
    allow_changes: bool,
    data: Mapping[str, Any] | None = None,
    warn: Callable[[str], None] = lambda _: None,
) -> Action:
    """Return the next action for a member.

    Args:
        assembly: the parts of the member.
        path: folder of the member, which need not exist.
        allow_changes: resume a stopped run although code or versions of libraries have changed.
        data: the entry of the member in the cache of :func:`check_member`, which is compared with the data of the run
            in the folder; None for no comparison.
        warn: a function that is called with a line of text if a complete run has used other code or versions, or if a
            stopped run cannot be resumed and starts again.

    Raises:
        ConfigError: if the folder has a run with other settings or data, or files that must not be replaced.
    """
    has_run = (path / MARKER).is_file()
    if assembly.overwrite or not has_run:
        check_free(path, assembly.overwrite)
        if original := predecessor(path):
            announce(original, warn)
        return Action.REPLACE if has_run else Action.START
    check_format(path)
    complete = is_complete(path)
    if not complete and in_use(path):
        return Action.WAIT
    if not complete and not (path / "config.yaml").exists():  # stopped before its first files were written
        check_free(path, overwrite=True)
        return Action.REPLACE
    identity = identify(assembly.config, assembly.choices, objects_of(assembly), assembly.pool.identity())
    stored = load(path) if complete else load_unfinished(path)
    old_manifest = stored.manifest
    if setting := changed_setting(stored, assembly.config, identity):
        raise ConfigError(
            f"out={path}: has a run with other settings ({setting}); give another directory or overwrite=true"
        )
    # Members with different seeds share an entry. If the data depend on the seed, there is nothing to compare.
    if data is not None and not data["data_depends_on_seed"] and not same_data(old_manifest, data):
        raise ConfigError(f"out={path}: has a run on other data; give another directory or overwrite=true")
    changed = "; ".join(differences(old_manifest, with_files_of(old_manifest, identity) | _initial(assembly)))
    if complete:
        if changed:
            warn(f"{path}: is complete, but was made with other code or versions ({changed})")
        return Action.SKIP
    if changed and not allow_changes:
        raise ConfigError(
            f"{path}: code or versions have changed since it was started ({changed}); to continue it nevertheless, add "
            "--allow-changes; to start it again, delete it"
        )
    if assembly.strategy.no_checkpoint_reason is not None:
        warn(f"{path}: starts again, because {assembly.strategy.no_checkpoint_reason}")
        return Action.REPLACE
    return Action.RESUME


def _initial(assembly: Assembly) -> dict[str, str]:
    """Return the entry of a member's identity for the setting ``initial``; nothing without this setting."""
    if assembly.initial is None:
        return {}
    other = Assembly(assembly.config, assembly.choices)  # the member's own problem is prepared when it runs
    other.prepare()
    return initial_identity(other.problem, starting_model(other.initial, other.problem))


# ---- running a member ----------------------------------------------------------------------------

WAIT_SECONDS = 1.0
"""Time between two checks of whether another process still runs a member."""


class Outcome(NamedTuple):
    """The end of a member.

    Attributes:
        overrides: the settings that the sweeper has chosen for the member.
        status: ``complete``, ``failed``, or ``skipped`` if the member was complete before the sweep started.
        score: the value of a search's objective; None in other sweeps.
    """

    overrides: Sequence[str]
    status: str
    score: float | None = None


@dataclass
class MemberRunner:
    """Runs a member with each call. Hydra's launchers call this object in the process of the member.

    Attributes:
        allow_changes: resume a stopped run although code or versions of libraries have changed.
        wait: whether to wait if another process runs the member; False to raise an :class:`InUseError`.
        outcomes: the outcomes of members, by name. Only :class:`~fedsim.sweeps.launcher.ProcessLauncher` writes them.
    """

    allow_changes: bool = False
    wait: bool = True
    outcomes: dict[str, Outcome] = field(default_factory=dict)

    def __call__(self, config: DictConfig, observer: Observer | None = None) -> float | None:
        """Execute the actions that :func:`next_action` returns, until the member is complete.

        Args:
            config: the configuration of the member, including the section ``hydra``.
            observer: called after each instant of virtual time.

        Returns:
            The value of a search's objective; None in other sweeps.
        """
        hydra = HydraConfig.get()
        path = Path(hydra.sweep.dir, hydra.sweep.subdir)
        while True:
            assembly = Assembly({**resolved(config), "out": str(path)}, choice_names(hydra))
            action = next_action(assembly, path, self.allow_changes)
            if action is Action.SKIP:
                break
            if action is Action.WAIT:
                if not self.wait:
                    raise InUseError(f"{path}: is being run by another process")
                time.sleep(WAIT_SECONDS)
                continue
            assembly.overwrite = action is Action.REPLACE
            try:
                run = assembly.run(observer, resume=action is Action.RESUME, allow_changes=self.allow_changes)
            except ConfigError:
                # Another process may have started the member after `next_action` had read its folder. Then the next
                # action is a different one now, and the loop continues with this action. Otherwise the error is real.
                assembly.overwrite = False  # with True, `next_action` would return REPLACE for any run in the folder
                if config.overwrite or next_action(assembly, path, self.allow_changes) is action:
                    raise
                continue
            print(run.describe())
            break
        is_search = hydra.runtime.choices["hydra/sweeper"] not in GRID_SWEEPERS
        return Objective.of(assembly).score(load(path)) if is_search else None


class Objective(NamedTuple):
    """The value that a search minimises.

    With a ``target``, this is the virtual time at which a run reaches the target. Otherwise it is the best validation
    value during the run, multiplied by -1 if larger values are better.

    Attributes:
        column: column of the table ``metrics`` with the validation values.
        sign: factor of the validation values, so that smaller products are better: -1 if larger values are better. With
            a target it is 1, because a shorter time is better.
        target: the run's setting ``target``.
    """

    column: str
    sign: int
    target: float | None

    @classmethod
    def of(cls, assembly: Assembly) -> Objective:
        """Return the objective of a run.

        Raises:
            ConfigError: if the problem has no validation metric, or the model is never evaluated.
        """
        metric, target = assembly.problem.target_metric, assembly.stop.target
        if metric is None or not assembly.eval_every:
            why = "this problem has no validation metric" if metric is None else "eval_every=0 makes no evaluations"
            raise ConfigError(f"hydra/sweeper: cannot compare the runs of a search, {why}")
        column, better_side = metric
        return cls(column, -1 if better_side == "above" and target is None else 1, target)

    def __str__(self) -> str:
        if self.target is not None:
            return f"virtual seconds to {self.column} {self.target:g}"
        return f"{'largest' if self.sign < 0 else 'smallest'} {self.column}"

    def score(self, run: Run) -> float:
        """Return the value to minimise for a complete run; infinity if the run missed the target or diverged."""
        if self.target is not None:
            return float(run.summary["time"]) if run.summary["stopped"] == "target" else math.inf
        values = run.metrics[self.column].to_numpy()
        return float(min(self.sign * values[np.isfinite(values)], default=math.inf))


# ---- names of members ----------------------------------------------------------------------------

LONGEST_NAME = 150
"""The longest name of a member's folder (characters)."""


def member_name(*keys: str, _root_: DictConfig) -> str:
    """Return a name for a member's folder, such as ``fedbuff_mode-fast_seed1``.

    The name contains the member's values of ``keys``. Choices such as ``strategy=fedbuff`` appear without their key,
    and a hyphen separates a key from a word. Yaml files call this function as ``${member_name:strategy,seed}``.
    """
    words = []  # joined by underscores
    overrides: Any = OmegaConf.to_container(_root_.hydra.overrides.task)
    for key, _, value in (each.partition("=") for each in overrides):
        if key in keys:
            short_key = "" if key in GROUPS else key.rpartition(".")[2]
            separator = "-" if short_key and not value[:1].isdigit() else ""
            words.append(f"{short_key}{separator}{value}")
    # There is no "=" in a name, because pandas would read a folder `key=value` as a partition of a table.
    name = "".join(each if each.isalnum() or each in "._-+," else "-" for each in "_".join(words))[:LONGEST_NAME]
    return name or str(_root_.hydra.job.num)


OmegaConf.register_new_resolver("member_name", member_name, replace=True)

MemberKey = tuple[str, str | None, str | None]
"""Identifies a member by the hash of its settings, the path of its data, and the name of its strategy.

The path is not part of the hash. The name is necessary, because a preset and another strategy can have equal settings.
"""


def member_key(config: Mapping[str, Any], choices: Mapping[str, str]) -> MemberKey:
    """Return the key of a member.

    Args:
        config: settings of the member as plain values.
        choices: the name of the choice in each group, such as ``{"strategy": "fedavg"}``.
    """
    return config_sha256(config), data_path(config), choices.get("strategy")


def existing_names(folder: Path, configs: Iterable[Mapping[str, Any]] = ()) -> dict[MemberKey, str]:
    """Return the names of the runs in the folder of a sweep.

    A member keeps its name if the sweep is started again with other varying keys, which would lead to another name.

    Args:
        folder: folder of the sweep.
        configs: settings of the members. Runs that are older than some of these settings are found, too.
    """
    names: dict[MemberKey, str] = {}
    markers = sorted(folder.glob(f"*/{MARKER}"))
    complete = Completer((each, implied_by(each)) for each in configs if markers)
    for marker in markers:
        with contextlib.suppress(FedsimError, LookupError, TypeError, AttributeError):  # a run that cannot be read
            run = load(marker.parent)
            manifest = run.manifest
            home = successor(marker.parent) if must_recompute(marker.parent) else marker.parent
            for sha256 in (manifest["config_sha256"], config_sha256(complete(run.config, manifest))):
                names.setdefault((sha256, manifest["data_path"], manifest["choices"].get("strategy")), home.name)
    return names


# ---- the table of a sweep ------------------------------------------------------------------------

FIRST_COLUMNS = ("member", "status", "seed", "strategy")
"""The first columns. After them, there is a column for each setting on the command line."""

SUMMARY_KEYS = {
    "stopped_by": "stopped",
    "virtual_seconds": "time",
    "rounds_done": "round",
    "updates_done": "updates",
    "up_bytes": "up_bytes",
    "down_bytes": "down_bytes",
}
"""The columns with values from the summaries of the runs, and the keys of these values."""

RESULT_COLUMNS = (*SUMMARY_KEYS, "wall_seconds")
"""The columns after the settings. After them, there is a column for each final metric, such as ``final_accuracy``."""

HASH_COLUMNS = ("config_sha256", "data_sha256", "code_sha256", "model_sha256", "events_sha256")
LAST_COLUMNS = (*HASH_COLUMNS, "path")

WRITE_SECONDS = 1.0
"""Shortest time between two writes of the table while members run."""


class Index:
    """The table of a sweep, ``index.parquet`` and ``index.csv``: settings, status and results of its runs.

    It has a row for each run in the folder of the sweep: the members, and the runs of earlier sweeps. The status of a
    run is ``waiting``, ``running``, ``complete``, ``failed``, or ``stopped`` if it can be resumed.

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
        table = self._table()
        for kind, write_table in (("parquet", pyarrow.parquet.write_table), ("csv", pyarrow.csv.write_csv)):
            content = pyarrow.BufferOutputStream()
            write_table(table, content)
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
                self.add(path.name, run.config, choices, "running" if in_use(path) else "stopped")
                self._unfinished.add(path.name)

    def _table(self) -> pa.Table:
        import pyarrow as pa

        rows = list(self._rows.values())
        metrics = [key for row in rows for key in row if key.startswith("final_")]
        objective = ["objective"] if any("objective" in row for row in rows) else []  # in searches
        names = [*FIRST_COLUMNS, *self.settings, *objective, *RESULT_COLUMNS, *metrics, *LAST_COLUMNS]
        return pa.table({name: _with_one_type([row.get(name) for row in rows]) for name in dict.fromkeys(names)})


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


# ---- the folder of a sweep -----------------------------------------------------------------------


def check_folder(folder: Path) -> None:
    """Check that a sweep can use a folder: it must be new or empty, or contain only runs or a sweep.

    Raises:
        ConfigError: if there are other files; the message names ``out``.
    """
    if not os.path.lexists(folder):
        return
    if folder.is_symlink() or not folder.is_dir():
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
        if not (entry.name[0] == "." or is_output(folder, entry.name) or is_member):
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
