"""Copies a prepared problem for a trainer: with a job's part of the model, or with shared examples on a GPU."""

from __future__ import annotations

import copy
from dataclasses import replace

import torch

from fedsim.client import LocalSGD
from fedsim.problems.architectures import with_architecture
from fedsim.problems.base import Problem, details_of
from fedsim.problems.evaluating.evaluator import Assistance
from fedsim.problems.examples.device_examples import DeviceExamples
from fedsim.problems.sharing import Sharing
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import (
    evaluation_of,
    examples_of,
    gradients_of,
    model_of,
    set_evaluation,
    set_examples,
    set_gradients,
    set_model,
)
from fedsim.problems.thread_use import ThreadUse


def problem_of_job(problem: Problem, rule: LocalSGD) -> Problem:
    """Return a copy of a problem that trains a job's narrow model or architecture, with a module of its own."""
    if rule._architecture is None:
        return narrow_problem(problem, *rule._narrowing)
    return with_architecture(problem, rule._architecture)._for_thread()


def narrow_problem(problem: Problem, rate: float, scaled: bool) -> Supervised:
    """Return a copy of a problem without private parameters that trains its narrow model on the same data."""
    gradients = details_of(problem).narrowed(rate, scaled).gradients.for_thread()
    assert isinstance(problem, Supervised)
    other = copy.copy(problem)
    model = replace(model_of(problem), gradients=gradients, initial=gradients.flat.values.clone())
    set_model(other, model)
    other.layout = gradients.flat.layout
    other.sharing = problem.sharing and Sharing(other.layout, model.initial, ())
    # The problem's assistance may hold its own module on a GPU.
    set_evaluation(other, replace(evaluation_of(problem), added_metrics={}, assistance=Assistance()))
    if other.chain() is None:  # otherwise faster engines train it
        set_model(other, replace(model, gradients=gradients.without_autograd()))
    return other


def device_examples(problem: Problem, device: torch.device) -> DeviceExamples:
    """Return the object that copies the training set of a problem to a device."""
    if isinstance(problem, Supervised):
        return examples_of(problem).copies_on(device)
    return DeviceExamples(device)


def sharing_examples(problem: Problem, device: torch.device) -> Problem:
    """Return a copy of a problem whose own copies all have the same :func:`device_examples` on a GPU."""
    if device.type == "cpu" or not isinstance(problem, Supervised):
        return problem
    other = copy.copy(problem)
    set_examples(other, replace(examples_of(problem), device_copies=device_examples(problem, device)))
    return other


def with_padding(problem: Problem) -> Problem:
    """Return a problem whose gradients are those of the whole padded model; a copy if it is a text model."""
    if not isinstance(problem, Supervised) or gradients_of(problem).unpadded is None:
        return problem
    other = copy.copy(problem)
    set_gradients(other, replace(gradients_of(problem), unpadded=None))
    return other


def thread_use_of(problem: Problem) -> ThreadUse:
    """Return whether copies of any problem can train at the same time."""
    return problem._thread_use() or ThreadUse(obstacle=f"{type(problem).__name__} has no torch module")
