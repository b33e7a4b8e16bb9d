"""Prepares the configuration of a stored run for :class:`~fedsim.configuration.assemble.Assembly`.

Building a configuration imports and calls the code that it names. Unless the user trusts the run, call
:func:`reject_foreign_code` before anything else.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.configuration.choices import CONFIG_FOLDER, EXECUTION, PROVIDED
from fedsim.configuration.constructors import defaults, locate, parameters
from fedsim.core.errors import ConfigError
from fedsim.legacy.table import CHOICES as OLD_CHOICES
from fedsim.runs.added_settings import old_behaviour
from fedsim.runs.migrations import OLD_BEHAVIOUR
from fedsim.runs.parts import PARTS, named_code, sections
from fedsim.runs.stored_names import RELEASED

RUNS_ANY_CODE = {"fedsim.flower.simulated.FlowerApp"}
"""The choices that run the code of a folder that their settings name."""

ARITHMETIC = ("fedsim.aggregation", "fedsim.communication.compression", "fedsim.problems.losses")
"""Modules whose classes and functions only compute. Like the choices, they may be settings of any run."""


def reject_foreign_code(path: Path, config: Mapping[str, Any]) -> None:
    """Reject the configuration of the run in ``path`` if it names code, at any depth, that is not part of fedsim.

    Nothing is imported. The groups in ``EXECUTION`` are not checked, and must be replaced.

    Raises:
        ConfigError: naming the key and the code.
    """
    choices = {group: _classes_of(group) for group in PARTS}
    choices["partition"] |= {f"fedsim.{each}" for each in OLD_CHOICES.values()}
    nested = {f"{module}.{name}" for module in ARITHMETIC for name in RELEASED[module].split()}.union(*choices.values())
    for key, section in sections(config):
        if section.get("trust_remote_code", False) is not False:
            raise ConfigError(
                f"{path}: was started by another user or in another folder, and its {key}.trust_remote_code runs the "
                f"code of {section.get('name')}; if you trust this code, add --trust"
            )
    for key, dotted in named_code(config):
        if dotted not in choices.get(key, nested):
            raise ConfigError(
                f"{path}: was started by another user or in another folder, and its {key} is not part of fedsim "
                f"({dotted}); if you trust this code, add --trust"
            )


def _classes_of(group: str) -> set[str]:
    """Return the classes of fedsim's choices in a group."""
    files = "\n".join(path.read_text() for path in (CONFIG_FOLDER / group).glob("*.yaml"))
    return set(re.findall(r"^_target_: (\S+)", files, re.M)) - RUNS_ANY_CODE


def completed(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored configuration with the settings that were added since, at the values of the old behaviour.

    This imports the classes that the configuration names.

    Raises:
        ConfigError: if a class cannot be imported.
    """
    result = copy.deepcopy(
        {**config, **{key: each for key, each in OLD_BEHAVIOUR.get("", {}).items() if key not in config}}
    )
    for key, section in list(sections({group: result.get(group) for group in (*PARTS, *EXECUTION)})):
        if "_target_" in section:
            dotted, target_key = str(section["_target_"]), f"{key}._target_"
            # Hydra has completed the sections of groups with defaults, but not the sections within them.
            added = {} if "." in key else defaults(dotted, target_key, PROVIDED.get(key, ()))
            accepted = parameters(dotted, target_key)
            added |= {
                name: each for name, each in old_behaviour(locate(dotted, target_key)).items() if name in accepted
            }
            section.update({name: each for name, each in added.items() if name not in section and each != "???"})
    return result
