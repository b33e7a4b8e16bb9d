"""Names the columns of a supervised problem's metrics, finds their directions, and derives ``target_metric``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from torch import nn

from fedsim.core.errors import ConfigError
from fedsim.core.records.directions import direction
from fedsim.problems.scoring.metric_values import values_by_column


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


def first_column(problem: Any) -> str:
    """Return the column of the first metric, or the loss if there is no metric."""
    return next(iter(columns_of(problem, problem._metrics)), "loss")


def first_target(problem: Any) -> tuple[str, str]:
    """Return the ``target_metric`` for the first column, or for the loss if that column has no direction."""
    first = first_column(problem)
    better = direction(first, problem._stated_directions())
    if better is None:
        return problem._monitored("loss"), "below"
    return problem._monitored(first), "above" if better == "larger" else "below"


def follows_first_column(problem: Any) -> bool:
    """Return whether a problem has a ``target_metric`` that its user has not chosen."""
    derived = getattr(problem, "_derived_target", None)
    return derived is not None and problem.target_metric == derived


def metric_without_direction(problem: Any) -> str | None:
    """Return the first column of any prepared problem if ``target_metric`` is the loss in its place; otherwise None."""
    if not follows_first_column(problem):
        return None
    first = first_column(problem)
    return None if direction(first, problem._stated_directions()) else first


def declared_directions(problem: Any) -> dict[str, str]:
    """Return the directions that metrics declare by ``higher_is_better``, as those of torchmetrics do, by column."""
    directions = {}
    for name, measure in problem._metrics.items():
        members = _members_by_column(name, measure.function)
        for column in columns_of(problem, [name]):
            is_higher = getattr(members.get(column, measure.function), "higher_is_better", None)
            if isinstance(is_higher, bool):
                directions[column] = "larger" if is_higher else "smaller"
    return directions


def _members_by_column(name: str, function: Any) -> dict[str, Any]:
    """Return the metrics within a ``MetricCollection`` of torchmetrics; nothing for another function."""
    if not isinstance(function, nn.ModuleDict):
        return {}
    return values_by_column(name, dict(function.items()))


def keep_directions(problem: Any, directions: Mapping[str, str]) -> None:
    """Give a prepared problem the directions by column with which a stopped run has begun."""
    if directions != (problem._stored_directions or {}):
        problem._stored_directions = dict(directions)
        _renew_target(problem)


def take_entries(problem: Any, entries: Mapping[str, list[str]]) -> None:
    """Set the columns of the metrics that return mappings, and let ``target_metric`` follow the first one."""
    problem._metric_entries = entries
    try:
        problem._stated_directions()
    except ConfigError as error:
        raise ConfigError(f"problem.{error}") from None
    if entries or problem.better is not None:  # it may have been assigned since the constructor
        _renew_target(problem)


def _renew_target(problem: Any) -> None:
    if derived := problem._derived_target:
        problem._derived_target = first_target(problem)
        if problem.target_metric == derived:
            problem.target_metric = problem._derived_target
