"""Divides a study into its cases, one for each scenario and value of the varied setting. Each is tuned by itself."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

from fedsim.configuration.inheritance import merged
from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.report.computed.choice import values_text
from fedsim.runs.grouping.cases import Case, check_value_names
from fedsim.studies.definition.sections import LIMITS, read_budget
from fedsim.studies.definition.study import Method, Scenario, Study


def cases_of(study: Study) -> list[tuple[Case, Study]]:
    """Return each case, without runs, together with the study that has only this case.

    Raises:
        ConfigError: if labels are ambiguous, or ``chosen`` names a case that does not exist.
    """
    points = [{key: value} for key, values in study.vary.items() for value in values] or [{}]
    scenarios = study.scenarios or {"": Scenario({})}
    cases = []
    for (name, scenario), point in product(scenarios.items(), points):
        case = _case(study, name, scenario, point)
        cases.append((case, _study_of_case(study, case, scenario, point)))
    _check_labels(cases, study.chosen)
    claims = [
        replace(each, cases=[case.label for case, _ in cases if case.scenario in (each.scenarios or [case.scenario])])
        for each in study.claims
    ]
    return [(replace(case, claims=claims, title=study.title, name=study.name), alone) for case, alone in cases]


def _case(study: Study, name: str, scenario: Scenario, point: Mapping[str, Any]) -> Case:
    """Return the case of a named scenario and a ``point``, which has the value of the varied setting."""
    setting, _, value = values_text(point).partition("=")
    targets = study.targets if scenario.targets is None else scenario.targets
    case = Case(name, setting.lstrip("+"), value, targets, study.metric, study.better, study.baseline)
    figure = dict(study.figure)
    labels = figure.pop("labels", {})
    case = replace(case, setting_label=labels.get(case.setting, ""), labels=labels)
    return replace(case, in_a_row=study.in_a_row, figure=figure, rank_by=study.rank_by, late_share=study.late_share)


def _study_of_case(study: Study, case: Case, scenario: Scenario, point: Mapping[str, Any]) -> Study:
    is_budget = any(key in LIMITS for key in point)
    return replace(
        study,
        settings=merged(study.settings, scenario.settings, {} if is_budget else point),
        budget=read_budget(point) if is_budget else scenario.budget or study.budget,
        methods=[_in_case(each, case.label, study.chosen.get(case.label, {})) for each in study.methods],
        targets=case.targets,
        scenarios={},
        vary={},
        chosen={},
    )


def _check_labels(cases: Sequence[tuple[Case, Study]], chosen: Iterable[str]) -> None:
    check_value_names(case for case, _ in cases)
    labels = [case.label for case, _ in cases]
    for label in chosen:
        if label not in labels:
            raise ConfigError(f"chosen: {label}: is no case of the study, {suggest(label, labels)}")
    label, count = Counter(each.name for _, alone in cases for each in alone.methods).most_common(1)[0]
    if count > 1:
        raise ConfigError(f"{label}: can be read as two pairs of a method and a scenario; change one of these labels")


def _in_case(method: Method, case: str, chosen: Mapping[str, Mapping[str, Any]]) -> Method:
    values = chosen.get(method.label, {})
    return replace(method, case=case, settings={**method.settings, **values}, grid=method.grid_without(values))
