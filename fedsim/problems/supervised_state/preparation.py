"""The steps that prepare a supervised problem for a run, in their order.

Each step calls code of ``preparing/``, ``checks/`` or ``examples/``, and gives the result to the problem at once,
because the methods that a subclass overrides, such as ``distribute``, may read the results of earlier steps.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from torch import nn

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.dataset import Dataset
from fedsim.problems.architecture_table import ArchitectureTable, ModelAlone
from fedsim.problems.checks.form_choice import FormChoice, given_form
from fedsim.problems.checks.further_outputs import FurtherOutputsError, numbered_as, with_classes
from fedsim.problems.evaluating.problem_evaluation import monitored
from fedsim.problems.examples import held_out
from fedsim.problems.examples.data_use import conversions
from fedsim.problems.given.origins import is_users_model
from fedsim.problems.gradients.channels_last import use_channels_last
from fedsim.problems.labelled import data_facts
from fedsim.problems.models import Architectures
from fedsim.problems.preparing import fast_paths, joined_models
from fedsim.problems.preparing.data_fitting import fit_data, with_label_fit
from fedsim.problems.preparing.interface import interface_of
from fedsim.problems.preparing.model_division import divide_model
from fedsim.problems.preparing.model_settings import output_count
from fedsim.problems.preparing.module_preparation import PreparedModule, prepare_module, with_module
from fedsim.problems.preparing.unpadding import with_unpadded_call
from fedsim.problems.supervised_state.held_objects import (
    GRADIENT_METHODS,
    choose_client_tests,
    copy_check_of,
    evaluation_of,
    evaluator_of,
    examples_of,
    gradients_of,
    model_of,
    options_of,
    redefines_any,
    set_architectures,
    set_evaluation,
    set_examples,
    set_gradients,
    set_model,
)
from fedsim.problems.supervised_state.target_metric import renew_target
from fedsim.problems.torch_modules.calls import OR_STEP, TrialError
from fedsim.problems.torch_modules.modules import in_main_memory

if TYPE_CHECKING:
    from fedsim.problems.supervised import Supervised

NOT_THE_KERNEL = " and not the kernel"
"""The part of ``computed_by`` that a trainer leaves out if the kernel may compute the convolutions."""


def prepare_data(problem: Supervised, data: Dataset, randomness: Randomness) -> None:
    """Build the model of a problem and divide its examples. A failed trial names what was done to the user's data."""
    try:
        _prepare_for_outputs(problem, data, randomness)
    except TrialError as error:
        if not (is_users_model(problem.model) or callable(problem.loss)):
            raise
        raise TrialError("; ".join([str(error), *conversions(problem, data), OR_STEP])) from error.__cause__


def _prepare_for_outputs(problem: Supervised, data: Dataset, randomness: Randomness) -> None:
    """Prepare the models; once more with a class for each output, if a module has more outputs than the data."""
    encoding, statistics = problem._encoding, problem.pooled_statistics
    try:
        with numbered_as(problem._given_encoding):
            _prepare_models(problem, data, randomness)
        return
    except FurtherOutputsError as found:
        data = with_classes(data, found.count)
    problem.labels, problem.outputs, problem._label_names = data.train_y.numpy(), data.outputs, data.label_names
    problem._encoding = encoding and replace(encoding, classes=data.classes, label_names=data.label_names)
    problem.pooled_statistics = statistics
    with numbered_as(data.encoding):
        _prepare_models(problem, data, randomness)


def _prepare_models(problem: Supervised, data: Dataset, randomness: Randomness) -> None:
    set_architectures(problem, ArchitectureTable())
    if not isinstance(problem.model, Architectures):
        _prepare_one_model(problem, data, randomness)
        return

    # Each model gets a copy of the problem, so that it is checked and trained as if it were alone.
    copies: list[Supervised] = []
    remarks: list[str] = []
    for number, model in enumerate(problem.model.models):
        own = copy.copy(problem)
        own.model = model
        copies.append(own)
        with joined_models.naming_architecture(number):
            _prepare_one_model(own, data, randomness)
            copy_check_of(own).check()
            joined_models.check_same_inputs(examples_of(copies[0]), examples_of(own))
            joined_models.check_same_metrics(copies[0], own)
        remarks += [f"architecture {number}: {each}" for each in own.remarks]
    table, whole = joined_models.join_models([_model_alone(own) for own in copies])
    vars(problem).update(vars(copies[0]) | dict(whole.attributes), model=problem.model, remarks=tuple(remarks))
    set_model(problem, whole.model)
    set_evaluation(problem, whole.evaluation)
    set_architectures(problem, table)


def _model_alone(problem: Supervised) -> ModelAlone:
    attributes = {name: getattr(problem, name) for name in joined_models.OF_THE_MODEL}
    return ModelAlone(attributes, model_of(problem), evaluation_of(problem))


def _prepare_one_model(problem: Supervised, as_read: Dataset, randomness: Randomness) -> None:
    data = _fit_data(problem, as_read)
    are_scaled = bool(evaluation_of(problem).label_fit.moments)
    forms = FormChoice(given_form(data, are_scaled), options_of(problem).server_encoding)
    attempt = partial(problem._try_module, data, forms)
    prepared = prepare_module(problem, options_of(problem), data, randomness, attempt)
    _take_module(problem, prepared, data)
    _divide_examples(problem, data, randomness)  # a subclass's `distribute` may use the module
    _check_copies(problem)
    problem._choose_gradients()
    if options_of(problem).channels_last:
        problem.remarks = (*problem.remarks, *use_channels_last(gradients_of(problem), prepared.trial))
    _find_interface(problem, as_read, output_count(problem, data))
    _try_metrics(problem, forms)
    problem._find_backbone()
    is_wanted, draws = options_of(problem).unpadded, problem.draws_random_numbers
    set_gradients(problem, with_unpadded_call(gradients_of(problem), prepared.trial, is_wanted, draws))


def _fit_data(problem: Supervised, data: Dataset) -> Dataset:
    """Return the data as the model learns them."""
    # An earlier run may have left an attack.
    set_examples(problem, replace(examples_of(problem), augment=data.augment, relabelling=None))
    fitted = fit_data(problem, data, problem._encoding, problem.pooled_statistics, options_of(problem).server_encoding)
    if fitted.adapted is not None:
        problem.labels, problem.outputs = fitted.adapted.train_y.numpy(), fitted.adapted.outputs
    problem._encoding, problem.pooled_statistics = fitted.encoding, fitted.pooled_statistics
    set_evaluation(problem, with_label_fit(evaluation_of(problem), problem, fitted.label_fit))
    return fitted.data


def _take_module(problem: Supervised, prepared: PreparedModule, data: Dataset) -> None:
    """Set everything that follows from the module."""
    options, model, tried = options_of(problem), prepared.model, prepared.tried
    set_model(problem, model)
    problem.train_x, problem.test_x = prepared.train_x, prepared.test_x
    problem.loss, problem.draws_random_numbers = model.gradients.loss, tried.effects.draws
    if tried.predictions is not None:
        problem.to_predictions = tried.predictions
    evaluation = with_module(evaluation_of(problem), prepared, problem, data)
    if not tried.has_outputs:  # only the loss can be measured
        problem.metrics = []
        if evaluation.derived_target is not None and problem.target_metric == evaluation.derived_target:
            problem.target_metric = monitored("loss", problem.monitor), "below"
            evaluation = replace(evaluation, derived_target=problem.target_metric)
    division = divide_model(problem, model.gradients.flat, prepared.trial, model.initial, options.keeps_all_layers)
    problem.sharing, problem.layout, problem.counters, problem.remarks = division
    evaluates_singly = options.trains_singly and problem._needs_single_examples()
    set_evaluation(problem, replace(evaluation, evaluates_singly=evaluates_singly))


def _divide_examples(problem: Supervised, data: Dataset, randomness: Randomness) -> None:
    """Set aside the server's examples, distribute the others over the clients, and divide those of each client."""
    options, strata = options_of(problem), problem._strata(data)
    given_seed = options.split_seed(data_facts(problem).sha256)
    randomness = held_out.randomness_of_split(problem.partition, given_seed, randomness)
    examples = held_out.with_server_rows(examples_of(problem), problem, options, data, strata, randomness)
    set_examples(problem, examples)
    problem.spread = problem.distribute(data, problem.distributed_rows, randomness)
    examples = held_out.with_client_split(examples_of(problem), problem, options, data, strata, randomness)
    problem.samples = examples.split.training

    given_tests = None
    if options.wants_given_tests:
        given_tests = held_out.given_tests(problem.sites, problem.clients)
        if given_tests is None:
            choose_client_tests(problem, may_be_given=False)
            held_out.check_has_client_parts(problem.client_parts)
    set_examples(problem, replace(examples, given_tests=given_tests).with_targets(data, problem.layout.dtype))


def _check_copies(problem: Supervised) -> None:
    if isinstance(problem.model, nn.Module):  # what is trained is a copy of it
        copy_check_of(problem).check(in_main_memory(problem.model))
    if evaluation_of(problem).module_metrics:
        copy_check_of(problem).check(use="problem.evaluate_fn gets a copy")


def choose_gradients(problem: Supervised) -> None:
    """Choose how gradients are computed, without autograd if possible. Sets ``computed_by``."""
    gradients, obstacle = fast_paths.find_layers(
        gradients_of(problem),
        problem,
        examples_of(problem),
        classes=problem.outputs,
        channels_last=options_of(problem).channels_last,
        has_own_gradients=redefines_any(problem, *GRADIENT_METHODS),
    )
    set_gradients(problem, gradients)
    problem.computed_by = type(problem).computed_by
    if problem.chain() is not None:  # faster engines train it
        return
    set_gradients(problem, gradients.without_autograd())
    if gradients_of(problem).manual is None:
        obstacle = obstacle or "these layers need the loss cross_entropy, and all parts in training mode"
        problem.computed_by += f", with autograd{NOT_THE_KERNEL}, because {obstacle}"


def _find_interface(problem: Supervised, as_read: Dataset, outputs: int) -> None:
    is_personal = options_of(problem).is_personal
    interface = interface_of(problem, examples_of(problem), evaluator_of(problem), as_read, outputs, is_personal)
    interface = replace(interface, absent_clients=problem._absent_clients)
    set_model(problem, replace(model_of(problem), interface=interface))


def _try_metrics(problem: Supervised, forms: FormChoice) -> None:
    """Try the user's metrics, which shows the form of their tensors and their columns."""
    evaluation = evaluation_of(problem)
    tried = evaluator_of(problem).try_metrics(evaluation.metrics, forms.choose)
    evaluation.metrics.update(tried.in_form)
    set_evaluation(problem, replace(evaluation, entries=tried.entries, doubts_about_forms=tuple(forms.doubts)))
    try:
        problem._stated_directions()  # checks `better`, now that all columns are known
    except ConfigError as error:
        raise ConfigError(f"problem.{error}") from None
    if tried.entries or problem.better is not None:  # it may have been assigned since the constructor
        renew_target(problem)
    problem._encoding = forms.recorded_in(problem._encoding)
    _add_unhashed_remarks(problem, forms.remarks)


def find_backbone(problem: Supervised) -> None:
    """Try whether features of a frozen backbone can be kept. Adds to ``remarks``."""
    gradients, has_own = gradients_of(problem), redefines_any(problem, *GRADIENT_METHODS)
    frozen = fast_paths.find_backbone(gradients, problem, examples_of(problem), has_own)
    if frozen is not None:
        set_gradients(problem, replace(gradients, frozen=frozen))
        _add_unhashed_remarks(problem, frozen.remarks)


def _add_unhashed_remarks(problem: Supervised, remarks: Sequence[str]) -> None:
    problem.remarks = (*problem.remarks, *remarks)
    problem._unhashed_remarks += tuple(remarks)
