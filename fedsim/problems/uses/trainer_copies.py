"""Copies a prepared problem for a trainer: with a job's part of the model, or with shared examples on a GPU."""

from __future__ import annotations

import copy

import torch

from fedsim.client import LocalSGD
from fedsim.problems.architectures import with_architecture
from fedsim.problems.base import Problem, details_of
from fedsim.problems.evaluating.evaluator import Assistance
from fedsim.problems.examples.training_set import device_examples
from fedsim.problems.sharing import Sharing
from fedsim.problems.supervised import Supervised


def problem_of_job(problem: Problem, rule: LocalSGD) -> Problem:
    """Return a copy of a problem that trains a job's narrow model or architecture, with a module of its own."""
    if rule._architecture is None:
        return narrow_problem(problem, *rule._narrowing)
    return with_architecture(problem, rule._architecture)._for_thread()


def narrow_problem(problem: Problem, rate: float, scaled: bool) -> Supervised:
    """Return a copy of a problem without private parameters that trains its narrow model on the same data."""
    gradients = details_of(problem).narrowed(rate, scaled).gradients.for_thread()
    assert isinstance(problem, Supervised)
    other = problem._with_gradients(gradients)
    other._initial, other.layout = gradients.flat.values.clone(), gradients.flat.layout
    other.sharing = problem.sharing and Sharing(other.layout, other._initial, ())
    other._model_metrics, other._assistance = {}, Assistance()  # that of the problem may hold its module on a GPU
    if other.chain() is None:
        other._module_gradients = gradients.without_autograd()
    return other


def sharing_examples(problem: Problem, device: torch.device) -> Problem:
    """Return a copy of a problem whose own copies all have the same :func:`device_examples` on a GPU."""
    if device.type == "cpu" or not isinstance(problem, Supervised):
        return problem
    other = copy.copy(problem)
    other._device_examples = device_examples(problem, device)
    return other
