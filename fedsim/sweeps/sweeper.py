"""The sweeper that creates a run for each combination of the given values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hydra.core.plugins import Plugins
from hydra.plugins.launcher import Launcher
from hydra.plugins.sweeper import Sweeper
from hydra.types import HydraContext
from omegaconf import DictConfig, OmegaConf
from typing_extensions import override

from fedsim.configuration.compose import Composer
from fedsim.configuration.hydra_versions import register_plugin
from fedsim.sweeps.checking.grids import grid_words, overrides_of_runs
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.one_run.shared_settings import without_unused
from fedsim.sweeps.other_launchers import OtherLauncher


class GridSweeper(Sweeper):
    """Creates a run for each combination of the given values.

    Hydra's ``basic`` sweeper does the same, but composes each configuration from the beginning, which takes 0.3 s.

    Args:
        params: more overrides, by key. Overrides on the command line take precedence.
    """

    def __init__(self, params: Mapping[str, Any] | None = None) -> None:
        self.params = params or {}

    @override
    def setup(self, *, hydra_context: HydraContext, task_function: Any, config: DictConfig) -> None:
        self.launcher: Launcher = Plugins.instance().instantiate_launcher(hydra_context, task_function, config)
        self.sweep_config = config
        self.hydra_overrides: Any = OmegaConf.to_container(config.hydra.overrides.hydra)

    @override
    def sweep(self, arguments: list[str]) -> None:
        runs = overrides_of_runs(self.sweep_config, [*grid_words(self.params), *arguments])
        # Shared with the launcher, so that nothing is composed twice.
        composer = getattr(self.launcher, "composer", None) or Composer(self.hydra_overrides)
        runs = without_unused(runs, composer=composer)
        distinct = [list(each) for each in dict.fromkeys(map(tuple, runs))]
        if isinstance(self.launcher, OtherLauncher):
            self.launcher.raises = len(distinct) == 1  # as in the call that repeats a failed run alone
        for result in self.launcher.launch(distinct, initial_job_idx=0):
            _ = result.return_value  # raises the exception of a run that has failed


for plugin in (GridSweeper, ProcessLauncher):
    register_plugin(plugin)
