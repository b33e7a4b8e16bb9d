"""Keeps new settings from the nodes of earlier releases, which reject a key that they do not have.

Flower gives one run configuration to the server and all nodes. So a setting that an older node can do without travels
apart from the others, under the release that has added it, and each reader takes back those of its own release.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from importlib import import_module
from typing import Any, NamedTuple

from packaging.version import Version

from fedsim.core import __version__
from fedsim.core.introspection import argument_defaults, is_fedsim
from fedsim.core.torch_optimizers import TORCH_OPTIMIZER, is_switch, torch_optimizers, truth_of

__all__: list[str] = []

ANY = object()
"""The older value of a setting that has no effect at a node."""


class AddedSetting(NamedTuple):
    """The release that has added a setting, and the value that gives the behaviour of the releases before it."""

    release: str
    older: Any


ADDED = {
    "group": AddedSetting("0.6.0", ANY),
    "model.stem": AddedSetting("0.6.0", "cifar"),
    "partition.seed": AddedSetting("0.6.0", None),
    "problem.channels_last": AddedSetting("0.6.0", False),
    "problem.eval_batch_size": AddedSetting("0.11.0", None),
    "problem.evaluate_train": AddedSetting("0.9.0", ANY),
    "schedule.milestones": AddedSetting("0.6.0", None),
    "schedule.warmup": AddedSetting("0.9.0", 0),
    "strategy.eval_peers": AddedSetting("0.7.0", "always"),
    "strategy.mix_online_only": AddedSetting("0.7.0", False),
    "strategy.schedule_server_lr": AddedSetting("0.10.0", ANY),
    "topology.directed": AddedSetting("0.8.0", False),
    "topology.rows": AddedSetting("0.6.0", None),
}
"""The settings since 0.5.0, except in ``learner.SERVER_GROUPS``. ``test_older_nodes.py`` fails if one is missing."""


def set_apart(config: Mapping[str, Any], omitted: Collection[str]) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return a configuration without the settings that older nodes can do without, and these by release and key.

    ``omitted`` has the keys that were set apart before. It decides for a user's class that is not imported.
    """
    common = {key: dict(each) if isinstance(each, Mapping) else each for key, each in config.items()}
    apart: dict[str, dict[str, Any]] = {}
    for key, (release, older) in ADDED.items():
        group, _, name = key.rpartition(".")
        section = common.get(group, {}) if group else common
        if name not in section or older not in (ANY, section[name]):
            continue
        if group and older is not ANY:  # another class may have a setting of this name, with another default
            target = _class_of(section)
            if not (key in omitted if target is None else argument_defaults(target).get(name, older) == older):
                continue
        apart.setdefault(release, {})[key] = section.pop(name)
    for name in _switched_off_by_text(common.get("optimizer", {}), omitted):
        apart.setdefault("0.12.0", {})[f"optimizer.{name}"] = common["optimizer"][name]
        common["optimizer"][name] = False
    return common, apart


def _switched_off_by_text(section: Mapping[str, Any], omitted: Collection[str]) -> list[str]:
    """Return the switches of torch's optimizer with a text such as ``no``, which is true at a node of 0.11.0."""
    names = [name for name, value in section.items() if truth_of(value) is False]
    if not names or section.get("_target_") not in TORCH_OPTIMIZER:
        return []
    named = section["make"] if isinstance(section["make"], Mapping) else {"_target_": section["make"]}
    if make := torch_optimizers().get(named["_target_"]) or _class_of(named):
        return [name for name in names if is_switch(make, name)]
    return [name for name in names if f"optimizer.{name}" in omitted]


def take_back(config: dict[str, Any], apart: Mapping[str, Mapping[str, Any]]) -> tuple[str, ...]:
    """Put those settings of :func:`set_apart` that this release has into ``config``, and return their keys."""
    known = {key: apart[each][key] for each in apart if Version(each) <= Version(__version__) for key in apart[each]}
    for key, value in known.items():
        group, _, name = key.rpartition(".")
        section = config[group] if group else config
        if key not in ADDED or name not in section:
            section[name] = value
    return tuple(known)


def _class_of(section: Mapping[str, Any]) -> Any:
    """Return the class or function of a section; None if this would import a user's code."""
    module, _, name = str(section.get("_target_")).rpartition(".")
    return getattr(import_module(module) if is_fedsim(module) else sys.modules.get(module), name, None)
