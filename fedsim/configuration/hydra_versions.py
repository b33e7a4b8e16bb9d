"""The names of Hydra's plugins, and all else that differs between Hydra 1.3 and 1.4, or their versions of OmegaConf."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import hydra
from hydra.core.config_store import ConfigStore
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.plugins import Plugins
from hydra.core.utils import JobRuntime
from omegaconf import OmegaConf

from fedsim.core.messages.shell import quoted

_IS_1_3 = hydra.__version__.startswith("1.3.")

VERSION_BASE: dict[str, Any] = {"version_base": "1.3"} if _IS_1_3 else {}
"""Arguments that initialise Hydra. Version 1.3 needs this one, and 1.4 warns of it."""

_PLUGIN_MODULE = "hydra_plugins.fedsim"
"""Hydra 1.3 only accepts classes of ``hydra_plugins``. No such module is installed, because every program that uses
Hydra would import it, and torch with it."""


def _target(name: str) -> str:
    """Return the ``_target_`` of a launcher or sweeper, given the full name of its class."""
    return f"{_PLUGIN_MODULE}.{name.rpartition('.')[2]}" if _IS_1_3 else name


for _group, _settings in {
    "hydra/launcher": {"_target_": _target("fedsim.sweeps.launcher.ProcessLauncher"), "processes": None},
    "hydra/sweeper": {"_target_": _target("fedsim.sweeps.sweeper.GridSweeper"), "params": {}},
}.items():
    ConfigStore.instance().store("fedsim", _settings, group=_group, provider="fedsim")


@contextmanager
def new_singletons() -> Iterator[None]:
    """Within the block, Hydra is not initialised. Afterwards it has its search path, job and version base again."""
    kinds: list[Any] = [GlobalHydra, HydraConfig, JobRuntime, *([hydra.version.VersionBase] if _IS_1_3 else [])]
    before = [dict(vars(kind())) for kind in kinds]
    GlobalHydra().clear()
    JobRuntime().conf = OmegaConf.create()
    try:
        yield
    finally:
        for kind, attributes in zip(kinds, before, strict=True):
            vars(kind()).update(attributes)


def register_plugin(plugin: type) -> None:
    """Register a launcher or sweeper under the ``_target_`` that its settings have."""
    # Hydra takes the name from the class now, and imports the class from its real module later.
    module, plugin.__module__ = plugin.__module__, _PLUGIN_MODULE if _IS_1_3 else plugin.__module__
    Plugins.instance().register(plugin)
    plugin.__module__ = module


def plugin_choice(config: Any, plugin: str) -> str:
    """Return the name of the chosen ``"sweeper"`` or ``"launcher"``; for a user's file, the name that it extends."""
    names = {"ProcessLauncher": "fedsim", "GridSweeper": "fedsim", "BasicSweeper": "basic", "OptunaSweeper": "optuna"}
    name = str(config.hydra[plugin].get("_target_")).rpartition(".")[2]
    return names.get(name, str(config.hydra.runtime.choices[f"hydra/{plugin}"]))


def without_parent_folders(overrides: Sequence[str]) -> list[str]:
    """Return overrides with an absolute path in place of ``experiment=../x.yaml``, which Hydra 1.4 rejects."""

    def changed(override: str) -> str:
        if _IS_1_3 or not override.startswith("experiment="):
            return override
        path = OverridesParser.create().parse_override(override).value()
        has_parent = isinstance(path, str) and ".." in Path(path).parts
        return f"experiment={quoted(os.path.realpath(str(path)))}" if has_parent else override

    return [changed(each) for each in overrides]


def register_resolver(name: str, resolver: Callable[..., Any]) -> None:
    """Let yaml files call a function as ``${name:arguments}``. Each version warns of the other's method."""
    getattr(OmegaConf, "register_new_resolver" if _IS_1_3 else "register_resolver")(name, resolver, replace=True)
