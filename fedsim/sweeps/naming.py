"""The names of the folders of a sweep's members."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.choices import GROUPS
from fedsim.core.errors import FedsimError
from fedsim.runs import load
from fedsim.runs.added_settings import Completer
from fedsim.runs.identity import (
    config_sha256,
    data_path,
    implied_by,
)
from fedsim.runs.loading import MARKER
from fedsim.runs.recompute import must_recompute, successor

if TYPE_CHECKING:
    pass

LONGEST_NAME = 150
"""The longest name of a member's folder (characters)."""


def member_name(*keys: str, _root_: DictConfig) -> str:
    """Return a name for a member's folder, such as ``fedbuff_mode-fast_seed1``.

    The name contains the member's values of ``keys``. Choices such as ``strategy=fedbuff`` appear without their key,
    and a hyphen separates a key from a word. Yaml files call this function as ``${member_name:strategy,seed}``.
    """
    words = []  # joined by underscores
    overrides: Any = OmegaConf.to_container(_root_.hydra.overrides.task)
    for key, _, value in (each.partition("=") for each in overrides):
        if key in keys:
            short_key = "" if key in GROUPS else key.rpartition(".")[2]
            separator = "-" if short_key and not value[:1].isdigit() else ""
            words.append(f"{short_key}{separator}{value}")
    # There is no "=" in a name, because pandas would read a folder `key=value` as a partition of a table.
    name = "".join(each if each.isalnum() or each in "._-+," else "-" for each in "_".join(words))[:LONGEST_NAME]
    return name or str(_root_.hydra.job.num)


OmegaConf.register_new_resolver("member_name", member_name, replace=True)


MemberKey = tuple[str, str | None, str | None]
"""Identifies a member by the hash of its settings, the path of its data, and the name of its strategy.

The path is not part of the hash. The name is necessary, because a preset and another strategy can have equal settings.
"""


def member_key(config: Mapping[str, Any], choices: Mapping[str, str]) -> MemberKey:
    """Return the key of a member.

    Args:
        config: settings of the member as plain values.
        choices: the name of the choice in each group, such as ``{"strategy": "fedavg"}``.
    """
    return config_sha256(config), data_path(config), choices.get("strategy")


def existing_names(folder: Path, configs: Iterable[Mapping[str, Any]] = ()) -> dict[MemberKey, str]:
    """Return the names of the runs in the folder of a sweep.

    A member keeps its name if the sweep is started again with other varying keys, which would lead to another name.

    Args:
        folder: folder of the sweep.
        configs: settings of the members. Runs that are older than some of these settings are found, too.
    """
    names: dict[MemberKey, str] = {}
    markers = sorted(folder.glob(f"*/{MARKER}"))
    complete = Completer((each, implied_by(each)) for each in configs if markers)
    for marker in markers:
        with contextlib.suppress(FedsimError, LookupError, TypeError, AttributeError):  # a run that cannot be read
            run = load(marker.parent)
            manifest = run.manifest
            home = successor(marker.parent) if must_recompute(marker.parent) else marker.parent
            for sha256 in (manifest["config_sha256"], config_sha256(complete(run.config, manifest))):
                names.setdefault((sha256, manifest["data_path"], manifest["choices"].get("strategy")), home.name)
    return names
