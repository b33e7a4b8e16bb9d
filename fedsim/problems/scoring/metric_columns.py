"""Names the columns of a supervised problem's metrics, and derives its ``target_metric`` from the first one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.records.directions import assume_direction


def metric_columns(problem: Any) -> list[str]:
    """Return the columns of the loss and the metrics of a prepared problem."""
    return columns_of(problem, problem.measures())


def columns_of(problem: Any, metrics: Iterable[str]) -> list[str]:
    """Return the columns of some metrics. One that returns a mapping has a column for each entry."""
    entries = problem._metric_entries or {}
    return [column for name in metrics for column in entries.get(name, [name])]


def derives_target(problem: Any) -> bool:
    """Return whether ``target_metric`` follows from the settings."""
    if problem.monitor == "personal":
        return True
    if type(problem).target_metric is not None:  # a subclass has chosen the metric
        return False
    return bool(problem.validation or (problem._has_personal_models and problem.client_validation))


def first_target(problem: Any) -> tuple[str, str]:
    """Return the ``target_metric`` for the first column. Targets and searches warn if its direction is only assumed."""
    first = next(iter(columns_of(problem, problem._metrics)), "loss")
    is_larger = assume_direction(first, problem._stated_directions(), warn=None) == "larger"
    return problem._monitored(first), "above" if is_larger else "below"


def take_entries(problem: Any, entries: Mapping[str, list[str]]) -> None:
    """Set the columns of the metrics that return mappings, and let ``target_metric`` follow the first one."""
    problem._metric_entries = entries
    try:
        problem._stated_directions()
    except ConfigError as error:
        raise ConfigError(f"problem.{error}") from None
    if derived := problem._derived_target:  # `better` may have been assigned, too
        problem._derived_target = first_target(problem)
        if problem.target_metric == derived:
            problem.target_metric = problem._derived_target
