"""Runs the planned runs of a study as one sweep, with any of Hydra's launchers."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from pathlib import Path

from hydra.core.plugins import Plugins
from hydra.types import HydraContext, RunMode
from omegaconf import open_dict

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import PLUGINS, compose, initialized_hydra
from fedsim.configuration.hydra_versions import plugin_choice
from fedsim.configuration.overrides import parse
from fedsim.core.messages.shell import quoted
from fedsim.core.process.processes import without_main_script
from fedsim.runs import Run, is_complete, load
from fedsim.runs.storage.pause import Pause
from fedsim.studies.folder.result import TUNING
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.reuse.kept_states import keeping_states
from fedsim.sweeps.checking.checks import RunChecks, print_alike_once
from fedsim.sweeps.checking.other_seeds import OtherSeeds
from fedsim.sweeps.command import compose_sweep, plugin_settings, runs_here
from fedsim.sweeps.internals import Callbacks
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.loader import SweepConfigLoader
from fedsim.sweeps.one_run.members import MemberRunner
from fedsim.sweeps.one_run.naming import existing_names, member_key
from fedsim.sweeps.other_launchers import wrapping_launchers


class Launch:
    """Starts runs with a launcher of Hydra.

    Args:
        overrides: settings of Hydra, such as ``hydra/launcher=submitit_slurm``.
        jobs: number of runs at a time; None for the launcher's default.
        allow_changes: resume stopped runs although code or versions have changed.
        verbose: print a line for each run that ends.

    Raises:
        ConfigError: if there is no such launcher, or it has no such setting.
    """

    def __init__(self, overrides: Sequence[str], jobs: int | None, allow_changes: bool, verbose: bool = True) -> None:
        overrides = ["hydra.mode=MULTIRUN", *overrides]
        # An experiment that the study uses may name other plugins, which are for its own sweeps.
        overrides += [f"{key}=fedsim" for key in PLUGINS if not any(each.startswith(f"{key}=") for each in overrides)]
        self._config = compose_sweep(overrides)
        self.overrides = [*overrides, *plugin_settings(self._config, overrides, jobs)]
        if any(each.startswith("hydra.launcher.") for each in overrides):  # they were left out until they were checked
            self._config = compose(overrides, RunMode.MULTIRUN)
        if jobs is not None:
            self._config.hydra.launcher.processes = jobs
        self.jobs: int | None = self._config.hydra.launcher.get("processes")
        self.runs_here = runs_here(self._config)
        self.plan: Plan | None = None
        """A plan with the same ``overrides``. The launcher does not repeat what it has composed and checked."""
        self._allow_changes, self._verbose = allow_changes, verbose
        self.final_runs = 0
        """The number of runs after the tuning, for the estimate of the study's time."""

    def __call__(
        self, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str], pause: Pause | None = None
    ) -> None:
        """Run what is not complete in ``folder``, up to a ``pause``. ``columns`` are those of its ``index.csv``."""
        config, in_folder = copy.deepcopy(self._config), f"hydra.sweep.dir={quoted(folder, literally=True)}"
        with open_dict(config):
            config.hydra.overrides.hydra = [*self.overrides, in_folder]
            config.hydra.sweep.dir = parse([in_folder])[0].value()
            config.hydra.sweeper.params = dict.fromkeys(columns, "")
        paths = folders_of(runs, folder)
        runner = MemberRunner(self._allow_changes, verbose=self._verbose, pause=pause)
        runner.keeping_states = keeping_states(runs, folder)
        checks = RunChecks()
        runner.final_runs = self.final_runs if folder.name == TUNING else 0
        doubts: list[str] = []
        if plugin_choice(config, "launcher") != "fedsim":  # fedsim's launcher does the same
            for each in runs:
                assembly = Assembly({**each.config, "out": None}, each.choices)
                checks.action_for(assembly, paths[each.name], runner, doubts.append, whole=False)
        print_alike_once(doubts)
        checks.forget_data()
        overrides = [
            [*each.overrides, f"hydra.sweep.subdir={quoted(paths[each.name].name, literally=True)}"] for each in runs
        ]
        with initialized_hydra() as hydra, without_main_script(), wrapping_launchers():
            context = HydraContext(SweepConfigLoader(hydra.config_loader, runner), Callbacks(config))
            launcher = Plugins.instance().instantiate_launcher(context, runner, config)
            if isinstance(launcher, ProcessLauncher):
                launcher.finds_names = False
                if self.plan is not None:
                    launcher.composer = self.plan.composer
                    launcher.seeds = OtherSeeds(self.plan.checked)
            launcher.launch(overrides, initial_job_idx=0)


def folders_of(runs: Sequence[PlannedRun], folder: Path) -> dict[str, Path]:
    """Return the folder of each run by its name. A run that exists keeps its folder, whose name may be another one."""
    if not folder.exists() or all(each.has_folder for each in runs):
        return {each.name: folder / each.name for each in runs}
    names = existing_names(folder, [each.config for each in runs])
    return {each.name: folder / names.get(member_key(each.config, each.choices), each.name) for each in runs}


def complete_runs(runs: Sequence[PlannedRun], folder: Path) -> dict[str, Run]:
    """Return the results of those runs that are complete in ``folder``, by name."""
    return {name: load(path) for name, path in folders_of(runs, folder).items() if is_complete(path)}
