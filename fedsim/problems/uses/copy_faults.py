"""Tries a prepared problem before threads, workers or a GPU train copies of its module."""

from __future__ import annotations

from fedsim.problems.base import Problem
from fedsim.problems.evaluating.measuring import load_model
from fedsim.problems.gradients.copy_trial import Through, Trial, trial
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import copy_check_of, gradients_of


def fault_of_copies(problem: Problem, through: Through | None = None) -> str:
    """Return why a copy of a problem's module has another gradient; empty if it has not, or if there is no module."""
    if not isinstance(problem, Supervised):
        return ""
    return copy_check_of(problem).fault(through)


def trial_of(problem: Supervised) -> Trial:
    """Return the :func:`trial` of the initial model of a problem with one model."""
    batch = copy_check_of(problem).small_batch()
    if batch is None:
        return "no examples"
    flat = gradients_of(problem).flat
    before = flat.values.clone()
    found = trial(load_model(flat, problem.sharing, problem.initial()), batch)
    flat.values.copy_(before)
    return found
