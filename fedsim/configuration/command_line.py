"""Composes the configuration of a command that starts one run, and checks the command's words."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from typing import Any

from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from fedsim.configuration.compose import (
    Composer,
)
from fedsim.configuration.error_texts import first_line
from fedsim.configuration.overrides import (
    parse,
    read_words,
)
from fedsim.configuration.resolving import as_current_job, choice_names, resolved
from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import quoted
from fedsim.runs import print_warning

HYDRA_KEYS = ("hydra.run.dir", "hydra.searchpath")
"""Settings of Hydra that take effect in a single run."""

_UNUSED_IN_A_RUN = ("mode", "sweeper.params", "callbacks", "job.chdir", "job.env_set", "output_subdir", "verbose")


def compose_command(
    words: Sequence[str], sweep_hint: str, is_deployment: bool = False
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return what ``compose_run`` returns, from the words of a command that starts a single run.

    Args:
        words: the words of the command line. ``hydra.run.dir`` has the same meaning as ``out``.
        sweep_hint: what to do instead, as the end of the message "several values are a sweep, ...".
        is_deployment: whether the run is a deployment, which may have another default of ``rounds``.

    Raises:
        ConfigError: naming the wrong word.
    """
    overrides = read_words(words)
    for each in parse(overrides):
        text, key = str(each.input_line), each.key_or_group
        if text == "hydra.mode=MULTIRUN":
            raise ConfigError(f"{text}: is a sweep, {sweep_hint}")
        if each.is_sweep_override():
            name, _, value = text.partition("=")
            hint = ""
            if "/" in value:  # probably a path with a comma in it
                hint = f"; a text with commas needs quotes: {shlex.quote(f'{name}={quoted(value)}')}"
            raise ConfigError(f"{text}: several values are a sweep, {sweep_hint}{hint}")
        if re.match(r"hydra[./]", key) and key not in HYDRA_KEYS:
            raise ConfigError(f"{text}: has no effect in one run, {suggest(key, HYDRA_KEYS)}")
    config = Composer(is_deployment=is_deployment)(overrides)
    _warn_of_hydra_settings(config.hydra)
    values = resolved(config)
    try:
        with as_current_job(config):
            directory = str(config.hydra.run.dir)
    except OmegaConfBaseException as error:
        raise ConfigError(first_line(error)) from None
    if directory != ".":  # "." is the default
        check_same_folder("hydra.run.dir", directory, values["out"])
        values["out"] = directory
    return values, choice_names(config.hydra)


def _warn_of_hydra_settings(hydra: DictConfig) -> None:
    """Warn of the settings in a file's section ``hydra`` that Hydra would follow, and a single run does not."""
    is_set = {key: OmegaConf.select(hydra, key, throw_on_resolution_failure=False) for key in _UNUSED_IN_A_RUN}
    is_set["mode"] = is_set["mode"] is RunMode.MULTIRUN
    if keys := [f"hydra.{key}" for key, value in is_set.items() if value]:
        hint = "; for a sweep add -m" if is_set["mode"] or is_set["sweeper.params"] else ""
        print_warning(f"{', '.join(keys)}: has no effect in one run{hint}")


def check_same_folder(key: str, folder: str, out: str | None) -> None:
    """Check that a setting of Hydra for the output folder agrees with ``out``.

    Args:
        key: the name of Hydra's setting.
        folder: the value of Hydra's setting.
        out: the setting ``out`` of fedsim; None if it was not given.

    Raises:
        ConfigError: if they differ.
    """
    if out is not None and os.path.normpath(folder) != os.path.normpath(out):
        raise ConfigError(f"{key}={folder} out={out}: are two directories, give one")
