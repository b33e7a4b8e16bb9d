"""Leaves out the settings of the parts that a study's command line, scenarios or methods replace."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import yaml

from fedsim.configuration.choices import PARTS, default_name
from fedsim.configuration.compose import Composer
from fedsim.configuration.inheritance import ChosenParts, Layer, experiment_layers, left_out, merged
from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.runs.trust import distrusting
from fedsim.studies.definition.study import Method, Study
from fedsim.studies.definition.trust import REMEDY, WaryComposer, danger_of
from fedsim.studies.definition.values import value_text
from fedsim.sweeps.one_run.shared_settings import fit


def overrides_of(settings: Layer) -> list[str]:
    """Return merged settings in Hydra's grammar. Only an experiment can still have the key of a ``~key``."""
    inherited = _of_experiment(settings) if any(key.startswith("~") for key in settings) else {}
    kept = {key: value for key, value in settings.items() if not key.startswith("~") or key[1:] in inherited}
    return [key if key.startswith("~") else f"{key}={value_text(value)}" for key, value in kept.items()]


def _of_experiment(settings: Layer) -> dict[str, Any]:
    return merged(*experiment_layers(settings.get("experiment")))


def replaced_keys(
    study: Study,
    scenario: str,
    method: Method,
    settings: Layer,
    composer: Composer,
    rejected: Collection[str],
) -> dict[str, str]:
    """Return :func:`left_out` for the run of a method in a scenario, given all its ``settings``."""
    is_wary = isinstance(composer, WaryComposer)

    def parts_of(layer: Layer) -> ChosenParts:
        if is_wary:  # `check_names` has not seen the values that later layers have replaced
            layer = {key: each for key, each in layer.items() if settings.get(key) == each or not danger_of(key, each)}
        return composer.parts(overrides_of(layer))

    *bases, file, typed = study.layers
    of_scenario = study.scenarios[scenario].settings if scenario else {}
    *of_bases, own = study.layers_of(method)
    if "strategy" in settings:  # shared settings are written for the methods' strategies, and not for the default
        file = {"strategy": settings["strategy"], **file}
        if study.has_own_base:
            bases = [{"strategy": settings["strategy"]}, *bases]
    checked = {*(typed.keys() - of_scenario.keys() - merged(*of_bases).keys()), *study.vary, *own, *method.grid_keys}
    with distrusting(REMEDY) if is_wary else contextlib.nullcontext(), contextlib.suppress(ConfigError):
        new = composer.parts(overrides_of(settings))
        found = left_out([*bases, file, typed, of_scenario, *of_bases], new, parts_of, rejected)
        return {key: choice for key, choice in found.items() if key in settings and key not in checked}
    return {}  # the check of the run reports the error


def serves_replaced_method(case: Study, override: str, composer: Composer) -> bool:
    """Return whether a method that a study leaves out of its base, or changes, uses a shared setting in a case.

    The result is also True if such a method cannot be built, as when it needs code that is not trusted.
    """
    for method in case.replaced_methods:
        for point in method.points:
            own = {**method.settings, **point}
            try:
                if isinstance(composer, WaryComposer) and any(danger_of(*each) for each in own.items()):
                    return True
            except ConfigError:  # an unknown choice
                return True
            if override in fit(overrides_of(merged(case.settings, own)), composer).kept:
                return True
    return False


def checked_removals(study: Study) -> Study:
    """Return a study without each ``~key`` that has nothing more to remove, so that its file can be read again.

    Raises:
        ConfigError: if a ``~key`` has removed nothing.
    """
    scenarios = [each.settings for each in study.scenarios.values()]
    layers = [study.settings, *scenarios, *(each.settings for each in study.methods)]
    if not any(key.startswith("~") for layer in layers for key in layer):
        return study
    layers += [{"experiment": name} for name in study.vary.get("experiment", ())]
    experiments = list(map(_of_experiment, layers))

    def checked(where: str, own: Layer, earlier: Sequence[Layer], remaining: Sequence[Layer]) -> dict[str, Any]:
        known, left = (
            {key.lstrip("+") for layer in (*experiments, *each) for key in layer if not key.startswith("~")}
            for each in ([*earlier, *remaining], remaining)
        )
        for key in own:
            if key.startswith("~") and key[1:] not in known:
                is_later = any(key[1:] in layer for layer in layers)
                hint = "remove it in the methods or scenarios that have it" if is_later else suggest(key[1:], known)
                raise ConfigError(f"{where}{key}: is no inherited setting, {hint}")
        return {key: each for key, each in own.items() if not key.startswith("~") or key[1:] in left}

    methods = []
    for each in study.methods:
        earlier = [*study.layers, *study.layers_of(each)[:-1]]
        own = checked(f"method {each.label}: ", each.settings, earlier, [study.settings, *scenarios, study.vary])
        methods.append(replace(each, settings=own))
    of_scenarios = {
        label: replace(each, settings=checked(f"scenario {label}: ", each.settings, study.layers, [study.settings]))
        for label, each in study.scenarios.items()
    }
    settings = checked("", study.settings, study.layers, [])
    return replace(study, settings=settings, scenarios=of_scenarios, methods=methods)


def replaced_parts(study: Study, changes: Mapping[str, Any]) -> list[str]:
    """Return the overrides that give a study other parts, or another target, than its title was written for."""
    *bases, file, typed = study.layers
    before = merged(_of_experiment(file), *bases, file)
    keys = {"experiment", *PARTS, *(f"{group}._target_" for group in PARTS)}
    words = [
        key if key.startswith("~") else f"{key}={value}"
        for key, value in typed.items()
        if (name := key.lstrip("+~")) in keys and value != before.get(name, default_name(name))
    ]
    if "target" in changes and study.stated is not None and study.stated.targets != study.targets:
        words.append(f"target={value_text(changes['target'])}")
    return words


def unreached_line(study: Study, key: str, value: Any, methods: Sequence[Method], is_of_scenario: bool) -> str | None:
    """Return a warning if methods keep the value of a base or an included study in place of the user's shared one."""
    *_, file, typed = study.layers
    if study.is_included:
        is_users = key in typed and not is_of_scenario
    else:
        is_users = key in typed or key in file or is_of_scenario
    labels: dict[str, None] = {}
    for method in methods:
        *of_bases, of_file = study.layers_of(method)
        is_in_base = any(key in merged(*layers[:-1]) for layers in study.method_layers.values())
        is_inherited = is_in_base and key in merged(*of_bases) and key not in of_file and key not in method.grid_keys
        differs = key in method.grid_keys or method.settings.get(key, value) != value
        if is_users and differs and (study.is_included or is_inherited):
            labels[method.label] = None
    if not labels:
        return None
    example = yaml.safe_dump({next(iter(labels)): {key: value}}, default_flow_style=True, allow_unicode=True)
    where = "your study file"
    if study.is_included and study.name == "sites":  # it cannot be a base
        where = "the study's chosen.yaml"
    elif study.is_included:
        where = f"a study file with `base: {study.name}`"
    return (
        f"{key}={value_text(value)}: does not reach {', '.join(labels)}, because a method's own value takes "
        f"precedence; to change that value, write `methods: {' '.join(example.split())}` in {where}"
    )
