"""Checks that evaluations can show whether a run has reached its target, or has stopped improving."""

from __future__ import annotations

from fedsim.core.checks import check_accuracy, check_choice
from fedsim.core.errors import ConfigError
from fedsim.problems import Problem
from fedsim.simulation.evaluating.best import validation_metric
from fedsim.simulation.evaluating.evaluation import Spacing


def check_target(problem: Problem, target: float, eval_every: Spacing) -> None:
    """Reject a target if no evaluation can show that it is reached.

    Raises:
        ConfigError: if the target is rejected; the message names ``target``.
    """
    if problem.target_metric is None:
        raise ConfigError(f"target={target}: this problem has no validation metric; {_remedy(problem)}")
    if not eval_every:
        raise ConfigError(f"target={target}: needs evaluations, but eval_every=0 turns them off")
    metric, better_side = problem.target_metric
    check_choice(f"{type(problem).__name__}.target_metric[1]", better_side, ("above", "below"))
    if better_side == "above" and metric.endswith("accuracy"):
        check_accuracy("target", target)


def check_patience(problem: Problem, patience: int, eval_every: Spacing) -> None:
    """Reject ``patience`` if no evaluation on validation data can show an improvement.

    Raises:
        ConfigError: if it is rejected; the message names ``patience``.
    """
    if validation_metric(problem) is None:
        raise ConfigError(f"patience={patience}: this problem has no validation metric; {_remedy(problem)}")
    if not eval_every:
        raise ConfigError(f"patience={patience}: needs evaluations, but eval_every=0 turns them off")


def _remedy(problem: Problem) -> str:
    """Return what to do about a setting that needs the validation metric, which a problem lacks."""
    if not hasattr(problem, "validation"):
        return "leave it out"
    # With a validation set, what is missing is a global model to validate.
    return "set problem.client_validation=0.1" if problem.validation else "set problem.validation=0.1"
