"""Runs the planned runs of a study on the Ray cluster at an address; see :mod:`fedsim.sweeps.on_ray.cluster`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from fedsim.core.errors import ConfigError, PoolLostError
from fedsim.problems.labelled import opening_lines
from fedsim.runs.monitoring.progress import LiveProgress
from fedsim.runs.storage.pause import Pause
from fedsim.studies.planning.plan import PlannedRun
from fedsim.studies.reuse.kept_states import keeping_states
from fedsim.studies.running.launch import folders_of
from fedsim.sweeps.checking.checks import print_about_data, print_alike_once
from fedsim.sweeps.on_ray.cluster import ClusterRuns, join
from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.one_run.index import Index
from fedsim.sweeps.one_run.inputs import Inputs
from fedsim.sweeps.one_run.members import Action, MemberRunner, next_action
from fedsim.sweeps.one_run.stops import StoppedError


@dataclass(frozen=True)
class ClusterLaunch:
    """Starts runs as tasks of Ray.

    Attributes:
        address: ``host:port`` of the cluster's head, or ``auto``.
        jobs: largest number of runs at a time; None for all that the cluster has cores for.
        verbose: print a line for each run that ends.
        allow_changes: resume stopped runs although code or versions have changed.
    """

    address: str
    jobs: int | None
    verbose: bool = True
    allow_changes: bool = False
    runs_here: ClassVar[bool] = False
    _joined: set[str] = field(default_factory=set, init=False, repr=False, compare=False)
    """Has the address once it has worked. A later failure is then no mistake of the user."""

    def __call__(
        self, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str], pause: Pause | None = None
    ) -> None:
        """Run what is not complete in ``folder``, up to a ``pause``. ``columns`` are those of its ``index.csv``.

        Raises:
            PoolLostError: if the cluster's head is gone.
            StoppedError: at the end, if lost nodes or a full disk have stopped runs.
        """
        paths, index, inputs = folders_of(runs, folder), Index(folder, columns), Inputs()
        waiting = [
            ClusterRun(paths[run.name], run.config, run.choices, run.overrides)
            for run in _incomplete(runs, paths, inputs)
        ]
        if not waiting:
            return
        try:
            connection = join(self.address)
        except ConfigError as error:
            raise (PoolLostError if self._joined else ConfigError)(str(error)) from None
        self._joined.add(self.address)
        with connection:
            for run in waiting:
                index.add(run.path.name, run.config, run.choices, "waiting")
            runner = MemberRunner(self.allow_changes, verbose=self.verbose, pause=pause)
            runner.keeping_states = keeping_states(runs, folder)
            cluster = ClusterRuns(runner, index, inputs, self.jobs, restarts=True)
            cluster.run(waiting)
        if cluster.stops:
            raise StoppedError(cluster.stops, folder)


def _incomplete(runs: Sequence[PlannedRun], paths: Mapping[str, Path], inputs: Inputs) -> list[PlannedRun]:
    """Return the runs that must be made.

    Raises:
        ConfigError: if a folder has a run on other data.
    """
    incomplete, doubts, about_data = [], list[str](), dict[str, None]()
    for run in runs:
        assembly, path = inputs.assembly(run.config, run.choices), paths[run.name]
        data = inputs.data_of(assembly)
        # Only its node can tell whether a stopped run can go on there.
        if next_action(assembly, path, allow_changes=True, data=data, warn=doubts.append) is not Action.SKIP:
            incomplete.append(run)
            about_data |= dict.fromkeys(opening_lines(assembly.problem))
    print_about_data(list(about_data), LiveProgress(""), in_study=True)
    print_alike_once(doubts)
    return incomplete
