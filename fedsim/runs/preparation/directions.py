"""Decides what a run does if its first metric has no direction: it follows the loss, is rejected, or keeps its own."""

from __future__ import annotations

from pathlib import Path

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.records.directions import direction, unknown_direction
from fedsim.problems import Problem
from fedsim.problems.supervised import Supervised
from fedsim.problems.uses.metric_columns import (
    followed_column,
    keep_directions,
    metric_without_direction,
)
from fedsim.runs.loading import load
from fedsim.simulation import Stop
from fedsim.simulation.evaluating.evaluation import Spacing


def prepare_direction(problem: Problem, stop: Stop, eval_every: Spacing, resumed: Path | None) -> None:
    """Settle what a run follows. The problem must be prepared, because a metric may return a mapping of columns.

    Raises:
        ConfigError: if a limit of the run needs a direction that is unknown.
    """
    _keep_stored_direction(problem, resumed)
    if stop.target is not None:
        require_direction(problem, f"target={stop.target}")
    if stop.patience is not None:
        require_direction(problem, f"patience={stop.patience}")
    metric = metric_without_direction(problem)
    if eval_every and metric is not None:
        warn_once(f"the best model is chosen by the validation loss: {unknown_direction(metric)}")


def require_direction(problem: Problem, setting: str) -> None:
    """Raise a :class:`ConfigError` that names a ``setting`` if the metric that this follows has no direction."""
    if metric := metric_without_direction(problem):
        raise ConfigError(f"{setting}: {unknown_direction(metric)}")


def _keep_stored_direction(problem: Problem, resumed: Path | None) -> None:
    """Let a resumed run follow its first metric in the direction in which it has begun; None is a new run."""
    first = followed_column(problem)
    if first is None or not isinstance(problem, Supervised):
        return
    keep_directions(problem, {})  # the problem may have served for another resume
    if resumed is None:
        return
    run = load(resumed)
    present = direction(first, problem.metric_directions)
    stored = run._stated_directions.get(first) or run._direction_of_its_release(first)
    if stored is None or stored == present:
        return
    keep_directions(problem, {first: stored})
    if direction(first, problem.metric_directions) != present:  # `better` takes precedence
        warn_once(f"{resumed}: has begun with {stored} values of {first} as the better ones, and keeps this")
