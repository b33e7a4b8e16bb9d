"""Gives a method with the key ``like`` the settings, the grid and the tuned values of the method that it names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.core.checks import check_choice, reject_truth_value
from fedsim.core.errors import ConfigError
from fedsim.studies.definition.base_merge import LIKE, changed_method, without_like
from fedsim.studies.definition.sections import as_mapping, read_chosen, read_method
from fedsim.studies.definition.study import Method
from fedsim.studies.definition.tuned_values import TunedValues


def with_variants(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return a study without ``like`` and without its ``left_out`` methods, given the result of ``_on_base``.

    All bases are merged first, so that a variant follows later changes of its original. The original may be
    any method of the study or of its bases, including another variant or a method that is left out. A variant with the
    label of a base's method replaces that method completely.
    """
    written, left_out = as_mapping("methods", content.get("methods")), content.get("left_out", ())
    methods = {label: read_method(label, each) for label, each in written.items()}
    written = {label: each for label, each in written.items() if label not in left_out}
    chosen = TunedValues(read_chosen(content.get("chosen"), written), (), {})
    chains, layers = {}, {}
    for label in written:
        chains[label] = first, *variants = _chain(label, methods)
        for each in variants:
            written[label] = changed_method(first, each)
            first = read_method(label, written[label])
        if variants:
            layers[label] = [layer for each in chains[label] for layer in _layers(each, content, chosen)]
    changed = {"methods": written, "variant_layers": layers, "chosen": chosen.along(chains).chosen}
    if "tuned" in content:
        changed["tuned"] = content["tuned"].along(chains)
    return {**content, **changed}


def _chain(label: str, methods: Mapping[str, Method]) -> list[Method]:
    """Return a method after all those that it builds on."""
    labels = [label]
    while LIKE in (settings := methods[labels[-1]].settings):
        where = f"method {labels[-1]}: {LIKE}"
        reject_truth_value(where, settings[LIKE])
        if (name := str(settings[LIKE])) in labels:
            circle = " -> ".join([*labels, name])
            raise ConfigError(f"{where}={name}: the methods form a circle, {circle}; remove like from one of them")
        labels.append(check_choice(where, name, [each for each in methods if each not in labels] or methods))
    return [without_like(methods[each]) for each in reversed(labels)]


def _layers(method: Method, content: Mapping[str, Any], chosen: TunedValues) -> list[Mapping[str, Any]]:
    """Return a method's own settings in each file. One value stands for each key that it tunes."""
    *of_bases, own = content.get("method_layers", {}).get(method.label, [method.settings])
    of_grids = {key: values[0] for grid in method.grids for key, values in grid.items()}
    return [*of_bases, {**own, **of_grids, **chosen.of_method(method.label)}]
