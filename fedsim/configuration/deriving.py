"""Derives the settings of a run from those of another, without Hydra and OmegaConf.

Their overrides may differ only in numbers, such as the seed or a rate, and in the name of the run's folder.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from hydra.core.override_parser.types import Override, OverrideType
from omegaconf import DictConfig, OmegaConf

from fedsim.configuration.choices import GROUPS
from fedsim.configuration.overrides import sets_value
from fedsim.configuration.resolving import choice_names, resolved

SUBDIR = "hydra.sweep.subdir"


class Composed(NamedTuple):
    """The settings of one run.

    Attributes:
        values: the configuration as plain values, without the section ``hydra``.
        choices: the name of the choice in each group.
        overrides: the last override of each key.
        subdir: the setting ``hydra.sweep.subdir``, whose references are not resolved.
        needs_job: whether some settings take effect only in a job of Hydra, such as callbacks and resolvers.
        config: returns the configuration with the section ``hydra``. It reads no file.
    """

    values: dict[str, Any]
    choices: dict[str, str]
    overrides: list[str]
    subdir: str
    needs_job: bool
    config: Callable[[], DictConfig]


def key_without_numbers(overrides: Sequence[Override]) -> tuple[str, ...]:
    """Return a key that is equal for overrides that differ only in numbers and in the name of the folder."""
    key = []
    for each in overrides:
        value_type = type(each.value())
        may_vary = value_type in (int, float) or each.key_or_group == SUBDIR
        if may_vary and each.type is OverrideType.CHANGE and sets_value(each):
            key.append(f"{each.key_or_group}: {value_type.__name__}")
        else:
            key.append(str(each.input_line))
    return tuple(key)


class FullComposition:
    """The settings of a run that was composed in full, from which those of others are derived.

    Args:
        config: its configuration, including the section ``hydra``.
        overrides: its overrides, with those that its choices add.
        warnings: those of its composition.

    Raises:
        ConfigError: if a value is missing or cannot be resolved.
    """

    def __init__(self, config: DictConfig, overrides: Sequence[Override], warnings: Sequence[str]) -> None:
        self._overrides, self.warnings = overrides, warnings
        self._values = resolved(config)
        self.choices = choice_names(config.hydra)
        self.pickled = pickle.dumps(config)
        unresolved: Any = OmegaConf.to_container(config)
        hydra = unresolved.pop("hydra")
        self._unresolved = unresolved
        self.subdir = str(hydra["sweep"]["subdir"])
        text = str(self._unresolved)
        self._referred = re.findall(r"\$\{(\w[\w.]*)\}", text)
        # Resolvers may read anything, also the clock. Relative and nested references are rare, and count as such.
        self._has_resolvers = text.count("${") > len(self._referred)
        hooks = hydra["callbacks"], hydra["job"]["env_set"], hydra["job"]["chdir"], hydra["output_subdir"]
        has_logging = hydra["verbose"] or (hydra["job_logging"] or {}).get("root", True)
        self.needs_job = bool(self._has_resolvers or any(hooks) or has_logging)

    def changes(self, overrides: Sequence[Override]) -> dict[str, Any] | None:
        """Return the values in which another run differs, by key; None if they may affect further settings.

        Its overrides must have the same :func:`key_without_numbers`.
        """
        if self._has_resolvers:
            return None
        changes = {}
        for own, other in zip(self._overrides, overrides, strict=True):
            if own.input_line != other.input_line:
                if not self._is_independent(own):
                    return None
                changes[other.key_or_group] = other.value()
        return changes

    def values(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        """Return the plain values of a run, given its :meth:`changes`."""
        values: dict[str, Any] = pickle.loads(pickle.dumps(self._values))  # ten times as fast as deepcopy
        for key, value in changes.items():
            if key != SUBDIR:
                _section(values, key)[key.rpartition(".")[2]] = value
        return values

    def _is_independent(self, override: Override) -> bool:
        """Return whether an override has set its key to its value, which no other override or reference touches."""
        key = override.key_or_group
        used = [*self._referred, *(each.key_or_group for each in self._overrides if each.key_or_group not in GROUPS)]
        if sum(f"{key}.".startswith(f"{each}.") for each in used) > 1:
            return False
        stored = (_section(each, key).get(key.rpartition(".")[2]) for each in (self._unresolved, self._values))
        return key == SUBDIR or all(repr(each) == repr(override.value()) for each in stored)


def _section(values: Any, key: str) -> dict[str, Any]:
    """Return the mapping that has a dotted key; an empty one if the key leads through a list or a reference."""
    for name in key.split(".")[:-1]:
        values = values.get(name)
        if not isinstance(values, dict):
            return {}
    section: dict[str, Any] = values
    return section
