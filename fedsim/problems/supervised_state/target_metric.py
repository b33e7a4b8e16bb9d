"""Derives the ``target_metric`` of a supervised problem from its first metric."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedsim.problems.supervised_state.held_objects import (
    evaluation_of,
    options_of,
    set_evaluation,
)

if TYPE_CHECKING:
    from fedsim.problems.supervised import Supervised


def derives_target(problem: Supervised) -> bool:
    """Return whether ``target_metric`` follows from the settings. That needs examples for validation."""
    if problem.monitor == "personal":
        return True
    if type(problem).target_metric is not None:  # a subclass has chosen the metric
        return False
    return bool(problem.validation or (options_of(problem).has_personal_models and problem.client_validation))


def stated_directions(problem: Supervised) -> dict[str, str]:
    """Return the directions by column, without the one that ``target_metric`` implies."""
    return problem._stated_directions()


def renew_target(problem: Supervised) -> None:
    """Let ``target_metric`` follow changed columns or directions, unless the user has chosen it."""
    earlier = evaluation_of(problem).derived_target
    if earlier is None:
        return
    target = derive_target(problem)
    if problem.target_metric == earlier:
        problem.target_metric = target


def derive_target(problem: Supervised) -> tuple[str, str]:
    """Store and return the ``target_metric`` that follows from the first metric."""
    evaluation = evaluation_of(problem)
    target = evaluation.first_target(stated_directions(problem), problem.monitor)
    set_evaluation(problem, replace(evaluation, derived_target=target))
    return target
