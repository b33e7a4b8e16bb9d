"""Merges the content of a study with that of its ``base``."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from fedsim.configuration.included_studies import included_studies
from fedsim.configuration.inheritance import merged
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.studies.definition import sections
from fedsim.studies.definition.sections import IMPORT_KEYS, LIMITS, as_mapping
from fedsim.studies.definition.study import STUDY_KEYS, Grid, Method, TunedBase
from fedsim.studies.definition.tuned_values import TunedValues
from fedsim.studies.definition.values import plain

LIKE = "like"
"""The key by which a method names the one of which it is a variant."""


def check_base(content: Mapping[str, Any]) -> None:
    """Check the keys, settings and methods of a base. It may lack what other studies add, such as the budget."""
    on_base({"base": plain(content)})


def on_base(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return a study together with its ``base``, which is the content of a study, an included one's name, or None.

    Shared settings and those of each method are replaced one by one, and most other keys as a whole. The result also
    has ``layers``, ``method_layers`` and ``replaced_methods`` for :class:`Study`, and may have the base's ``tuned``
    values and their ``criterion``. Its methods still include those that are ``left_out``, which variants may name.

    The ``title`` is not inherited. A new ``vary`` replaces the values and grids that the base's methods have for its
    setting, unless the base is an included study. A method keeps its value if the study states it again, and a
    reference line always keeps its own.
    """
    content = as_mapping("study", content, (*STUDY_KEYS, "base", *IMPORT_KEYS))
    name, settings = content.pop("base", None), sections.flat_settings("settings", content.get("settings"))
    if name is None:
        return content | {"layers": [{}, settings]}
    base = on_base(name if isinstance(name, Mapping) else _included(name))
    vary, old_vary = sections.read_vary(content.get("vary"), {}), sections.read_vary(base.get("vary"), {})
    scenarios = {
        label: sections.read_labelled(f"scenario {label}", label, each, "partition.alpha: 0.1")
        for label, each in as_mapping("scenarios", base.get("scenarios")).items()
    }
    base |= {"title": None, "scenarios": scenarios, "layers": [*base["layers"], settings]}
    if "chosen" in base:
        methods = sections.read_methods(base.get("methods"))
        values = TunedValues(sections.read_chosen(base["chosen"], methods), list(scenarios), old_vary)
        base["tuned_base"] = TunedBase({label: without_like(each) for label, each in methods.items()}, values.in_case)
        base["tuning"] = tuning = as_mapping("tuning", base.get("tuning"))
        base["criterion"] = {key: tuning.pop(key) for key in tuning.keys() & {"by", "metric"}}
    if "chosen" in base or "chosen" in content or "tuned" not in base:
        chosen = sections.read_chosen(base.pop("chosen", None), as_mapping("methods", base.get("methods")))
        base["tuned"] = TunedValues({} if "chosen" in content else chosen, list(scenarios), old_vary)
    if content.get("budget") is not None or vary.keys() & LIMITS:
        for section in (base, *scenarios.values()):
            section.pop("budget", None)
    varied = set[str]()
    if isinstance(name, Mapping):  # the cases and labels of an included base are kept or replaced as a whole
        varied = vary.keys() - old_vary.keys()
        _narrow_cases(base, content, old_vary, settings)
        _merge_labels(base, content)
        base["varied_by_base"] = old_vary
    _merge_methods(base, as_mapping("methods", content.pop("methods", None)), varied)
    if "seeds" in base and isinstance(taken := as_mapping("tuning", content.get("tuning")).get("seeds"), list):
        base["seeds"] = [each for each in sections.read_seeds("seeds", base["seeds"]) if each not in taken]
    return base | content


def _included(name: Any) -> dict[str, Any]:
    if name == "sites":
        raise ConfigError("base=sites: that study depends on your data; run it, then take base: runs/sites/chosen.yaml")
    files = included_studies()
    return read_settings(files[check_choice("base", str(name), [each for each in files if each != "sites"])])


def _narrow_cases(base: dict[str, Any], content: dict[str, Any], vary: Grid, settings: Mapping[str, Any]) -> None:
    """Leave out the scenarios of a base that a study sets to null, and its ``vary`` if the study fixes that setting."""
    if vary.keys() & {*settings, *as_mapping("budget", content.get("budget"))}:
        del base["vary"]
    scenarios = as_mapping("scenarios", content.get("scenarios"))
    if base["scenarios"] and None in scenarios.values():
        for label in [label for label, each in scenarios.items() if each is None]:
            check_choice("scenarios: the label to leave out", label, base["scenarios"])
        content["scenarios"] = {key: each for key, each in (base["scenarios"] | scenarios).items() if each is not None}


def _merge_labels(base: dict[str, Any], content: dict[str, Any]) -> None:
    """Keep the labels of a base in a study that has a ``figure`` of its own."""
    base["inherited_labels"] = labels = sections.read_figure(base.get("figure")).get("labels", {})
    if labels and (figure := sections.read_figure(content.get("figure"))):
        content["figure"] = figure | {"labels": labels | figure.get("labels", {})}


def _merge_methods(base: dict[str, Any], changes: Mapping[str, Any], varied: Collection[str]) -> None:
    """Change the methods of a base, and what refers to them. They lose their own values of the ``varied`` keys."""
    before = sections.read_methods(base.get("methods"))
    methods, layers, tuned = {}, {}, base["tuned"]
    gone = base.get("left_out", set())
    for label, value in ({label: {} for label in before} | dict(changes)).items():
        old, new, values = (
            before.get(label, Method(label, {}, {})),
            sections.read_method(label, value),
            tuned.of_method(label),
        )
        if label in before and label in changes:
            replaced = replace(old, settings={**old.settings, **values})
            base.setdefault("replaced_methods", []).append(without_like(replaced))
        first, *later = base.get("method_layers", {}).get(label, [without_like(old).settings])
        layers[label] = [{**first, **values}, *later, without_like(new).settings]
        if value is None:
            gone.add(check_choice("methods: the label to leave out", label, [one for one in before if one not in gone]))
        elif LIKE in new.settings or (label in gone and label in changes):  # the label stands for a new method
            old, layers[label], tuned = Method(label, {}, {}), [{}, layers[label][-1]], tuned.without(label, values)
            gone.discard(label)
        # The rounds of a reference line are epochs, so it keeps its own values.
        freed = () if old.epochs else varied
        settings = {key: each for key, each in old.settings.items() if key not in freed}
        methods[label] = changed_method(replace(old, settings=settings, grid=old.grid_without(freed)), new)
        tuned = tuned.without(label, [*freed, *new.settings, *new.grid_keys])
    if str(base.get("baseline")) in gone:
        del base["baseline"]
    base |= {"methods": methods, "method_layers": layers, "tuned": tuned, "left_out": gone}


def without_like(method: Method) -> Method:
    """Return a method with only the settings of runs."""
    return replace(method, settings={key: each for key, each in method.settings.items() if key != LIKE})


def changed_method(old: Method, new: Method) -> dict[str, Any]:
    """Return a method as in a file. A new grid replaces an old value of its setting, and a new value an old grid."""
    settings = {key: each for key, each in old.settings.items() if not all(key in grid for grid in new.grids)}
    kept = replace(old, grid=old.grid_without([key.removeprefix("~") for key in new.settings]))
    grids = [{**inherited, **grid} for inherited in kept.grids for grid in new.grids]
    return {**merged(settings, new.settings), "grid": grids, "epochs": new.epochs or old.epochs}
