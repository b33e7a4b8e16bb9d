"""Makes the runs of a sweep or a study on a Ray cluster, each on one core, or one core and GPU, of any node.

The nodes need no common file system: a run is written to a temporary folder of its node, and returned when it is
complete or paused. A paused run is sent out again with its files, but one that is interrupted starts again. A run is
rejected if its node had other code of the user, or other data.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import tempfile
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError, FedsimError, Interrupted, PoolLostError, error_text
from fedsim.core.files import read_yaml, shown, yaml_text
from fedsim.core.process.settings import adopt_settings, process_settings
from fedsim.core.process.threads import limit_threads
from fedsim.core.repeats import keep_for_run, print_for_a_run, run_warnings, shown_by
from fedsim.core.snapshot import Snapshot, adopt_snapshot, current_snapshot
from fedsim.legacy.old_runs.sweeps import Readings
from fedsim.pool.connection import connect, endpoints, head_answers, import_ray, is_reachable
from fedsim.pool.nodes import NodeWait
from fedsim.runs import Run, load
from fedsim.runs.loading import IDENTITY_FILE
from fedsim.runs.monitoring.progress import LiveProgress, time_left
from fedsim.runs.parts import named_code
from fedsim.runs.pause_marks import pause_status
from fedsim.runs.provenance.code.given_code import GivenCode, given_code, receive
from fedsim.runs.provenance.ingredients import THE_DATA, Difference
from fedsim.runs.results import format_seconds
from fedsim.runs.storage.pause import Pause, PausedError
from fedsim.sweeps.failures import Failure, report_failure
from fedsim.sweeps.index import Index
from fedsim.sweeps.inputs import Inputs
from fedsim.sweeps.members import Action, next_action
from fedsim.sweeps.stops import Stop, StoppedError

__all__: list[str] = []

CHECK_SECONDS = 5.0
"""Time between two checks of the cluster's head."""

CHECKS = 3
"""Number of failed checks in a row after which the head counts as gone."""


class ClusterRun(NamedTuple):
    """The folder of a run, its configuration as plain values, the choice in each group, and its overrides."""

    path: Path
    config: Mapping[str, Any]
    choices: Mapping[str, str]
    overrides: Sequence[str] = ()
    early_warnings: Sequence[str] = ()
    """Those from the composition of its settings."""
    pause: Pause | None = None

    def paused_files(self) -> dict[str, bytes]:
        """Return the files from which the run goes on; none if it starts anew."""
        if self.config["overwrite"] or not pause_status(self.path):
            return {}
        return _read_files(self.path)

    @property
    def gpus(self) -> int:
        """How many GPUs the run reserves; raises a ConfigError if it names a GPU."""
        device = self.config["pool"].get("device", "cpu")
        if device not in ("cpu", "cuda", "cuda:0"):
            raise ConfigError(f"pool.device={device}: a cluster gives each run a GPU of its own; use pool.device=cuda")
        return int(device != "cpu")


def join(address: str) -> contextlib.ExitStack:
    """Return the result of :func:`~fedsim.pool.connection.connect`. Its errors do not speak of the setting ``pool``."""
    try:
        return connect(import_ray(), address, None)
    except ConfigError as error:
        raise ConfigError(str(error).removeprefix("pool.").removeprefix("pool=ray: ")) from None


def run_on_cluster(
    runs: Sequence[ClusterRun], index: Index, inputs: Inputs, jobs: int | None, verbose: bool
) -> list[ClusterRun]:
    """Make runs as tasks of the connected Ray, and return those that have failed.

    Args:
        runs: the runs. A complete one replaces what its folder has.
        index: has a row for each.
        inputs: what they must have read.
        jobs: largest number of runs at a time; None for all, for which an autoscaler adds nodes.
        verbose: print a line for each run that ends.

    Raises:
        ConfigError: if the cluster gets no node for a run in time.
        PoolLostError: if the cluster's head is gone.
        StoppedError: at the end, if a signal or a full disk has stopped a run on its node.
    """
    ray, waiting, ends = import_ray(), deque(runs), _Ends(inputs, verbose)
    nodes = {gpus: NodeWait(ray, gpus) for gpus in {run.gpus for run in runs}}
    if waiting:
        nodes[waiting[0].gpus].has_node()  # says at once that the first run must wait
    tasks = {fresh: ray.remote(num_cpus=1, max_calls=int(fresh))(_run_with_warnings) for fresh in (False, True)}
    surroundings = os.getcwd(), given_code(), process_settings(), inputs.readings
    head, (_, this_node) = ray.get_runtime_context().gcs_address, endpoints(ray)
    running: dict[Any, ClusterRun] = {}
    began, status = time.monotonic(), f"0 of {len(runs)} ended"
    with LiveProgress(index.folder.name) as progress:
        try:
            while waiting or running:
                while waiting and (jobs is None or len(running) < jobs):
                    run = waiting.popleft()
                    # A process keeps the GPUs that it has seen first, and the user's modules although their files may
                    # have changed.
                    fresh = 1 in nodes or any(not name.startswith("fedsim.") for _, name in named_code(run.config))
                    task = tasks[fresh].options(num_gpus=run.gpus)
                    arguments = (
                        run.config,
                        run.choices,
                        *surroundings,
                        run.pause,
                        run.paused_files(),
                        current_snapshot(),
                    )
                    running[task.remote(run.early_warnings, *arguments)] = run
                index.write()
                ended = len(runs) - len(waiting) - len(running)
                while not (done := ray.wait(list(running), num_returns=1, timeout=CHECK_SECONDS)[0]):
                    _check_head(head, this_node)
                    for gpus in {run.gpus for run in running.values()}:
                        nodes[gpus].has_node()
                    progress.show(ended / len(runs), status)
                result, warned = _result(ray, done[0], head, this_node)
                for text, topic in warned.items():
                    print_for_a_run(text, topic, verbose)
                run = running.pop(done[0])
                nodes[run.gpus].restart()
                index.set(run.path.name, status=ends.add(run, result))
                status = f"{ended + 1} of {len(runs)} ended"
                # Nodes do not report the progress within a run, so the pace is that of the ended runs alone.
                if seconds := time_left(time.monotonic() - began, ended + 1, len(runs)):
                    status += f" · up to {format_seconds(seconds)} left"
                progress.show((ended + 1) / len(runs), status)
        finally:
            index.write()
            for each in running:
                ray.cancel(each, force=True)
    if ends.stops:
        raise StoppedError(ends.stops, index.folder)
    return ends.failed


class _Ends:
    """The runs that nodes have returned; arguments as for :func:`run_on_cluster`."""

    def __init__(self, inputs: Inputs, verbose: bool) -> None:
        self._inputs, self._verbose = inputs, verbose
        self.failed: list[ClusterRun] = []
        self.stops: dict[Path, Stop] = {}

    def add(self, run: ClusterRun, result: Mapping[str, bytes] | Failure) -> str:
        """Keep the result of a run, and return its status."""
        if isinstance(result, Failure) and result.stop:
            self.stops[run.path] = result.stop
            return "stopped"
        if not _receive(result, run, self._inputs):
            self.failed.append(run)
            return "failed"
        if self._verbose:
            print(load(run.path).describe())
        return pause_status(run.path) or "complete"


def _check_head(head: str, this_node: tuple[str, int]) -> None:
    """Raise a :class:`PoolLostError` if the cluster does not answer. Ray itself would wait for it forever."""
    for attempt in range(CHECKS):
        time.sleep(CHECK_SECONDS if attempt else 0)
        if head_answers(head) and is_reachable(this_node):
            return
    raise PoolLostError(f"the Ray cluster at {head} is gone")


def _other_inputs(run: ClusterRun, manifest: Mapping[str, Any], inputs: Inputs) -> list[str]:
    """Return what was different on the node that has made a run, given its manifest."""
    difference = Difference(Run(None, dict(run.config), dict(manifest)), inputs.planned(run.config, run.choices))
    # Data that are computed from the seed may have other last bits on another processor.
    if difference.has_other_data or (not difference.has_other_processor and difference.draws_other_data):
        return [*difference.edits, THE_DATA]
    return difference.edits


class _Returned(NamedTuple):
    """The result of :func:`_run_on_node`, and the topic of each warning of the run, by text."""

    files: dict[str, bytes] | Failure
    warnings: Mapping[str, str]


def _run_with_warnings(early_warnings: Sequence[str], *arguments: Any) -> _Returned:
    """Call :func:`_run_on_node`. The driver prints the warnings, because the output of nodes is not shown."""
    with run_warnings() as warned, shown_by(lambda _: None):
        for text in early_warnings:
            keep_for_run(text)
        return _Returned(_run_on_node(*arguments), warned)


def _run_on_node(
    config: Mapping[str, Any], choices: Mapping[str, str], start_folder: str, code: GivenCode | None = None,
    settings: Mapping[str, Any] | None = None, readings: Readings | None = None, pause: Pause | None = None,
    paused_files: Mapping[str, bytes] | None = None, snapshot: Snapshot | None = None,
) -> dict[str, bytes] | Failure:  # fmt: skip
    """Make a run, and return the content of its files by relative path; or its error."""
    limit_threads(1)  # the task has reserved one core
    with contextlib.suppress(OSError):  # only runs with the user's data or code need the folder
        os.chdir(start_folder)
    adopt_settings(settings or {})
    adopt_snapshot(snapshot)
    receive(code)
    with tempfile.TemporaryDirectory(prefix="fedsim-") as temporary:
        out = Path(temporary, "run")
        try:
            assembly = Assembly({**config, "out": str(out)}, choices)
            (readings or Readings()).choose(assembly, None)
            assembly.checkpoint._fedsim_pause = pause
            resume = False
            if paused_files:
                _write_files(out, paused_files)
                resume = next_action(assembly, out, allow_changes=False) is Action.RESUME
                assembly.overwrite = not resume
            with contextlib.suppress(PausedError):
                assembly.run(resume=resume)
        except Interrupted:
            return Failure("interrupted", stop=Stop("a signal on its node"))
        except Exception as error:  # user code may raise anything
            return Failure.of(error)
        return _read_files(out)


def _read_files(folder: Path) -> dict[str, bytes]:
    files = [each for each in folder.rglob("*") if each.is_file() and not each.is_symlink()]
    return {str(each.relative_to(folder)): each.read_bytes() for each in files}


def _write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def _result(ray: Any, task: Any, head: str, this_node: tuple[str, int]) -> _Returned:
    """Return the result of a task that has ended; other arguments as for ``_check_head``."""
    while True:
        try:
            returned: _Returned = ray.get(task, timeout=CHECK_SECONDS)
        except ray.exceptions.RayError as error:
            _check_head(head, this_node)  # without a head, all tasks fail
            if not isinstance(error, ray.exceptions.GetTimeoutError):  # large files take time to arrive
                return _Returned(Failure(error_text(getattr(error, "cause", error))), {})
        else:
            return returned


def _receive(files: Mapping[str, bytes] | Failure, run: ClusterRun, inputs: Inputs) -> bool:
    """Write the result of :func:`_run_on_node`, all files or none; return whether the run is complete or paused."""
    path = run.path
    if not isinstance(files, Failure):
        manifest = json.loads(files.get("manifest.json") or files[IDENTITY_FILE])
        if others := _other_inputs(run, manifest, inputs):
            files = Failure(
                f"is rejected, because its node has another version of {', '.join(others)}; copy yours to all nodes"
            )
    if isinstance(files, Failure):
        report_failure(path, files, run.overrides, run.choices["pool"])
        return False
    try:
        with tempfile.TemporaryDirectory(prefix=".draft-", dir=path.parent) as temporary:
            draft = Path(temporary, "run")
            _write_files(draft, files)
            config = {**read_yaml(draft / "config.yaml"), "out": shown(path)}
            (draft / "config.yaml").write_text(yaml_text(config), encoding="utf-8")
            if path.exists():  # the caller has checked that it holds a run which may be replaced
                shutil.rmtree(path)
            draft.rename(path)
    except OSError as error:
        raise FedsimError(f"{path}: cannot be written: {error.strerror or error}") from None
    return True
