"""Runs the planned runs of a study on a Ray cluster, each on one core of any node.

The nodes need no common file system: a run is written to a temporary folder of its node, and returned when it is
complete. A run that is interrupted therefore starts again.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError, FedsimError, error_text
from fedsim.core.files import read_yaml, shown, yaml_text
from fedsim.pool.connection import connect, import_ray
from fedsim.runs import load, print_warning
from fedsim.runs.identity import data_identity
from fedsim.studies.launch import folders_of
from fedsim.studies.plan import PlannedRun
from fedsim.sweeps.index import Index
from fedsim.sweeps.members import Action, data_key, next_action


@dataclass(frozen=True)
class ClusterLaunch:
    """Starts runs as tasks of Ray.

    Attributes:
        address: ``host:port`` of the cluster's head, or ``auto``.
        jobs: largest number of runs at a time; None for all that the cluster has cores for.
    """

    address: str
    jobs: int | None

    def __call__(self, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str]) -> None:
        """Run what is not complete in ``folder``. ``columns`` are the settings for its ``index.csv``."""
        paths, index = folders_of(runs, folder), Index(folder, columns)
        waiting = deque(_incomplete(runs, paths))
        if not waiting:
            return
        ray = import_ray()
        try:
            connection = connect(ray, self.address, None)
        except ConfigError as error:
            raise ConfigError(str(error).removeprefix("pool.").removeprefix("pool=ray: ")) from None
        for run in waiting:
            index.add(paths[run.name].name, run.config, run.choices, "waiting")
        task = ray.remote(num_cpus=1)(_run_on_node)
        running: dict[Any, PlannedRun] = {}
        with connection:
            try:
                while waiting or running:
                    while waiting and (self.jobs is None or len(running) < self.jobs):
                        run = waiting.popleft()
                        running[task.remote(run.config, run.choices, os.getcwd())] = run
                    index.write()
                    (done,), _ = ray.wait(list(running), num_returns=1)
                    path = paths[running.pop(done).name]
                    index.set(path.name, status="complete" if _receive(ray, done, path) else "failed")
            finally:
                for each in running:
                    ray.cancel(each, force=True)
                index.write()


def _incomplete(runs: Sequence[PlannedRun], paths: Mapping[str, Path]) -> list[PlannedRun]:
    """Return the runs that must be made.

    Raises:
        ConfigError: if a folder has a run on other data, or one that another process is writing.
    """
    data: dict[str, dict[str, Any]] = {}
    incomplete = []
    for run in runs:
        assembly, path = Assembly({**run.config, "out": None}, run.choices), paths[run.name]
        if (key := data_key(assembly)) not in data:
            assembly.prepare()
            data[key] = data_identity(assembly.problem)
        action = next_action(assembly, path, allow_changes=True, data=data[key], warn=print_warning)
        if action is Action.WAIT:
            raise ConfigError(f"{path}: is being run by another process; wait for it, or give another out")
        if action is not Action.SKIP:
            incomplete.append(run)
    return incomplete


def _run_on_node(config: Mapping[str, Any], choices: Mapping[str, str], start_folder: str) -> dict[str, bytes] | str:
    """Make a run, and return the content of its files by relative path; or the message if it fails."""
    with contextlib.suppress(OSError):  # only runs with the user's data or code need the folder
        os.chdir(start_folder)
    with tempfile.TemporaryDirectory(prefix="fedsim-") as temporary:
        out = Path(temporary, "run")
        try:
            Assembly({**config, "out": str(out)}, choices).run()
        except FedsimError as error:
            return str(error)
        return {str(path.relative_to(out)): path.read_bytes() for path in out.rglob("*") if path.is_file()}


def _receive(ray: Any, task: Any, path: Path) -> bool:
    """Write the files of a task that has ended to ``path``, all or none, and return whether its run is complete."""
    try:
        files = ray.get(task)
    except ray.exceptions.RayError as error:
        files = error_text(getattr(error, "cause", error))
    if isinstance(files, str):
        print_warning(f"{path.name}: {files}")
        return False
    try:
        with tempfile.TemporaryDirectory(prefix=".draft-", dir=path.parent) as temporary:
            draft = Path(temporary, "run")
            for name, content in files.items():
                (draft / name).parent.mkdir(parents=True, exist_ok=True)
                (draft / name).write_bytes(content)
            config = {**read_yaml(draft / "config.yaml"), "out": shown(path)}
            (draft / "config.yaml").write_text(yaml_text(config), encoding="utf-8")
            if path.exists():  # `next_action` has checked that it holds a run which may be replaced
                shutil.rmtree(path)
            draft.rename(path)
    except OSError as error:
        raise FedsimError(f"{path}: cannot be written: {error.strerror or error}") from None
    print(load(path).describe())
    return True
