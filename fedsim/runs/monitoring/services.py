"""Trackers for Weights & Biases and MLflow. Their libraries are imported when a run begins."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
import time
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from typing_extensions import override

from fedsim.core.disk.files import open_plain, write
from fedsim.core.errors import ConfigError
from fedsim.runs.loading import MARKER
from fedsim.runs.monitoring.tracking import Tracker

_ENTRY_FILE = "checkpoint/entry"
"""The file in a run directory with the id of its entry, and the path at which the run last logged to it."""


class WeightsAndBiases(Tracker):
    """Sends settings, metrics and totals to Weights & Biases. The runs in one folder are a group.

    Account and mode are those of the library, such as ``WANDB_API_KEY`` and ``WANDB_MODE=offline``.

    Args:
        project: name of the project; None for ``WANDB_PROJECT``, or else fedsim.
        entity: user or team; None for the default of the account.
    """

    def __init__(self, project: str | None = None, entity: str | None = None) -> None:
        self.project, self.entity = project, entity
        self._run: Any = None

    @override
    def check(self, folder: Path | None) -> None:
        _check_installed("wandb")

    @override
    def begin(self, folder: Path | None, config: Mapping[str, Any], first_round: int) -> bool:
        import wandb

        self._run = wandb.init(
            project=self.project or os.environ.get("WANDB_PROJECT") or "fedsim",
            entity=self.entity,
            id=_run_id(folder),
            name=None if folder is None else folder.name,
            group=None if folder is None else _group_name(folder.parent.resolve()),
            # A killed run sends all rounds again. Offline, the library only warns of this argument.
            resume="allow" if first_round or os.environ.get("WANDB_MODE") != "offline" else None,
            reinit="create_new",  # leaves a run that the user's program has started as it is
            settings=wandb.Settings(console="off", quiet=True),  # capturing the console would break the progress line
        )
        self._run.config.update(dict(config), allow_val_change=True)  # a continued run has another budget
        # The library's own step must rise, but a resumed run sends some rounds again.
        self._run.define_metric("*", step_metric="round")
        return not self._run.resumed

    @override
    def evaluated(self, row: Mapping[str, float]) -> None:
        self._run.log(dict(row))

    @override
    def end(self, summary: Mapping[str, Any] | None) -> None:
        self._run.summary.update(dict(summary or {}))
        self._run.finish(exit_code=int(summary is None))


class MlFlow(Tracker):
    """Sends settings, metrics and totals to MLflow. Steps are rounds.

    The totals are named ``summary.*``. A resumed run continues its entry, whose parameters keep their first values even
    if the run gets another budget.

    Args:
        experiment: name of the experiment; None for ``MLFLOW_EXPERIMENT_NAME``, or else fedsim.
        uri: server or store; None for ``MLFLOW_TRACKING_URI``, or else the library's store in the current folder.
    """

    def __init__(self, experiment: str | None = None, uri: str | None = None) -> None:
        self.experiment, self.uri = experiment, uri
        self._client: Any = None
        self._id = ""
        self._stored: set[tuple[int, float]] = set()
        """Round and time of the rows that a resumed run may send again. MLflow would show them twice."""

    @override
    def check(self, folder: Path | None) -> None:
        _check_installed("mlflow")

    @override
    def begin(self, folder: Path | None, config: Mapping[str, Any], first_round: int) -> bool:
        import mlflow
        from mlflow.entities import Param

        uri, run_id = self.uri or mlflow.get_tracking_uri(), _run_id(folder)
        with _one_at_a_time(uri):
            self._client = client = mlflow.MlflowClient(uri)
            experiment = self._experiment_id()
        if earlier := client.search_runs([experiment], f"tags.fedsim_id = '{run_id}'", max_results=1):
            self._id = earlier[0].info.run_id
            self._stored = {(each.step, each.value) for each in client.get_metric_history(self._id, "time")}
            self._stored = {each for each in self._stored if each[0] >= first_round}
            client.update_run(self._id, status="RUNNING")
            return False
        self._stored = set()
        name = None if folder is None else folder.name
        self._id = client.create_run(experiment, tags={"fedsim_id": run_id}, run_name=name).info.run_id
        client.log_batch(self._id, params=[Param(key, str(value)) for key, value in _flat(config).items()])
        return True

    def _experiment_id(self) -> Any:
        from mlflow.exceptions import MlflowException

        name = self.experiment or os.environ.get("MLFLOW_EXPERIMENT_NAME") or "fedsim"
        if (found := self._client.get_experiment_by_name(name)) is None:
            try:
                return self._client.create_experiment(name)
            except MlflowException:  # another run of the sweep may have been faster
                if (found := self._client.get_experiment_by_name(name)) is None:
                    raise
        return found.experiment_id

    @override
    def evaluated(self, row: Mapping[str, float]) -> None:
        moment = int(row["round"]), row["time"]
        if moment in self._stored:
            self._stored.remove(moment)  # the last row may come once more, with more metrics
        else:
            self._log(_flat(row), int(row["round"]))

    @override
    def end(self, summary: Mapping[str, Any] | None) -> None:
        if summary is not None:
            totals = _flat(summary, "summary.")
            self._log(
                {key: value for key, value in totals.items() if isinstance(value, (int, float))}, summary["round"]
            )
            self._client.set_tag(self._id, "stopped", summary["stopped"])
        self._client.set_terminated(self._id, "KILLED" if summary is None else "FINISHED")

    def _log(self, values: Mapping[str, float], step: int) -> None:
        from mlflow.entities import Metric

        now = int(1000 * time.time())
        self._client.log_batch(self._id, [Metric(key, float(value), now, step) for key, value in values.items()])


def _check_installed(name: str) -> None:
    spec = find_spec(name)
    if spec is None or spec.origin is None:  # without an origin, it is a folder of logs with the name of the library
        raise ConfigError(f"tracker={name}: needs an extra: pip install 'fedsim-ray[{name}]'")


def _run_id(folder: Path | None) -> str:
    """Return the id of a run's entry, and store it, so that it moves with the run and is deleted with it."""
    if folder is None:
        return secrets.token_hex(8)
    folder = folder.resolve()
    run_id, last_folder = _read_entry(folder)
    is_copy = last_folder != folder and _read_entry(last_folder)[0] == run_id  # the original keeps its entry
    if not run_id or is_copy:
        run_id = _digest(f"{folder} {(folder / MARKER).stat().st_mtime_ns}")
    write(folder / _ENTRY_FILE, [os.fsencode(f"{run_id} {folder}")])
    return run_id


def _read_entry(folder: Path) -> tuple[str, Path]:
    """Return the id and the path in the ``_ENTRY_FILE`` of a run; without such a file, no id and ``folder``."""
    with contextlib.suppress(OSError), open_plain(folder / _ENTRY_FILE) as file:
        if found := re.fullmatch(r"([0-9a-f]{16}) ([^\0]+)", os.fsdecode(file.read(10_000))):
            return found[1], Path(found[2])
    return "", folder


def _group_name(folder: Path) -> str:
    """Return a name that only this folder has. All studies have a folder ``final``, and W&B allows 128 characters."""
    return f"{folder.parent.name}-{folder.name}"[-100:] + f"-{_digest(str(folder))[:6]}"


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]


def _flat(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested values by dotted keys, in the characters that MLflow allows."""
    flat: dict[str, Any] = {}
    for name, value in values.items():
        key = prefix + re.sub(r"[^\w. -]", "_", str(name))
        flat |= _flat(value, f"{key}.") if isinstance(value, Mapping) else {key: value}
    return flat


@contextlib.contextmanager
def _one_at_a_time(uri: str) -> Iterator[None]:
    """Lock an SQLite store. MLflow fails if two runs of a sweep create its tables at the same time."""
    from filelock import FileLock

    with contextlib.ExitStack() as stack:
        if uri.startswith("sqlite:///"):
            with contextlib.suppress(OSError):  # some network file systems have no locks
                stack.enter_context(FileLock(f"{uri.removeprefix('sqlite:///')}.lock"))
        yield
