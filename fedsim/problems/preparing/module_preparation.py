"""Builds the module of a supervised problem, has it tried, and undoes what the trials have changed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.core.state_dicts import packed
from fedsim.data.dataset import Dataset
from fedsim.problems.checks.further_outputs import FurtherOutputsError
from fedsim.problems.checks.module_mistakes import check_logits
from fedsim.problems.checks.tensor_checks import check_dtypes, check_overlaps
from fedsim.problems.checks.trial_traces import undo_trials
from fedsim.problems.evaluating.evaluation_batches import BatchLimit
from fedsim.problems.evaluating.evaluator import ForwardCost
from fedsim.problems.evaluating.pass_sizes import measure_pass
from fedsim.problems.evaluating.problem_evaluation import ProblemEvaluation
from fedsim.problems.given.options import PreparationOptions
from fedsim.problems.given.origins import is_users_model
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.gradients.prepared_model import PreparedModel
from fedsim.problems.models import Model
from fedsim.problems.preparing.model_settings import ModelSettings, output_count
from fedsim.problems.preparing.module_trial import TriedModule
from fedsim.problems.torch_modules.calls import TrialError
from fedsim.problems.torch_modules.frozen import saved_state, train_below_adapters
from fedsim.problems.torch_modules.layer_state import LayerState
from fedsim.problems.torch_modules.module_checks import (
    changed_tensors,
    check_output_is_used,
    restore_values,
    trained_values,
)
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode, in_main_memory, without_hub_kernels
from fedsim.problems.torch_modules.trial_batch import floating_dtype, inputs_for

_RETURNED_MODULES: WeakSet[nn.Module] = WeakSet()
"""The modules that users' functions have returned, to detect a function that returns a trained module again."""


class PreparedModule(NamedTuple):
    """A module that has passed all checks, and what they have shown."""

    model: PreparedModel
    """It computes by autograd so far."""
    tried: TriedModule
    train_x: Any
    """The training examples in the dtype that the module takes."""
    test_x: Any
    trial: Batch
    """The batch on which the module was tried."""
    limit: BatchLimit
    cost: ForwardCost


def prepare_module(
    settings: ModelSettings,
    options: PreparationOptions,
    data: Dataset,
    randomness: Randomness,
    attempt: Callable[[nn.Module, Any, Any], TriedModule],
) -> PreparedModule:
    """Build and check the module of a supervised problem, and convert the inputs to its dtype.

    Args:
        settings, options: those of the problem.
        data: the examples, with the targets that the model learns.
        randomness: source of the run's random numbers.
        attempt: tries the module, given the inputs for training and for testing.

    Raises:
        ConfigError: if the module cannot be built, or does not fit the data or the settings.
    """
    with torch_seeded(randomness("model").torch_seed()):
        module = without_hub_kernels(build_module(settings, data))
        if options.trains_below_adapters:
            train_below_adapters(module)
        check_dtypes(module)
        dtype, weights_before, state_before = floating_dtype(module), trained_values(module), LayerState(module)
        train_x, test_x = inputs_for(module, data)
        try:
            tried = attempt(module, train_x, test_x)
        except (TrialError, FurtherOutputsError):
            _RETURNED_MODULES.discard(module)  # it is not trained, and may be tried with other inputs or labels
            state_before.restore(state_before.changed())
            raise

    # Measure the forward pass.
    call, (examples, targets) = tried.call, tried.batch
    limit, cost, returns_outputs = tried.whole_sizes or measure_pass(module, call, examples, targets)
    if returns_outputs and call.output is not None:
        check_output_is_used(module, call, examples, targets)
        returns_outputs = False

    # Undo what the trials have changed. That also shows which buffers training changes.
    initialised_from_data = _keeps_first_change(module, weights_before, tried)
    batch = Batch(examples, targets, call, tried.loss, dtype)
    restored = undo_trials(module, state_before, batch, changed_tensors(module, weights_before))
    changing = {*tried.effects.changed_buffers, *restored}
    changed_buffers = [name for name, _ in module.named_buffers() if name in changing]
    del weights_before, state_before  # they are as large as the model

    check_dtypes(module, changed_buffers)
    packed(saved_state(module))  # rejects what the model's file cannot hold
    _check_compile_and_precision(settings, data, dtype)
    if is_users_model(settings.model):
        check_logits(module, batch, tried.loss)

    flat = FlatModule(module, settings.precision, settings.compile, tried.loss, changed_buffers, call)
    loss = "model" if call.own_loss else settings.loss
    is_short = tried.whole_sizes is not None
    gradients = Gradients(flat, loss, (), "of its preparation", returns_outputs, initialised_from_data, is_short)
    model = PreparedModel(gradients, initial=flat.values.clone())
    return PreparedModule(model, tried, train_x, test_x, flat.batch(examples, targets), limit, cost)


def with_module(
    evaluation: ProblemEvaluation, prepared: PreparedModule, settings: ModelSettings, data: Dataset
) -> ProblemEvaluation:
    """Return the evaluation of a prepared module.

    Raises:
        ConfigError: if the user has chosen metrics, and the module returns no outputs for them.
    """
    tried, fit, metrics = prepared.tried, evaluation.label_fit, evaluation.metrics
    if data.classes and tried.outputs_per_label is not None:
        fit = fit.with_loss(tried.loss, data.classes, tried.outputs_per_label)
    if tried.metrics is not None:
        metrics = tried.metrics
    if not tried.has_outputs:
        if metrics and not evaluation.has_default_metrics:
            name = type(prepared.model.gradients.flat.module).__name__
            raise ConfigError(f"problem.metrics={settings.metrics}: {name} returns a loss, but no logits")
        metrics = {}
    return replace(
        evaluation, loss=tried.loss, metrics=metrics, label_fit=fit, limit=prepared.limit, cost=prepared.cost
    )


def _check_compile_and_precision(settings: ModelSettings, data: Dataset, dtype: torch.dtype) -> None:
    if settings.compile and data.is_lazy:
        raise ConfigError(f"problem.compile=true: needs examples in one tensor, {data.name} is read in batches")
    if settings.precision == "bfloat16" and dtype is not torch.float32:
        name = str(dtype).removeprefix("torch.")
        raise ConfigError(f"problem.precision=bfloat16: needs a model of float32 parameters, this one's are {name}")


def build_module(settings: ModelSettings, data: Dataset) -> nn.Module:
    """Return a new module, according to the setting ``model``."""
    model = settings.model
    if isinstance(model, nn.Module):
        check_overlaps(model)  # before a copy hides them
        module = in_main_memory(model)
        if module is model:  # the user's own object must not be trained
            module = copy_module(module, share_frozen=True, stands_in=True)
        return module

    if isinstance(model, Model):
        module = _build_for_data(model, settings, data)
    else:
        module = _build_by_function(model)
    if not isinstance(module, nn.Module):
        raise ConfigError(f"model: made a {type(module).__name__}, not a torch module")
    check_overlaps(module)
    _RETURNED_MODULES.add(module)
    return in_main_memory(module)


def _build_for_data(model: Model, settings: ModelSettings, data: Dataset) -> nn.Module:
    try:
        check = getattr(model, "check", None)
        if check is not None:
            check(data)
        try:
            return model.build(data.shape, output_count(settings, data))
        except RuntimeError as error:  # torch: not enough memory
            raise ConfigError(f"model: {type(model).__name__} cannot be built: {error_text(error)}") from error
    except TypeError as error:
        if isinstance(model, type):  # not rejected earlier, because a class with static methods is a valid model
            name = model.__name__
            raise ConfigError(f"model={name}: is a class; pass an object, as in model={name}()") from error
        raise


def _build_by_function(make: Callable[[], nn.Module]) -> nn.Module:
    try:
        module = make()
    except Exception as error:  # user code may raise anything
        text = error_text(error).partition("\n")[0]
        raise ConfigError(f"model: the function that makes it raised {type(error).__name__}: {text}") from error
    if isinstance(module, nn.Module) and module in _RETURNED_MODULES:
        raise ConfigError("model: the function gave a module that was trained before; it must make a new one")
    return module


def _keeps_first_change(module: nn.Module, weights: dict[str, Tensor], tried: TriedModule) -> bool:
    """Undo what the trials have done to the ``weights``, unless they do it only once; return whether a change stays.

    Such a change is a limit, or an initialisation from data.
    """
    if not changed_tensors(module, weights):
        return False
    before = trained_values(module)
    with torch_seeded(0):
        tried.check()
    with evaluation_mode(module):
        tried.call(module, *tried.batch)
    if not changed_tensors(module, before):
        return True
    restore_values(module, weights)
    return False
