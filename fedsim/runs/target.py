"""Checks that evaluations can show whether a run has reached its target."""

from __future__ import annotations

from fedsim.core.checks import (
    ConfigError,
    check_accuracy,
    check_choice,
)
from fedsim.problems import Problem
from fedsim.problems.losses import is_unclear


def check_target(problem: Problem, target: float, eval_every: int) -> None:
    """Reject a target if no evaluation can show that it is reached.

    Raises:
        ConfigError: if the target is rejected; the message names ``target``.
    """
    if problem.target_metric is None:
        raise ConfigError(f"target={target}: this problem has no validation metric")
    if not eval_every:
        raise ConfigError(f"target={target}: needs evaluations, but eval_every=0 turns them off")
    metric, better_side = problem.target_metric
    # If the class does not set the metric, the metric may be a function of the user, of which only the name is known.
    if type(problem).target_metric is None and is_unclear(metric):
        name = metric.removeprefix("val_")
        raise ConfigError(
            f"target={target}: is a larger or a smaller '{name}' better? Call the metric {name}_score or {name}_error"
        )
    check_choice(f"{type(problem).__name__}.target_metric[1]", better_side, ("above", "below"))
    if better_side == "above" and metric.endswith("accuracy"):
        check_accuracy("target", target)
