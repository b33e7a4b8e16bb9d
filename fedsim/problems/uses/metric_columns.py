"""The columns of a prepared problem's metrics, and whether a run follows the first of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from fedsim.core.records.directions import direction
from fedsim.problems.base import Problem
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import evaluation_of, set_evaluation
from fedsim.problems.supervised_state.target_metric import renew_target, stated_directions


def metric_columns(problem: Supervised) -> list[str]:
    """Return the columns of the loss and the metrics."""
    return evaluation_of(problem).columns_of(problem.measures())


def followed_column(problem: Problem) -> str | None:
    """Return the column of the first metric, if ``target_metric`` follows from it and is not the user's choice."""
    if not isinstance(problem, Supervised):
        return None
    evaluation = evaluation_of(problem)
    if evaluation.derived_target is None or problem.target_metric != evaluation.derived_target:
        return None
    return evaluation.first_column


def metric_without_direction(problem: Problem) -> str | None:
    """Return the first column if ``target_metric`` is the loss in its place; otherwise None."""
    column = followed_column(problem)
    if column is None:
        return None
    assert isinstance(problem, Supervised)
    if direction(column, stated_directions(problem)):
        return None
    return column


def keep_directions(problem: Supervised, directions: Mapping[str, str]) -> None:
    """Give a problem the directions by column with which a stopped run has begun."""
    evaluation = evaluation_of(problem)
    if directions != (evaluation.stored_directions or {}):
        set_evaluation(problem, replace(evaluation, stored_directions=dict(directions)))
        renew_target(problem)
