"""Configurations for tests, put together from the default one and the files of choices."""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable, Sequence
from functools import cache, wraps
from pathlib import Path
from typing import Any

from hydra.types import RunMode
from omegaconf import DictConfig, open_dict

from fedsim.configuration.choices import CONFIG_FOLDER, GROUPS, choice_file, load_choice

Compose = Callable[..., DictConfig]


def is_ours(group: str, name: str) -> bool:
    """False if a test has written a file that takes precedence."""
    return choice_file(group, name, Path.cwd()) == CONFIG_FOLDER / group / f"{name}.yaml"


def is_plain(path: Path) -> bool:
    """True for the file of a choice that sets nothing outside its group."""
    return path.parent.name != "experiment" and not re.search(r"^defaults|@package", path.read_text(), re.M)


def sharing(compose: Compose) -> Compose:
    """As ``compose`` does it, a quarter of a second for each call, but our plain choices are only read, once.

    Presets, experiments, what tests bring themselves, values and all that is wrong go to ``compose``.
    """
    ours = {group: {path.stem for path in (CONFIG_FOLDER / group).glob("*.yaml")} for group in GROUPS}

    @cache
    def composed(*choices: str) -> bytes:
        return pickle.dumps(compose(choices))

    @cache
    def changed_by(group: str, name: str) -> set[str]:
        """The groups that a preset or an experiment may change. An experiment may bring a preset."""
        text = re.sub("#.*", "", (CONFIG_FOLDER / group / f"{name}.yaml").read_text())
        bases = re.findall(r"/strategy(?:/|: )(\w+)", text)
        return {group, *re.findall(r"\w+", text)}.union(*(changed_by("strategy", each) for each in bases))

    @cache
    def alone(group: str, name: str) -> Any:
        """The node of a choice; None if it changes anything else."""
        path = CONFIG_FOLDER / group / f"{name}.yaml"
        return load_choice(group, path) if is_plain(path) else None

    @wraps(compose)
    def shared(overrides: Sequence[str], mode: RunMode = RunMode.RUN) -> DictConfig:
        named = [tuple(one.split("=", 1)) for one in overrides if "=" in one]
        groups = [group for group, _ in named]
        known = all(name in ours.get(group, ()) and is_ours(group, name) for group, name in named)
        if mode is not RunMode.RUN or not known or len(named) < len(overrides) or len(set(groups)) < len(groups):
            return compose(overrides, mode)
        changed = {each for group, name in named if alone(group, name) is None for each in changed_by(group, name)}
        config = pickle.loads(composed(*(f"{group}={name}" for group, name in named if group in changed)))
        with open_dict(config):
            for group, name in (each for each in named if each[0] not in changed):
                config[group] = alone(group, name)  # an assignment copies it
                config.hydra.runtime.choices[group] = name
        return config

    return shared
