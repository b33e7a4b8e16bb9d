"""Finds the methods of a study, and the values of ``vary``, that come out with the same settings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from fedsim.core.settings.config_hash import hashed_settings
from fedsim.runs.grouping.cases import Case
from fedsim.runs.provenance.identity import data_path
from fedsim.studies.definition.study import Method, Study


def equal_row_lines(
    cases: Sequence[tuple[Case, Study]], runs: Iterable[tuple[Method, Mapping[str, Any]]]
) -> Iterator[str]:
    """Yield a warning for each set of equal methods or values, given the configuration of each combination."""
    distinct: list[Any] = []  # a hash would tell 0 from 0.0
    methods: dict[str, dict[str, set[int]]] = {case.label: {} for case, _ in cases}
    for method, config in runs:
        if (settings := (hashed_settings(config), data_path(config))) not in distinct:
            distinct.append(settings)
        methods[method.case].setdefault(method.label, set()).add(distinct.index(settings))
    for who in _equal(methods):
        yield f"{who} have the same settings, so their results are equal; set what should differ, or remove one"
    values: dict[str, dict[str, Any]] = {}
    for case, _ in cases:
        values.setdefault(case.scenario, {})[f"{case.setting}={case.value}"] = methods[case.label]
    for who in _equal(values):
        yield f"vary: {who} give each method the same settings, so their results are equal; change or remove one"


def _equal(places: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Yield the names that have equal values, with the places in which they do, unless these are all."""
    found: dict[str, dict[str, None]] = {}
    for place, named in places.items():
        for value in named.values():
            if len(names := [name for name, other in named.items() if other == value]) > 1:
                found.setdefault(" and ".join(names), {})[place] = None
    for who, where in found.items():
        yield who if len(where) == len(places) else f"{who} ({'; '.join(where)})"
