"""Decides what a run does if its first metric has no direction: it follows the loss, is rejected, or keeps its own."""

from __future__ import annotations

from pathlib import Path

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.records.directions import direction, unknown_direction
from fedsim.problems import Problem
from fedsim.problems.scoring.metric_columns import (
    first_column,
    follows_first_column,
    keep_directions,
    metric_without_direction,
)
from fedsim.runs.loading import load


def require_direction(problem: Problem, setting: str) -> None:
    """Raise a :class:`ConfigError` that names a ``setting`` if the metric that this follows has no direction."""
    if metric := metric_without_direction(problem):
        raise ConfigError(f"{setting}: {unknown_direction(metric)}")


def announce_choice_by_loss(problem: Problem) -> None:
    """Say so if the loss chooses the best model in place of the first metric."""
    metric = metric_without_direction(problem)
    if metric is not None and problem.target_metric is not None:
        warn_once(f"the best model is chosen by {problem.target_metric[0]}: {unknown_direction(metric)}")


def keep_stored_direction(problem: Problem, resumed: Path | None) -> None:
    """Let a resumed run follow its first metric in the direction in which it has begun; None is a new run."""
    if not follows_first_column(problem):
        return
    keep_directions(problem, {})  # the problem may have served for another resume
    if resumed is None:
        return
    run, first = load(resumed), first_column(problem)
    stored = direction(first, run._stated_directions) or run._direction_of_its_release(first)
    if stored is not None and stored != direction(first, problem.metric_directions):
        keep_directions(problem, {first: stored})
        warn_once(f"{resumed}: has begun with {stored} values of {first} as the better ones, and keeps this")
