"""Translates the configuration keys and choices of the first release."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from fedsim.core.checks import parse_scalar
from fedsim.core.errors import ConfigError
from fedsim.legacy.choices import PRESET_CHOICES, PRESETS, OldPreset
from fedsim.legacy.names import TODAY
from fedsim.legacy.table import ARGUMENTS, warn

_GROUP_BY_PACKAGE = {"client": "local", "devices": "availability", "strategies": "strategy"}

OLD_KEYS = {
    *(
        f"{_GROUP_BY_PACKAGE[path.partition('.')[0]]}.{old}"
        for path, renamed in ARGUMENTS.items()
        for old in renamed
        if path.partition(".")[0] in _GROUP_BY_PACKAGE and old != "sends" and "=" not in old
    ),
    *(f"strategy.{old}" for preset in PRESETS.values() for old in preset.keys if old != "server_lr"),
}
"""The keys that some choice had, and no longer has."""

Config = dict[str, Any]


def is_old_key(key: str, target: Any, strategy: Any) -> bool:
    """Return whether a key of ``OLD_KEYS`` was one of the class ``target``, or of the preset named ``strategy``."""
    group, _, name = key.partition(".")
    of_preset = PRESETS[strategy].keys if group == "strategy" and strategy in PRESETS else {}
    return name in ARGUMENTS.get(str(target).removeprefix("fedsim."), {}) or name in of_preset or target in TODAY


def todays_key(key: str, config: Mapping[str, Any], choices: Mapping[str, str]) -> str:
    """Return the key under which a translated configuration has the value of ``key``."""
    group, _, name = key.partition(".")
    section, preset = config.get(group), PRESETS.get(choices.get(group, ""))
    target = str(section.get("_target_")) if isinstance(section, Mapping) else ""
    new = {**ARGUMENTS.get(target.removeprefix("fedsim."), {}), **(preset.keys if preset else {})}.get(name)
    return key if new is None else new if "." in new else f"{group}.{new}"


def todays_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the overrides of one run without the old defaults of groups that its preset chooses today.

    For example, ``strategy=fedadam server=plain`` was FedAdam, and ``local=prox`` added its penalty to DFedSAM.
    """
    strategy, chosen = _preset_of(overrides)
    groups = [each.partition("=")[0] for each in chosen if each in PRESET_CHOICES]
    found: list[str] = []
    for each in overrides:
        if each in ("server=plain", "local=sgd", "local=prox") and each.partition("=")[0] in groups:
            penalty = ["local.prox=0.01"] if each == "local=prox" else []
            today = " ".join([f"strategy={strategy}", *(penalty or ["alone for the same run"])])
            warn(f"strategy={strategy} {each}", today)
            found = [*penalty, *found]  # first, so that a local.prox of the user takes precedence
        else:
            found.append(each)
    return found


def ignored_choices(overrides: Sequence[str]) -> Iterator[str]:
    """Yield a warning for a choice that :func:`todays_overrides` drops, with the overrides that do what it says."""
    strategy, chosen = _preset_of(overrides)
    given = {each.partition("=")[0]: each for each in overrides}
    for choice in PRESET_CHOICES.keys() & chosen:
        if (ignored := given.get(choice.partition("=")[0])) in ("server=plain", "local=sgd"):
            base = PRESETS[strategy].base.split(".")[1]
            kept = [given.get(each.partition("=")[0], each) for each in chosen if each.startswith("strategy.")]
            meant = " ".join([f"strategy={base}", *kept])
            yield f"{ignored}: has no effect, because strategy={strategy} keeps {choice}; for {ignored}, take {meant}"


def _preset_of(overrides: Sequence[str]) -> tuple[str, list[str]]:
    """Return the name of a run's strategy, and the overrides that it stands for if it is one of ``PRESETS``."""
    strategy = next((each.partition("=")[2] for each in reversed(overrides) if each.startswith("strategy=")), "")
    return strategy, PRESETS[strategy].overrides.split() if strategy in PRESETS else []


def translate(config: Config, choices: dict[str, Any], given: Collection[str] = ()) -> list[tuple[str, str]]:
    """Replace the old classes and keys of a configuration by today's, and return all pairs of old and new text.

    Args:
        config: the configuration as plain values. It is changed.
        choices: the name of the choice in each group. It is changed if an old key stands for another choice.
        given: the keys on the command line, which take precedence over those in files.

    Raises:
        ConfigError: if a setting is given under both names.
    """
    changes = []
    preset = PRESETS.get(str(choices.get("strategy")))
    for section in _sections(config).values():
        old = section["_target_"]
        if old in TODAY:
            section["_target_"] = TODAY[old]
            changes.append((old, TODAY[old]))
    if "strategy" in _sections(config):
        preset = _replace_class(config, choices, given) or preset
    for group, section in _sections(config).items():
        path = section["_target_"].removeprefix("fedsim.")
        renamed = dict(ARGUMENTS.get(path, {}))
        if preset is not None and path == preset.base:
            renamed |= preset.keys
            # Every FedAvg has this key, so it is the old one only if the user has set it.
            if section.get("server_lr", 1) == 1 and "strategy.server_lr" not in given:
                renamed.pop("server_lr", None)
        changes += _move_keys(config, choices, group, renamed, given)
    return changes


def _sections(config: Config) -> dict[str, Config]:
    return {
        group: section
        for group, section in config.items()
        if isinstance(section, dict) and isinstance(section.get("_target_"), str)
    }


def _replace_class(config: Config, choices: dict[str, Any], given: Collection[str]) -> OldPreset | None:
    """If the strategy has the old class of a preset, replace it by today's class and settings; return the preset."""
    section = config["strategy"]
    by_class = {f"fedsim.strategies._retired.{each.old_class}": each for each in PRESETS.values()}
    preset = by_class.get(section["_target_"])
    if preset is None:
        return None
    section["_target_"] = f"fedsim.{preset.base}"
    for override in preset.overrides.split():
        key, _, value = override.partition("=")
        group, _, name = key.partition(".")
        if not name:
            config[group]["_target_"], choices[group] = f"fedsim.{PRESET_CHOICES[override]}", value
        elif group == "strategy":
            section.setdefault(name, parse_scalar(value))
        elif key not in given:
            config[group][name] = parse_scalar(value)
    if preset.keys.get("server_lr") and "server_lr" in section:  # the old rate, even if it is 1
        config["server"]["lr"], section["server_lr"] = section["server_lr"], 1.0
    return preset


def _move_keys(
    config: Config, choices: dict[str, Any], group: str, renamed: Mapping[str, str], given: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Move the values of a group's old keys to today's keys, and yield each pair of old and new text."""
    section = config[group]
    for old, value in list(section.items()):
        if isinstance(value, str) and f"{old}={value}" in renamed:
            section[old] = renamed[f"{old}={value}"].partition("=")[2]
            yield f"{group}.{old}={value}", f"{group}.{old}={section[old]}"
        if old not in renamed or old == "sends":
            continue
        old_key, new_key = f"{group}.{old}", renamed[old] if "." in renamed[old] else f"{group}.{renamed[old]}"
        new_group, _, new = new_key.partition(".")
        if old_key in given and new_key in given:
            raise ConfigError(f"{old_key}={value}: is the old name of {new_key}; give {new_key} alone")
        if old == "server_lr":
            section[old] = 1.0
        else:
            del section[old]
        yield old_key, f"schedule=exponential {new_key}" if new_group == "schedule" else new_key
        if new_key in given or (new_group == "schedule" and value == 1):
            continue
        if new_group == "schedule":
            if choices.get("schedule") not in (None, "constant", "exponential"):
                raise ConfigError(f"{old_key}={value}: is a schedule, as is schedule={choices['schedule']}; give one")
            kept = {name: each for name, each in config.get("schedule", {}).items() if name == "warmup"}
            config["schedule"] = {"_target_": "fedsim.optimizers.ExponentialDecay", **kept}
            choices["schedule"] = "exponential"
        if new == "sampling" and value == ("online" if ".fedau." in section["_target_"] else "fixed"):
            value = None  # the strategy's default, so that the run has the same settings as one that leaves it out
        config[new_group][new] = value
