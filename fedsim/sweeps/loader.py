"""Makes every launcher and sweeper of Hydra compose the runs of a sweep as fedsim's launcher does."""

from __future__ import annotations

from typing import Any

from hydra.core.config_loader import ConfigLoader
from omegaconf import DictConfig, OmegaConf, open_dict
from typing_extensions import override

from fedsim.configuration.compose import Composer
from fedsim.configuration.other_files import register_sources
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.messages.repeats import run_warnings
from fedsim.sweeps.one_run.members import MemberRunner
from fedsim.sweeps.one_run.naming import member_key
from fedsim.sweeps.one_run.shared_settings import fit


def _of_original(name: str) -> Any:
    """Return a property that is a method of Hydra's own loader, whose arguments differ between versions of Hydra."""
    return property(lambda self: getattr(self._original, name))


class SweepConfigLoader(ConfigLoader):
    """The loader that Hydra's plugins get. Launchers call it for each run, possibly on another machine.

    Hydra's own loader lacks the defaults that depend on other choices.

    Args:
        original: Hydra's loader, which has all other methods.
        runner: the object that executes the runs.
    """

    load_configuration = _of_original("load_configuration")
    get_search_path = _of_original("get_search_path")
    get_sources = _of_original("get_sources")
    list_groups = _of_original("list_groups")
    get_group_options = _of_original("get_group_options")
    compute_defaults_list = _of_original("compute_defaults_list")

    def __init__(self, original: ConfigLoader, runner: MemberRunner) -> None:
        self._original, self._runner, self._composer = original, runner, Composer()

    @override
    def load_sweep_config(self, master_config: DictConfig, sweep_overrides: list[str]) -> DictConfig:
        # In a new process, launchers reset Hydra's plugins to the installed ones, which do not include these.
        register_sources()
        words = [*OmegaConf.to_container(master_config.hydra.overrides.hydra), *sweep_overrides]  # type: ignore[misc]
        if self._runner.optional_keys:
            words = fit(words, self._composer, self._runner.optional_keys.__contains__).kept
        with run_warnings() as warned:
            config = self._composer(words)
        OmegaConf.copy_cache(master_config, config)  # so that ${now:...} is the same for all runs
        key = member_key(resolved(config), choice_names(config.hydra))
        self._runner.early_warnings[key] = list(warned)
        if name := self._runner.names.get(key):
            with open_dict(config):
                config.hydra.sweep.subdir = name.replace("${", r"\${")
        return config
