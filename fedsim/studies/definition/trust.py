"""Rejects code that a study file names, because the file, and the files beside it, may come from another person."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig
from typing_extensions import override

from fedsim.configuration.choices import CONFIG_FOLDER, EXECUTION, GROUPS, choices, is_extra_choice
from fedsim.configuration.compose import Composer
from fedsim.configuration.deriving import Composed
from fedsim.configuration.resolving import resolved
from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.runs.parts import sections
from fedsim.runs.trust import distrusting, foreign_code
from fedsim.studies.definition.study import Study

REMEDY = "if you trust this study, add --trust (in Python trust=True)"


def check_names(study: Study, given: Mapping[str, Any]) -> None:
    """Reject settings that would import code or read the environment while configurations are composed.

    Args:
        study: the study.
        given: the settings from the command line, which are the user's own.

    Raises:
        ConfigError: naming the setting.
    """
    _check((key, value) for key, value in study.settings.items() if key not in given)
    if "scenarios" not in given:
        for label, scenario in study.scenarios.items():
            _check(scenario.settings.items(), f"scenario {label}: ")
    if "vary" not in given:
        for key, values in study.vary.items():
            _check(((key, each) for each in values if key not in given), "vary: ")
    for methods in study.chosen.values():
        _check((pair for values in methods.values() for pair in values.items()), "chosen: ")
    for method in study.methods:
        with method.named_in_errors():
            _check(method.settings.items())
            _check((key, each) for grid in method.grids for key, values in grid.items() for each in values)


def _check(settings: Iterable[tuple[str, Any]], where: str = "") -> None:
    for key, value in settings:
        if reason := danger_of(key, value):
            raise ConfigError(f"{where}{key}={value}: {reason}; {REMEDY}")


def danger_of(key: str, value: Any) -> str | None:
    """Return why a setting from a file needs trust; None if it is harmless."""
    key = key.lstrip("+")
    if key.partition(".")[0] in EXECUTION:
        return "may reach other machines or folders, and belongs on the command line"
    if "${" in str(value):
        return "may call a resolver"
    if "_target_" in key or any("_target_" in str(name) for _, section in sections(value) for name in section):
        return "names code"
    if key in GROUPS and value is not None:
        if is_extra_choice(key, str(value)):
            return "is your own code, which the file of the base could use"
        files = choices(key, Path.cwd())
        if key == "experiment" and str(value).endswith((".yaml", ".yml")):
            return "is a file, which may name code"
        if not (file := files[check_choice(key, value, files)]).is_relative_to(CONFIG_FOLDER):
            return f"is the file {file}, which may name code"
    return None


class WaryComposer(Composer):
    """Rejects a configuration whose parts would run code that is not part of fedsim, before any of it is imported."""

    @override
    def __call__(self, overrides: Sequence[str]) -> DictConfig:
        with distrusting(REMEDY):
            config = super().__call__(overrides)
        _reject_foreign(resolved(config))
        return config

    @override
    def settings(self, overrides: Sequence[str], number: int | None = None) -> Composed:
        with distrusting(REMEDY):
            composed = super().settings(overrides, number)
        _reject_foreign(composed.values)
        return composed


def _reject_foreign(config: Mapping[str, Any]) -> None:
    if code := foreign_code(config):
        raise ConfigError(f"its {code}; {REMEDY}")
