"""Finds out how to call a module from examples to outputs, and tries it with the problem's loss."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError, error_text
from fedsim.data.batching.batches import tensors_in
from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.problems.checks.form_choice import FormChoice
from fedsim.problems.checks.further_outputs import check_output_count, check_renumbering
from fedsim.problems.checks.leak_trials import check_averaged_buffer, naming_leaks
from fedsim.problems.checks.module_mistakes import warn_of_training_step
from fedsim.problems.evaluating.pass_sizes import PassSizes, measure_pass
from fedsim.problems.given.options import PreparationOptions
from fedsim.problems.given.origins import is_users_model
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import has_own_code
from fedsim.problems.preparing.model_settings import ModelSettings, output_count
from fedsim.problems.scoring.losses import MODEL_LOSS, check_user_loss
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.scoring.output_kinds import output_kind
from fedsim.problems.scoring.predictions import Predictions, predictions_for
from fedsim.problems.text_models.text_batches import shortened, text_arguments
from fedsim.problems.torch_modules.calls import ModuleCall, TrialError
from fedsim.problems.torch_modules.causality import CONFIRMING_EXAMPLES, check_targets_unseen, without_second_shift
from fedsim.problems.torch_modules.frozen import huggingface_packages
from fedsim.problems.torch_modules.module_checks import SideEffects, check_module
from fedsim.problems.torch_modules.modules import evaluation_mode
from fedsim.problems.torch_modules.trial_batch import call_for, floating_dtype, for_shapes, trial_batch


class TriedModule(NamedTuple):
    """How a module is called, and what its first calls have shown."""

    call: ModuleCall
    batch: tuple[Any, Tensor]
    loss: Measure
    effects: SideEffects
    check: Callable[[], object]
    """Repeats these calls."""
    has_outputs: bool = True
    """False if the module returns only a loss."""
    predictions: Predictions | None = None
    """What the outputs stand for, if the loss is the user's."""
    outputs_per_label: int | None = None
    """The number of outputs that the user's loss gets for one label, if the labels are classes."""
    metrics: dict[str, Measure] | None = None
    """The metrics, if the trial has determined them, as that of a user's step does."""
    whole_sizes: PassSizes | None = None
    """If ``batch`` has shortened texts: the sizes for the whole ones."""


def try_module(
    settings: ModelSettings,
    options: PreparationOptions,
    loss: Measure,
    data: Dataset,
    forms: FormChoice,
    module: nn.Module,
    train_x: Any,
    test_x: Any,
) -> TriedModule:
    """Try a module on a few examples. ``train_x`` and ``test_x`` are the inputs in the dtype that it takes.

    Raises:
        ConfigError: if the module or the loss does not fit the data.
        FurtherOutputsError: if the data need a class for each output of the module.
    """
    warn_of_training_step(module)
    whole = trial_batch(train_x, test_x, data.train_y, floating_dtype(module))
    attempt = partial(_try_batch, settings, options, loss, data, forms, module, train_x)
    if _takes_short_texts(module, loss, train_x, whole[0]):
        # After a failure, the whole texts decide. The user knows their shapes, which the message names.
        with suppress(TrialError):
            return attempt(*shortened(module, *whole, classes=data.outputs), whole)
        forms.forget()
    return attempt(*whole)


def _takes_short_texts(module: nn.Module, loss: Measure, train_x: Tensor | Examples, inputs: Any) -> bool:
    """Whether the module is a text model, and neither it nor the loss can rely on the length of the examples."""
    if text_arguments(inputs) is None or not huggingface_packages(module):
        return False
    if isinstance(train_x, Examples):
        with suppress(ConfigError):  # a user's collate may need several examples
            singles = [train_x.read(row)[0] for row in torch.split(train_x.some_rows(), 1)]
            if len({each.shape for each in tensors_in(singles)}) > 1:
                return True
    return not has_own_code(module, loss)


def _whole_sizes(module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor) -> PassSizes:
    """Measure whole texts, if possible without their products. This still shows if a token has no embedding."""
    try:
        with for_shapes(module):
            return measure_pass(module, call, inputs, targets)
    except Exception as error:  # user code may raise anything
        raise TrialError(error_text(error)) from error


def _try_batch(
    settings: ModelSettings,
    options: PreparationOptions,
    loss: Measure,
    data: Dataset,
    forms: FormChoice,
    module: nn.Module,
    train_x: Any,
    examples: Any,
    targets: Tensor,
    whole: tuple[Any, Tensor] | None = None,
) -> TriedModule:
    """Try a module on one batch. If this has shortened texts, ``whole`` has them as they are."""
    call = _find_call(settings, options, data, module, train_x, examples, targets)
    has_outputs = _has_outputs(module, call, examples, targets)
    batch = Batch(examples, targets, call, loss, floating_dtype(module))

    # A user's loss function may take outputs of any shape.
    has_fixed_shape = has_outputs and not callable(settings.loss)
    is_sequence = data.targets == "sequence"
    try:
        shape = None
        if has_fixed_shape:
            shape = output_kind(data.targets).output_shape(targets, output_count(settings, data))
        are_rows = has_outputs and not data.is_lazy
        check = partial(check_module, module, examples, shape, call, targets, are_rows, more_classes=is_sequence)
        with naming_leaks(module, batch, train_x):
            effects = check()
    except ConfigError:
        if has_fixed_shape and is_users_model(settings.model) and settings.loss != "binary":
            check_output_count(module, batch, data)
        raise
    check_averaged_buffer(module, batch, effects.changed_buffers)

    tried = TriedModule(call, (examples, targets), loss, effects, check, has_outputs)
    if whole is not None:
        tried = tried._replace(whole_sizes=_whole_sizes(module, call, *whole))
    if call.own_loss:
        tried = tried._replace(loss=MODEL_LOSS)
        if not has_outputs:
            check_renumbering(module, batch, data, hides_outputs=True)
    elif callable(settings.loss):
        tried = _with_users_loss(tried, module, batch, data, forms)

    if is_sequence:
        classes_first = tried.predictions is not None and tried.predictions.classes_first
        read_more = partial(_labelled_trial, train_x, data, CONFIRMING_EXAMPLES)
        labelled = _labelled_trial(train_x, data)
        check_targets_unseen(module, call, *labelled, classes_first, read_more, shortens=whole is not None)
    return tried


def _find_call(
    settings: ModelSettings,
    options: PreparationOptions,
    data: Dataset,
    module: nn.Module,
    train_x: Any,
    examples: Any,
    targets: Tensor,
) -> ModuleCall:
    """Return how the module gets a batch, and whether its own loss is trained."""
    own_loss: bool | None = settings.loss == "model"
    if options.has_default_loss and output_kind(data.targets).takes_model_loss:
        own_loss = None  # trains the loss that the module returns, provided that there is one
    call = call_for(module, train_x, examples, targets, own_loss)
    call = replace(call, aligns_masks=targets.ndim > 2 and not callable(settings.loss), output=options.output)
    if call.shift and not own_loss:
        call = without_second_shift(module, call, *_labelled_trial(train_x, data))
    return call


def _with_users_loss(
    tried: TriedModule, module: nn.Module, batch: Batch, data: Dataset, forms: FormChoice
) -> TriedModule:
    """Choose the form of the tensors for a user's loss function, and find what the outputs stand for."""
    with evaluation_mode(module):
        outputs, targets = tried.call(module, *tried.batch)[:2]
        loss = forms.choose("loss", tried.loss, outputs, targets)
        check_user_loss(loss, outputs, targets)
        predictions = predictions_for(loss, outputs, targets, data.outputs, output_kind(data.targets))
    check_renumbering(module, replace(batch, _loss=loss), data)
    tried = tried._replace(loss=loss, predictions=predictions)
    if data.classes:
        tried = tried._replace(outputs_per_label=outputs.numel() // targets.numel())
    return tried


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
