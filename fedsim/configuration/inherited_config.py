"""Applies the decisions of :mod:`~fedsim.configuration.inheritance` to the configuration of an experiment."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hydra.core.override_parser.types import Override
from omegaconf import DictConfig, OmegaConf, open_dict

from fedsim.configuration.choices import (
    GROUPS,
    default_name,
    default_settings,
)
from fedsim.configuration.inheritance import (
    ChosenParts,
    Layer,
    choice_settings,
    experiment_layers,
    left_out,
    left_out_line,
    merged,
)
from fedsim.configuration.overrides import (
    parse,
    sets_value,
)
from fedsim.configuration.resolving import choice_names
from fedsim.core.messages.shell import quoted

Choose = Callable[[Sequence[Override]], tuple[DictConfig, list[Override]]]
"""Returns the configuration before values are set, and the overrides with those that the choices add."""

Compose = Callable[[Sequence[str]], DictConfig]
"""Returns the whole configuration for some overrides."""


def with_inherited(
    given: Sequence[Override], choose: Choose, compose: Compose
) -> tuple[DictConfig, list[Override], list[str]]:
    """Return ``choose(given)`` without the experiment's settings of replaced parts, and lines that name these."""
    typed = {each.key_or_group: each.value() for each in given}
    if not (layers := experiment_layers(typed.get("experiment"))):
        return *choose(given), []
    config, parsed = _with_removals(given, layers, choose, compose)

    def parts_of(layer: Layer) -> ChosenParts:
        return ChosenParts.of(choose(parse([f"experiment={quoted(layer['experiment'])}"]))[0], {})

    values, by_choice = merged(*layers), dict[str, list[str]]()
    by_hydra = {each.key_or_group for each in given if not sets_value(each)}
    new = ChosenParts.of(config, typed)
    for key, choice in left_out(layers, new, parts_of).items():
        group, *names = key.split(".")
        is_whole = not choice.startswith(f"{group}=")  # as `data` is for problem=quadratic
        if key in by_hydra or (is_whole and any(each.partition(".")[0] == group for each in by_hydra)):
            continue
        by_choice.setdefault(choice, []).append(f"{key}={values[key]}")
        with open_dict(config):
            if is_whole:
                config[group], config.hydra.runtime.choices[group] = default_settings(group), default_name(group)
            elif names[0] in (own := choice_settings(group, new.names[group])):
                config[group][names[0]] = own[names[0]]
            elif names[0] in config[group].keys():  # noqa: SIM118  `in` is false for "???"
                del config[group][names[0]]
    return config, parsed, [left_out_line(words, [choice]) for choice, words in by_choice.items()]


def _with_removals(
    given: Sequence[Override], layers: Sequence[Layer], choose: Choose, compose: Compose
) -> tuple[DictConfig, list[Override]]:
    """Return ``choose(given)``, where the ``~key`` of an experiment's setting has the default of the chosen parts."""
    typed, inherited = {each.key_or_group: each.value() for each in given}, merged(*layers)
    given = [*parse([key for key in inherited if key.startswith("~") and key[1:] not in typed]), *given]
    removed = [each.key_or_group for each in given if each.is_delete()]
    if not removed:
        return choose(given)
    # Hydra would only delete the key, and with it the value of a preset, such as FedProx's `local.prox`.
    settings = inherited | typed
    plain = compose(_remaining_choices(settings, removed))
    plain.rounds = "auto"  # its number depends on the other limits
    if "lr" in plain.local:  # and this one on the settings of the method
        plain.local.lr = choose(parse(_remaining_choices(settings, removed)))[0].local.lr
    groups = {key: name for key, name in choice_names(plain.hydra).items() if key in removed}
    others = [each for each in given if each.key_or_group not in groups]
    config, parsed = choose([*parse([f"{key}={name}" for key, name in groups.items()]), *others])
    for key in removed:
        if key not in groups:
            _restore_default(config, key, plain, layers, settings)
    return config, parsed


def _remaining_choices(settings: Layer, removed: Sequence[str]) -> list[str]:
    """Return the overrides that choose the parts, without the experiment and the ``removed`` groups."""
    return [
        f"{key}={quoted(name)}"
        for key, name in settings.items()
        if key in GROUPS and key != "experiment" and isinstance(name, str) and key not in removed
    ]


def _restore_default(config: DictConfig, key: str, plain: DictConfig, layers: Sequence[Layer], settings: Layer) -> None:
    """Give an inherited key the value that it has in ``plain``, the configuration without the experiment."""
    parent, _, name = key.rpartition(".")
    own, default = (OmegaConf.select(each, parent) for each in (config, plain))
    is_inherited = not parent or any(key in layer for layer in layers)
    if not (is_inherited and OmegaConf.is_dict(own) and OmegaConf.is_dict(default)):
        return
    values = dict(default.items_ex(resolve=False))
    target = settings.get(f"{parent}._target_") or values.get("_target_")
    if name in values and target == values.get("_target_"):  # another class has its own defaults
        with open_dict(own):
            own[name] = values[name]
