"""Translates the runs that the first release has stored (format 0) to format 1. No class is imported for this."""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from fedsim.legacy.settings import Config, translate
from fedsim.legacy.table import ADDED_GROUPS, ATTRIBUTES, PRESETS, TODAY

_EXECUTION_KEYS = ("out", "overwrite", "pool", "checkpoint", "tracker")


def is_format_0(manifest: Mapping[str, Any]) -> bool:
    """Return whether a manifest or an identity without a number of its format is one of the first release."""
    return manifest.get("fedsim") == "0.1.0" and "instruction_set" in manifest and "data_path" not in manifest


def from_format_0(config: Mapping[str, Any], manifest: Mapping[str, Any]) -> tuple[Config, dict[str, Any]]:
    """Return the configuration and the manifest of a run with the keys of format 1.

    The manifest gets the entry ``translated_from: 0``. Its ``config_sha256`` is None if the stored one is right, and
    has to be computed anew. A configuration that cannot be translated, because it is damaged, is returned as it is.
    """
    new, choices = copy.deepcopy(dict(config)), copy.copy(manifest.get("choices"))
    settings = {key: value for key, value in config.items() if key not in _EXECUTION_KEYS}
    try:
        sha256 = hashlib.sha256(yaml.safe_dump(settings, sort_keys=True).encode()).hexdigest()
        if "stop" in new:
            _from_python(new)
        else:
            _from_command_line(new, choices)
    except (AttributeError, LookupError, TypeError, ValueError):
        return dict(config), {**manifest, "translated_from": 0}
    data = new.get("data") or new["problem"].get("data")
    changes = {"choices": choices, "data_path": data.get("path") if isinstance(data, Mapping) else None}
    if sha256 == manifest.get("config_sha256"):
        changes["config_sha256"] = None
    return new, {**manifest, **changes, "translated_from": 0}


def _from_command_line(config: Config, choices: Any) -> None:
    """Translate the configuration and the choices of a run that was started on the command line."""
    for group, (name, section) in ADDED_GROUPS.items():
        config[group], choices[group] = dict(section), name
    config["initial"] = None
    strategy = config["strategy"]
    old_class, weighting = strategy["_target_"].rpartition(".")[2], strategy.get("weighting")
    cohort_is_round = strategy.get("selection") != "online"
    translate(config, choices)
    preset = PRESETS.get(choices.get("strategy"))
    if preset is not None and preset.old_class == old_class:
        choices["preset"] = preset.overrides
    _translate_meanings(config, strategy, weighting)
    if not cohort_is_round:
        _count_updates(config, config)


def _translate_meanings(config: Config, strategy: Config, weighting: Any) -> None:
    """FedBuff's weights were unbiased unless they were ``equal``."""
    if strategy["_target_"] == "fedsim.strategies.fedbuff.FedBuff":
        strategy["unbiased"] = weighting != "equal"


def _count_updates(config: Config, limits: Config) -> None:
    """Replace the limit of rounds by one of updates, for a server that asks all clients.

    A round was ``cohort`` updates. Today it is a round of the server, in which all clients may take part.
    """
    is_same = config["cohort"] >= config["clients"] and config["availability"]["_target_"].endswith(".Always")
    if limits["rounds"] is not None and not is_same:
        updates = limits["rounds"] * min(config["cohort"], config["clients"])
        limits["rounds"], limits["updates"] = None, min(updates, limits["updates"] or updates)


def _from_python(config: Config) -> None:
    """Translate the configuration of a run that was started in Python, which has the attributes of all objects."""
    strategy = config["strategy"]
    weighting, round = strategy.get("weighting"), strategy.get("round")
    for section in list(_sections(config)):
        section["_target_"] = target = TODAY.get(section["_target_"], section["_target_"])
        for old, new in ATTRIBUTES.get(target.rpartition(".")[2] if target.startswith("fedsim.") else "", {}).items():
            if old in section:
                value = section.pop(old)
                section |= {new: value} if new else {}
    for name in ("clients", "layout", "spread", "classes"):  # what problems compute when they are prepared
        if name != "spread" or isinstance(config["problem"].get(name), Mapping):
            config["problem"].pop(name, None)
    # The keys are those of the command line, but the sections are in other places.
    for rule in config["local"].values():
        rule |= {name: dict(ADDED_GROUPS[name][1]) for name in ("optimizer", "schedule")}
        if (factor := rule.pop("lr_decay", 1)) != 1:
            rule["schedule"] = {"_target_": "fedsim.optimizers.ExponentialDecay", "factor": factor}
        rule |= {new: rule.pop(old) for old, new in (("keep", "keep_model"), ("sends", "uploads")) if old in rule}
        rule.pop("gradient", None)
    parts = {"strategy": strategy, "availability": config["availability"], "local": {}, "round": {}}
    parts["server"] = strategy.get("server", {})
    has_round = isinstance(round, dict) and round.get("_target_") == "fedsim.strategy.Round"
    if has_round:
        parts["round"] = strategy["round"] = {**ADDED_GROUPS["round"][1], **round}
        strategy["sampling"] = sampling = parts["round"].pop("selection")
    translate(parts, {})
    _translate_meanings(config, strategy, weighting)
    if has_round:
        default = "online" if ".fedau." in strategy["_target_"] else "fixed"
        parts["round"]["sampling"] = None if sampling == default else sampling
        if sampling == "online":
            _count_updates(config, config["stop"])
    strategy["aggregator"] = dict(ADDED_GROUPS["aggregator"][1])
    config |= {group: dict(ADDED_GROUPS[group][1]) for group in ("selection", "compression", "attack", "privacy")}
    config["initial"] = None


def _sections(value: Any) -> Iterator[Config]:
    """Yield all mappings with a ``_target_`` within a value."""
    if isinstance(value, dict):
        if isinstance(value.get("_target_"), str):
            yield value
        for each in value.values():
            yield from _sections(each)


def successor(path: Path) -> Path:
    """Return the folder in which a stopped run of format 0 is computed again."""
    folder = path if path.name not in ("", "..") else path.resolve()
    return folder.with_name(f"{folder.name}_recomputed")
