"""Takes the objects that a supervised problem holds, and replaces them; see :mod:`fedsim.problems.supervised`.

These functions are no methods, so that a user's subclass can have any names. No other file reads the attributes in
which a problem keeps these objects.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedsim.problems.architecture_table import ArchitectureTable
from fedsim.problems.checks.copy_checks import CopyCheck
from fedsim.problems.evaluating.example_sets import SomeRows
from fedsim.problems.evaluating.measuring import Evaluator
from fedsim.problems.evaluating.problem_evaluation import ProblemEvaluation
from fedsim.problems.examples import held_out
from fedsim.problems.examples.client_examples import PUBLIC_FIELDS, UNSET, ClientExamples
from fedsim.problems.given.options import PreparationOptions
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.gradients.prepared_model import PreparedModel

if TYPE_CHECKING:
    from fedsim.problems.supervised import Supervised

GRADIENT_METHODS = ("gradient", "descend", "examples", "rows")
"""Methods that determine a client's gradients. If a user's subclass overrides one of them, :meth:`Supervised.chain` and
:meth:`Supervised.stackable_module` return None, because the engines would not call the new method."""


def examples_of(problem: Supervised) -> ClientExamples:
    """Return the examples of a prepared problem."""
    return problem._fedsim_examples


def model_of(problem: Supervised) -> PreparedModel:
    """Return the model of a prepared problem."""
    return problem._fedsim_model


def gradients_of(problem: Supervised) -> Gradients:
    """Return the module of a prepared problem, with the ways to compute its gradients."""
    return problem._fedsim_model.gradients


def evaluation_of(problem: Supervised) -> ProblemEvaluation:
    """Return what a problem measures."""
    return problem._fedsim_evaluation


def options_of(problem: Supervised) -> PreparationOptions:
    """Return what the next preparation of a problem depends on."""
    return problem._fedsim_options


def architectures_table(problem: Supervised) -> ArchitectureTable:
    """Return the architectures of a prepared problem; an empty table for a single model."""
    return problem._fedsim_architectures


def is_prepared(problem: Supervised) -> bool:
    """Return whether a problem has built its module."""
    return hasattr(problem, "_fedsim_model")


def redefines_any(problem: Supervised, *methods: str) -> bool:
    """Return whether a user has replaced one of these methods of ``Supervised``, for files that this class imports."""
    return problem._fedsim_redefines(*methods)


def set_architectures(problem: Supervised, table: ArchitectureTable) -> None:
    """Replace the architectures of a problem."""
    problem._fedsim_architectures = table


def set_examples(problem: Supervised, examples: ClientExamples) -> None:
    """Replace the examples of a problem, and drop those that it has kept of the last client."""
    problem._fedsim_examples = examples
    for name in PUBLIC_FIELDS:
        value = getattr(examples, name)
        if value is not UNSET:
            vars(problem)[name] = value
    problem._last_rows = problem._last_examples = None


def set_model(problem: Supervised, model: PreparedModel) -> None:
    """Replace the model of a problem. Its ``layout`` and ``sharing`` must fit."""
    problem._fedsim_model = model


def set_gradients(problem: Supervised, gradients: Gradients) -> None:
    """Replace the way in which a problem computes the gradients of its model."""
    problem._fedsim_model = replace(problem._fedsim_model, gradients=gradients)


def set_evaluation(problem: Supervised, evaluation: ProblemEvaluation) -> None:
    """Replace what a problem measures."""
    problem._fedsim_evaluation = evaluation


def set_options(problem: Supervised, options: PreparationOptions) -> None:
    """Replace what the next preparation of a problem depends on."""
    problem._fedsim_options = options


def evaluator_of(problem: Supervised) -> Evaluator:
    """Return the evaluator of a prepared problem. It is made for each use, as a subclass may override ``measures``."""
    examples, evaluation, measures = examples_of(problem), evaluation_of(problem), problem.measures()

    def examples_of_clients() -> SomeRows:
        rows = problem.training_rows(np.arange(problem.clients))
        return SomeRows(examples.unchanged, torch.unique(rows))  # those that several clients share count once

    return problem._evaluator_class(
        gradients=gradients_of(problem),
        sharing=problem.sharing,
        test=examples.test,
        validation=examples.validation,
        given_measures=measures,
        columns=evaluation.columns_of(measures),
        label_fit=evaluation.label_fit,
        predictions=problem.to_predictions,
        at_once=evaluation.at_once,
        limit=problem._batch_limit(),
        cost=evaluation.cost,
        assistance=evaluation.assistance,
        training=examples_of_clients if evaluation.evaluates_train else None,
    )


def copy_check_of(problem: Supervised) -> CopyCheck:
    """Return the check of the copies of a prepared problem's module."""
    return CopyCheck(gradients_of(problem), examples_of(problem).training, problem.micro_batch)


def client_batch(problem: Supervised, client: int, batch: Tensor, seed: int | None = None) -> tuple[Any, Tensor]:
    """Return the inputs and targets at some positions among a client's examples; augmented only with a ``seed``."""
    return problem._batch(client, batch, seed)


def choose_client_tests(problem: Supervised, may_be_given: bool = True) -> None:
    """Let clients be tested on the test rows that name them, if the run needs this; see ``examples/held_out.py``."""
    options = options_of(problem)
    wanted = held_out.wants_given_tests(problem, options, may_be_given)
    if wanted != options.wants_given_tests:  # otherwise a subclass may have chosen the parts
        problem.client_parts = held_out.with_test_part(problem.client_parts, wanted)
        set_options(problem, replace(options, wants_given_tests=wanted))
