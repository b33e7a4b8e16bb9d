"""Gives the values that a base has ``chosen`` for its cases to a study that may have other cases."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import product
from typing import Any, NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.report.computed.choice import values_text
from fedsim.runs.grouping.cases import Case
from fedsim.studies.definition.study import Method, Scenario, Study

Chosen = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""Settings by case and method."""


class TunedValues(NamedTuple):
    """The key ``chosen`` of a base, with the scenarios and the varied setting to which it refers."""

    chosen: Chosen
    scenarios: Collection[str]
    vary: Mapping[str, Sequence[Any]]

    def of_method(self, label: str) -> dict[str, Any]:
        """Return each tuned setting of a method, with its value in one of the cases."""
        return {key: value for methods in self.chosen.values() for key, value in methods.get(label, {}).items()}

    def without(self, label: str, keys: Collection[str]) -> TunedValues:
        """Return the values without some of one method."""
        chosen = {case: dict(methods) for case, methods in self.chosen.items()}
        for methods in chosen.values():
            if kept := _without(methods.pop(label, {}), keys):
                methods[label] = kept
        return self._replace(chosen=chosen)

    def along(self, chains: Mapping[str, Sequence[Method]]) -> TunedValues:
        """Return the values of some methods, given for each label the methods that it builds on, and last its own."""
        chosen: dict[str, dict[str, Any]] = {case: {} for case in self.chosen}
        for case, label in product(chosen, chains):
            values: dict[str, Any] = {}
            for method in chains[label]:
                values = _without(values, [*method.settings, *method.grid_keys])
                values |= self.chosen[case].get(method.label, {})
            if values:
                chosen[case][label] = values
        return self._replace(chosen=chosen)

    def in_case(self, label: str, scenario: str, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the values of a method in a scenario with these settings; :meth:`of_method` for an unknown case."""
        case = self._case(scenario, settings)
        return self.of_method(label) if case is None else self.chosen.get(case, {}).get(label, {})

    def for_cases_of(self, study: Study) -> Chosen:
        """Return :attr:`Study.chosen`: each case gets the values of the base's case with its scenario and value.

        Raises:
            ConfigError: if the base has no such case, so that a method would run with defaults.
        """
        chosen = {}
        for (name, scenario), point in product((study.scenarios or {"": Scenario({})}).items(), _points(study.vary)):
            old = self._case(name, {**study.settings, **study.budget, **scenario.settings, **point})
            if old is None:
                self._require_grids(study, _label(name, point))
            elif self.chosen.get(old):
                chosen[_label(name, point)] = self.chosen[old]
        return chosen

    def _case(self, scenario: str, settings: Mapping[str, Any]) -> str | None:
        if not self.scenarios:
            scenario = ""
        elif scenario not in self.scenarios:
            return None
        return next((_label(scenario, each) for each in _points(self.vary) if each.items() <= settings.items()), None)

    def _require_grids(self, study: Study, case: str) -> None:
        for method in study.methods:
            if missing := [key for key in self.of_method(method.label) if key not in method.own_keys]:
                needs = [f"set {key} to one of {list(values)}" for key, values in self.vary.items()]
                if self.scenarios:
                    needs.append(f"use only its scenarios ({', '.join(self.scenarios)})")
                case = case or "these settings"
                raise ConfigError(
                    f"base: has not tuned {', '.join(missing)} of {method.label} for {case}; "
                    f"{' and '.join(needs)}, or give the method a value or a grid. To tune only {case}, add it to the "
                    "study that has written the base, and run that again in its folder, which keeps the other runs"
                )


def _without(values: Mapping[str, Any], keys: Collection[str]) -> dict[str, Any]:
    names = {key.lstrip("+~") for key in keys}
    return {key: each for key, each in values.items() if key.lstrip("+") not in names}


def _points(vary: Mapping[str, Sequence[Any]]) -> list[dict[str, Any]]:
    return [{key: value} for key, values in vary.items() for value in values] or [{}]


def _label(scenario: str, point: Mapping[str, Any]) -> str:
    setting, _, value = values_text(point).partition("=")
    return Case(scenario, setting.lstrip("+"), value).label
