"""The text of ``chosen.yaml``: a study that has only the settings and the code of its chosen values."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedsim.core.disk.files import yaml_text
from fedsim.studies.definition.imports import imports_of
from fedsim.studies.definition.study import Method, Study
from fedsim.studies.definition.values import value_text
from fedsim.studies.planning.plan import Plan
from fedsim.studies.planning.replacements import overrides_of

Chosen = Mapping[str, Mapping[str, Any]]
"""The type of :attr:`StudyResult.chosen`."""


def chosen_text(study: Study, plan: Plan, chosen: Chosen) -> str:
    """Return the text of the file. Call this while the names of the study's classes are valid."""
    content = _narrowed(study, plan, chosen).with_values(chosen, [case.label for case, _ in plan.cases])
    content.setdefault("chosen", {})  # marks the values as tuned, also in a copy with another name
    imports, missing = imports_of(content)
    lines = [f"# {each}\n" for each in missing]
    if missing:
        lines.insert(0, "# This study does not run as it is, because a script or notebook has defined the following.\n")
    return "".join(lines) + yaml_text(imports | content)


def _narrowed(study: Study, plan: Plan, chosen: Chosen) -> Study:
    """Return a study without the settings that only other combinations or left-out methods use, which it rejects."""
    by_case = {case: dict(values) for case, values in study.chosen.items()}
    methods = []
    for method in study.methods:
        unused = {each.case: _unused([each], plan, chosen) for each in plan.methods if each.label == method.label}
        common = _without(method.settings, set[str]().union(*unused.values()))
        methods.append(replace(method, settings=common))
        for case, overrides in unused.items():
            if own := {key: each for key, each in _without(method.settings, overrides).items() if key not in common}:
                of_case = by_case.setdefault(case, {})
                of_case[method.label] = {**own, **of_case.get(method.label, {})}
    scenarios = {}
    for label, scenario in study.scenarios.items():
        cases = {case.label for case, _ in plan.cases if case.scenario == label}
        overrides = _unused([each for each in plan.methods if each.case in cases], plan, chosen)
        scenarios[label] = replace(scenario, settings=_without(scenario.settings, overrides))
    settings = _without(study.settings, _unused(plan.methods, plan, chosen))
    return replace(study, settings=settings, methods=methods, scenarios=scenarios, chosen=by_case)


def _unused(methods: Sequence[Method], plan: Plan, chosen: Chosen) -> set[str]:
    """Return the overrides outside the grids that some combination of these methods gets, but no chosen one uses."""
    tried, kept = set[str](), set[str]()
    for method in methods:
        for point in plan.points(method):
            overrides = set(plan.fitted(method, point).kept) - set(overrides_of(point))
            tried |= overrides | (plan.fitted(method, point).dropped.keys() - overrides_of(point))
            if method.name not in chosen and plan.folds[method.name] != [None]:  # it keeps its grid
                kept |= overrides
        if method.name in chosen:
            kept.update(plan.fitted(method, chosen[method.name]).kept)
    return tried - kept


def _without(settings: Mapping[str, Any], overrides: Collection[str]) -> dict[str, Any]:
    return {key: value for key, value in settings.items() if f"{key}={value_text(value)}" not in overrides}
