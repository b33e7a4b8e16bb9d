"""Runs the planned runs of a study on the Ray cluster at an address, as :mod:`fedsim.sweeps.cluster` describes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError, PoolLostError
from fedsim.pool.job import warn_if_temporary
from fedsim.runs import print_warning
from fedsim.runs.storage.pause import Pause
from fedsim.studies.launch import folders_of
from fedsim.studies.plan import PlannedRun
from fedsim.sweeps.cluster import ClusterRun, join, run_on_cluster
from fedsim.sweeps.index import Index
from fedsim.sweeps.inputs import Inputs
from fedsim.sweeps.members import Action, next_action


@dataclass(frozen=True)
class ClusterLaunch:
    """Starts runs as tasks of Ray.

    Attributes:
        address: ``host:port`` of the cluster's head, or ``auto``.
        jobs: largest number of runs at a time; None for all that the cluster has cores for.
        verbose: print a line for each run that ends.
    """

    address: str
    jobs: int | None
    verbose: bool = True
    _joined: set[str] = field(default_factory=set, init=False, repr=False, compare=False)
    """Has the address once it has worked. A later failure is then no mistake of the user."""

    def __call__(
        self, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str], pause: Pause | None = None
    ) -> None:
        """Run what is not complete in ``folder``, up to a ``pause``. ``columns`` are those of its ``index.csv``.

        Raises:
            PoolLostError: if the cluster's head is gone.
        """
        paths, index, inputs = folders_of(runs, folder), Index(folder, columns), Inputs()
        waiting = [
            ClusterRun(paths[run.name], run.config, run.choices, run.overrides, pause=pause)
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
            warn_if_temporary(folder)
            for run in waiting:
                index.add(run.path.name, run.config, run.choices, "waiting")
            run_on_cluster(waiting, index, inputs, self.jobs, self.verbose)


def _incomplete(runs: Sequence[PlannedRun], paths: Mapping[str, Path], inputs: Inputs) -> list[PlannedRun]:
    """Return the runs that must be made.

    Raises:
        ConfigError: if a folder has a run on other data, or one that another process is writing.
    """
    incomplete = []
    for run in runs:
        assembly, path = Assembly({**run.config, "out": None}, run.choices), paths[run.name]
        action = next_action(
            assembly, path, allow_changes=True, data=inputs.of(run.config, run.choices), warn=print_warning
        )
        if action is Action.WAIT:
            raise ConfigError(f"{path}: is being run by another process; wait for it, or give another out")
        if action is not Action.SKIP:
            incomplete.append(run)
    return incomplete
