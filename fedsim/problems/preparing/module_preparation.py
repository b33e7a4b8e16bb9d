"""Builds the module of a supervised problem, tries it on some examples, and finds its shared and private parts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.messages.name_lists import shortened
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.core.state_dicts import packed
from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.problems.checks.form_choice import FormChoice
from fedsim.problems.checks.further_outputs import FurtherOutputsError, check_output_count, check_renumbering
from fedsim.problems.checks.leak_trials import check_averaged_buffer, naming_leaks
from fedsim.problems.checks.module_mistakes import (
    check_logits,
    warn_of_training_step,
)
from fedsim.problems.checks.tensor_checks import check_dtypes, check_overlaps
from fedsim.problems.checks.trial_traces import undo_trials
from fedsim.problems.evaluating.evaluation_batches import BatchLimit, try_evaluation
from fedsim.problems.evaluating.evaluator import ForwardCost, forward_cost
from fedsim.problems.examples.data_use import has_own_model
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.head import private_parameters
from fedsim.problems.models import Model
from fedsim.problems.scoring.label_fit import BALANCED
from fedsim.problems.scoring.losses import MODEL_LOSS, check_user_loss
from fedsim.problems.scoring.measures import Measure, has_ignored
from fedsim.problems.scoring.output_kinds import is_loss_of_kind, output_kind
from fedsim.problems.scoring.predictions import Predictions, predictions_for
from fedsim.problems.sharing import Sharing
from fedsim.problems.torch_modules.calls import ModuleCall, TrialError
from fedsim.problems.torch_modules.causality import CONFIRMING_EXAMPLES, check_targets_unseen, without_second_shift
from fedsim.problems.torch_modules.frozen import saved_state, train_below_adapters
from fedsim.problems.torch_modules.layer_state import LayerState
from fedsim.problems.torch_modules.module_checks import (
    SideEffects,
    changed_tensors,
    check_module,
    check_output_is_used,
    restore_values,
    trained_values,
)
from fedsim.problems.torch_modules.modules import (
    copy_module,
    evaluation_mode,
    in_main_memory,
    warn_of_evaluation_mode,
    without_hub_kernels,
)
from fedsim.problems.torch_modules.trial_batch import call_for, floating_dtype, inputs_for, trial_batch

_RETURNED_MODULES: WeakSet[nn.Module] = WeakSet()
"""The modules that users' functions have returned, to detect a function that returns a trained module again."""


class PreparedModule(NamedTuple):
    """A module that has passed all checks, and what they have shown."""

    flat: FlatModule
    train_x: Any
    """The training examples in the dtype that the module takes."""
    test_x: Any
    trial: Any
    """The batch on which the module was tried."""
    draws_random_numbers: bool
    has_outputs: bool
    """False if the module returns only a loss."""
    returns_outputs: bool
    """Whether ``module(inputs)`` itself is the tensor of outputs."""
    initialised_from_data: bool
    predictions: Predictions | None
    """What the outputs stand for, if the loss is the user's."""
    limit: BatchLimit
    cost: ForwardCost


class TriedModule(NamedTuple):
    """How a module is called, and what its first calls have shown."""

    call: ModuleCall
    batch: tuple[Any, Tensor]
    loss: Measure
    effects: SideEffects
    check: Callable[[], object]
    """Repeats these calls."""
    has_outputs: bool = True
    predictions: Predictions | None = None


def try_module(
    problem: Any, data: Dataset, forms: FormChoice, module: nn.Module, train_x: Any, test_x: Any
) -> TriedModule:
    """Find out how to call a module from examples to outputs, and try it with the problem's loss."""
    warn_of_training_step(module)
    kind, loss = output_kind(data.targets), problem._loss
    # None trains the loss that the module returns, provided that there is one.
    own_loss = None if problem._has_default_loss and kind.takes_model_loss else problem.loss == "model"
    examples, targets = trial_batch(train_x, test_x, data.train_y, floating_dtype(module))
    call = call_for(module, train_x, examples, targets, own_loss)
    call = replace(call, aligns_masks=targets.ndim > 2 and not callable(problem.loss), output=problem._output)
    if call.shift and not own_loss:
        call = without_second_shift(module, call, *_labelled_trial(train_x, data))
    has_outputs = _has_outputs(module, call, examples, targets)
    batch, predictions = Batch(examples, targets, call, loss, floating_dtype(module)), None
    # A user's loss function may take outputs of any shape.
    is_free = callable(problem.loss) or not has_outputs
    are_rows, is_sequence = has_outputs and not data.is_lazy, data.targets == "sequence"
    try:
        shape = None if is_free else kind.output_shape(targets, output_count(problem, data))
        check = partial(check_module, module, examples, shape, call, targets, are_rows, more_classes=is_sequence)
        with naming_leaks(module, batch, train_x):
            effects = check()
    except ConfigError:
        if not is_free and has_own_model(problem) and problem.loss != "binary":
            check_output_count(module, batch, data)
        raise
    check_averaged_buffer(module, batch, effects.changed_buffers)
    if call.own_loss:
        loss = MODEL_LOSS
        if not has_outputs:
            check_renumbering(module, batch, data, hides_outputs=True)
    elif callable(problem.loss):
        with evaluation_mode(module):
            outputs, aligned = call(module, examples, targets)[:2]
            loss = forms.choose("loss", loss, outputs, aligned)
            check_user_loss(loss, outputs, aligned)
            predictions = predictions_for(loss, outputs, aligned, data.outputs, kind)
        check_renumbering(module, replace(batch, _loss=loss), data)
        if data.classes:
            problem._label_fit = problem._label_fit.with_loss(loss, data.classes, outputs.numel() // aligned.numel())
    if is_sequence:
        classes_first = predictions is not None and predictions.classes_first
        read_more = partial(_labelled_trial, train_x, data, CONFIRMING_EXAMPLES)
        check_targets_unseen(module, call, *_labelled_trial(train_x, data), classes_first, read_more)
    return TriedModule(call, (examples, targets), loss, effects, check, has_outputs, predictions)


def prepare_module(
    problem: Any, data: Dataset, randomness: Randomness, attempt: Callable[[nn.Module, Any, Any], TriedModule]
) -> PreparedModule:
    """Build and check the module of a supervised problem, and convert the inputs to its dtype.

    Args:
        problem: has the settings.
        data: the examples, with the targets that the model learns.
        randomness: source of the run's random numbers.
        attempt: tries the module, given the inputs for training and for testing.

    Raises:
        ConfigError: if the module cannot be built, or does not fit the data or the settings.
    """
    with torch_seeded(randomness("model").torch_seed()):
        module = without_hub_kernels(build_module(problem, data))
        if problem._trains_below_adapters:
            train_below_adapters(module)
        check_dtypes(module)
        dtype, weights, state = floating_dtype(module), trained_values(module), LayerState(module)
        train_x, test_x = inputs_for(module, data)
        try:
            tried = attempt(module, train_x, test_x)
        except (TrialError, FurtherOutputsError):
            _RETURNED_MODULES.discard(module)  # it is not trained, and may be tried with other inputs or labels
            state.restore(state.changed())
            raise
    call, (examples, targets) = tried.call, tried.batch
    limit, returns_outputs = try_evaluation(module, call, examples, targets)
    if returns_outputs and call.output is not None:
        check_output_is_used(module, call, examples, targets)
        returns_outputs = False
    cost = forward_cost(module, call, examples, targets)
    is_initialised = _keeps_first_change(module, weights, tried)
    batch = Batch(examples, targets, call, tried.loss, dtype)
    changing = {*tried.effects.changed_buffers, *undo_trials(module, state, batch, changed_tensors(module, weights))}
    changed_buffers = [name for name, _ in module.named_buffers() if name in changing]
    del weights, state
    check_dtypes(module, changed_buffers)
    packed(saved_state(module))  # rejects what the model's file cannot hold
    if problem.compile and data.is_lazy:
        raise ConfigError(f"problem.compile=true: needs examples in one tensor, {data.name} is read in batches")
    if problem.precision == "bfloat16" and dtype is not torch.float32:
        name = str(dtype).removeprefix("torch.")
        raise ConfigError(f"problem.precision=bfloat16: needs a model of float32 parameters, this one's are {name}")
    if has_own_model(problem):
        check_logits(module, batch, tried.loss)
    flat = FlatModule(module, problem.precision, problem.compile, tried.loss, changed_buffers, call)
    return PreparedModule(
        flat, train_x, test_x, flat.batch(examples, targets), tried.effects.draws, tried.has_outputs, returns_outputs,
        is_initialised, tried.predictions, limit, cost,
    )  # fmt: skip


def build_module(problem: Any, data: Dataset) -> nn.Module:
    """Return a new module, according to the problem's setting ``model``."""
    model = problem.model
    if isinstance(model, nn.Module):
        check_overlaps(model)  # before a copy hides them
        module = in_main_memory(model)
        return copy_module(module, share_frozen=True, stands_in=True) if module is model else module
    if isinstance(model, Model):
        try:
            module = _build_for_data(model, problem, data)
        except TypeError as error:
            if isinstance(model, type):  # not rejected earlier, because a class with static methods is a valid model
                name = model.__name__
                raise ConfigError(f"model={name}: is a class; pass an object, as in model={name}()") from error
            raise
    else:
        try:
            module = model()
        except Exception as error:  # user code may raise anything
            text = error_text(error).partition("\n")[0]
            raise ConfigError(f"model: the function that makes it raised {type(error).__name__}: {text}") from error
        if isinstance(module, nn.Module) and module in _RETURNED_MODULES:
            raise ConfigError("model: the function gave a module that was trained before; it must make a new one")
    if not isinstance(module, nn.Module):
        raise ConfigError(f"model: made a {type(module).__name__}, not a torch module")
    check_overlaps(module)
    _RETURNED_MODULES.add(module)
    return in_main_memory(module)


def _build_for_data(model: Model, problem: Any, data: Dataset) -> nn.Module:
    check = getattr(model, "check", None)
    if check is not None:
        check(data)
    try:
        return model.build(data.shape, output_count(problem, data))
    except RuntimeError as error:  # torch: not enough memory
        raise ConfigError(f"model: {type(model).__name__} cannot be built: {error_text(error)}") from error


def output_count(problem: Any, data: Dataset) -> int:
    """Return the number of a model's outputs for one example or position.

    Raises:
        ConfigError: if the loss or ``class_weights`` are for another number of classes.
    """
    weights = problem.class_weights
    if weights and weights != BALANCED and len(weights) != data.outputs:
        raise ConfigError(f"problem.class_weights: {len(weights)} numbers for {data.outputs} classes")
    return output_kind(data.targets).outputs(data, problem.loss)


def _labelled_trial(train_x: Tensor | Examples, data: Dataset, count: int = 4) -> tuple[Any, Tensor]:
    """Some training examples with their own targets, in the form that the module takes."""
    if isinstance(train_x, Examples):
        return train_x.read(train_x.some_rows(count))
    return train_x[:count].clone(), data.train_y[:count]


def _has_outputs(module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor) -> bool:
    """Whether the module returns more than its own loss."""
    if not call.own_loss:
        return True
    with evaluation_mode(module):
        return call(module, inputs, targets).outputs is not None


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


def setting_against_layers(problem: Any) -> str:
    """Return what excludes manual layers for any module of a problem that has its examples; empty if nothing does."""
    if problem.precision != "float32" or problem.compile:
        return f"of problem.{'compile' if problem.compile else 'precision'}"
    if problem.class_weights or problem.label_smoothing:
        return f"of problem.{'class_weights' if problem.class_weights else 'label_smoothing'}"
    if is_loss_of_kind(problem):
        return f"of problem.targets={problem.targets}"
    if problem.micro_batch:
        return "of problem.micro_batch"
    if isinstance(problem.train_x, Examples):
        return "the examples are read in batches"
    return "the targets are masks or have gaps" if problem.train_y.ndim > 2 or has_ignored(problem.train_y) else ""


def divide_model(
    problem: Any, prepared: PreparedModule, initial: Tensor, keeps_all: bool = False
) -> tuple[Sharing | None, tuple[str, ...], tuple[str, ...]]:
    """Determine which part of the model clients send, and return the problem's ``sharing, counters, remarks``.

    With ``keeps_all``, the strategy has clients keep their whole models.

    Raises:
        ConfigError: if the settings do not fit the module's parameters or running statistics.
    """
    flat, remarks = prepared.flat, []
    private_names, layout = private_parameters(flat.module, problem.private, prepared.trial), flat.layout
    statistics = [name for name in flat.changed_buffers if name in layout.names]
    counters = tuple(name for name in flat.changed_buffers if name not in layout.names)
    if statistics and problem.buffers == "reject":
        raise ConfigError(
            f"problem.buffers=reject: the model has running statistics, {', '.join(statistics)}; use GroupNorm"
        )
    if statistics and problem.compile:
        raise ConfigError(
            f"problem.compile=true: needs a model without running statistics, this one has {statistics[0]}"
        )
    if keeps_all:
        private_names = set(layout.names)
    elif private_names >= set(layout.names) - set(statistics):
        warn_once("problem.private: all parameters are private, so clients share none; take a model with more layers")
    if problem.buffers == "local":
        if not statistics:
            raise ConfigError("problem.buffers=local: has no effect, the model has no running statistics")
        private_names |= set(statistics)
    elif statistics and not keeps_all:
        remarks.append(f"the server averages the model's running statistics: {shortened(statistics, 4)}")
    if counters:
        remarks.append(f"reset in each task: {shortened(counters, 4)}")
    sharing = Sharing(layout, initial, private_names) if private_names or statistics else None
    if sharing is not None and private_names:
        items = f"{len(sharing.private_positions)} of {layout.size} numbers"
        remarks.append(f"clients do not send {items} of their models: {shortened(sharing.private_names, 4)}")
    return sharing, counters, (*remarks, *warn_of_evaluation_mode(flat.module))
