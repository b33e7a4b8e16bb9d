"""Expands a sweep over files that have grids of their own, under ``hydra.sweeper.params``.

Hydra reads the section ``hydra`` once, without the keys that have several values. So it would ignore these grids.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.compose import PLUGINS, Composer
from fedsim.configuration.hydra_versions import plugin_choice
from fedsim.configuration.other_files import is_own_group
from fedsim.configuration.overrides import MAX_MEMBERS, expand, parse, read_words
from fedsim.core.errors import ConfigError, warn_once
from fedsim.sweeps.one_run.shared_settings import key_of


def grid_words(params: Mapping[str, Any] | None) -> list[str]:
    """Return the setting ``hydra.sweeper.params`` as overrides."""
    return read_words([f"{key}={value}" for key, value in (params or {}).items()])


def swept_files(overrides: Sequence[str]) -> list[str]:
    """Return the overrides that choose several experiments, or several files in a group of the user."""
    last = {each.key_or_group: each for each in parse(overrides)}
    files = [each for key, each in last.items() if key == "experiment" or is_own_group(key, Path.cwd())]
    return [str(each.input_line) for each in files if each.is_sweep_override()]


def own_grids(config: DictConfig, overrides: Sequence[str]) -> dict[tuple[str, ...], list[str]]:
    """Return the grid of each combination of swept files, without the keys that ``overrides`` set.

    Args:
        config: the configuration of the whole sweep.
        overrides: the overrides of the sweep, including those of its own grid.

    Raises:
        ConfigError: if a file has a grid that the sweeper cannot run, or chooses another launcher or sweeper.
    """
    if not (swept := swept_files(overrides)):
        return {}
    given, composer, grids = {key_of(each) for each in overrides}, Composer(), {}
    for_hydra: Any = OmegaConf.to_container(config.hydra.overrides.hydra)
    fixed = [each for each in for_hydra if key_of(each) == "hydra.searchpath" or key_of(each).startswith("hydra/")]
    for files in expand(swept):
        hydra = composer([*fixed, *files]).hydra
        grid = [each for each in grid_words(hydra.sweeper.get("params")) if key_of(each) not in given]
        for key in PLUGINS:
            if (name := hydra.runtime.choices[key]) not in ("fedsim", config.hydra.runtime.choices[key]):
                raise ConfigError(
                    f"{' '.join(files)}: has {key}={name}, which the other files lack; run it in a command of its own"
                )
        if grid and (sweeper := plugin_choice(config, "sweeper")) != "fedsim":
            raise ConfigError(
                f"{' '.join(files)}: has hydra.sweeper.params of its own, which hydra/sweeper={sweeper} does not read "
                "in a sweep over files; give one file in each command"
            )
        own, usual = _of_whole_sweep(hydra), _of_whole_sweep(composer(fixed).hydra)
        for key in sorted(key for key in own.keys() - given if own[key] != usual.get(key)):
            warn_once(f"{' '.join(files)}: its {key} has no effect in a sweep over files; give it on the command line")
        grids[tuple(files)] = grid
    return grids


def _of_whole_sweep(hydra: DictConfig) -> dict[str, Any]:
    """Return the settings that Hydra only reads once for a sweep, by key, without the grid."""
    sections: Any = {
        name: OmegaConf.to_container(hydra[name]) for name in ("sweep", "launcher", "sweeper", "callbacks")
    }
    return {f"hydra.{name}.{key}": each[key] for name, each in sections.items() for key in each if key != "params"}


def overrides_of_runs(config: DictConfig, overrides: Sequence[str]) -> list[list[str]]:
    """Return the overrides of each run; arguments and errors are those of :func:`own_grids` and ``expand``."""
    grids = own_grids(config, overrides)
    if not any(grids.values()):
        return expand(overrides)
    runs = [run for files, grid in grids.items() for run in expand([*overrides, *files, *grid])]
    if len(runs) > MAX_MEMBERS:
        raise ConfigError(f"{' '.join(swept_files(overrides))}: a sweep has at most {MAX_MEMBERS:,} runs, give fewer")
    return runs
