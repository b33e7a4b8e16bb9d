"""Converts examples to the dtype that a module takes, and chooses a few of them to try the module."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.problems.text_models.text_batches import WithoutProducts
from fedsim.problems.torch_modules.calls import ModuleCall, call_by_signature, find_call, label_argument
from fedsim.problems.torch_modules.frozen import is_huggingface
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode, has_users_hooks, has_users_layers


def floating_dtype(module: nn.Module) -> torch.dtype:
    """The dtype of the module's first floating-point parameter; float32 if there is none."""
    return next((each.dtype for each in module.parameters() if each.is_floating_point()), torch.float32)


def inputs_for(module: nn.Module, data: Dataset) -> tuple[Any, Any]:
    """The data's ``train_x`` and ``test_x`` in the dtype that the module takes.

    Whole numbers become int64 if the module accepts whole numbers, such as a module with an embedding. All other
    examples become floats of the module's dtype. If the module accepts neither, whole numbers become int64:
    :func:`check_module` then reports why they fail, for example because an embedding is too small.

    Raises:
        ConfigError: if a whole number cannot be represented exactly as a float.
    """
    dtype = floating_dtype(module)
    if data.is_lazy:
        return data.train_x.to(dtype), data.test_x.to(dtype)
    if not data.train_x.is_floating_point():
        codes = data.train_x.long(), data.test_x.long()
        floats = torch.zeros(2, *data.shape, dtype=dtype)
        if _can_run(module, _some_examples(*codes)) or not _can_run(module, floats):
            return codes
    return data.as_floats(dtype)


def trial_batch(train: Tensor | Examples, test: Any, labels: Tensor, dtype: torch.dtype) -> tuple[Any, Tensor]:
    """Inputs and targets of some examples. If the examples are tensors, the targets are those of other examples."""
    if isinstance(train, Examples):
        inputs, targets = train.read(train.some_rows())
    else:
        inputs = _some_examples(train, test)
        targets = labels[torch.arange(len(inputs)) % len(labels)]
    return inputs, targets.to(dtype) if targets.is_floating_point() else targets


def call_for(
    module: nn.Module, examples: Tensor | Examples, inputs: Any, targets: Tensor, own_loss: bool | None
) -> ModuleCall:
    """Return how to call a module for the training ``examples``. Other arguments are those of :func:`find_call`."""
    call = ModuleCall()
    if isinstance(examples, Examples):
        named = examples.first_batch()[0]
        call = call if named.args else call_by_signature(module, list(named.kwargs))
    if not own_loss and label_argument(module) is None:
        return call
    # Lazy layers must draw their weights in the first call of check_module.
    tried = copy_module(module) if any(map(is_lazy, module.parameters())) else module
    with evaluation_mode(tried):
        return find_call(tried, call, inputs, targets, own_loss)


def for_shapes(module: nn.Module) -> AbstractContextManager[Any]:
    """Return the context for a pass whose values do not matter. A user's code gets real ones, which it may cache."""
    if is_huggingface(module) and not has_users_layers(module) and not has_users_hooks(module):
        return WithoutProducts()
    return nullcontext()


def _some_examples(train: Tensor, test: Tensor) -> Tensor:
    """Copies of some examples, to test a module.

    If the examples are floats, they come from all parts of the training set, because it may be sorted. If they are
    whole numbers, they are those with the smallest and the largest number, for which an embedding may be too small.
    """
    if train.is_floating_point():
        return train[:: max(1, len(train) // 4)][:4].clone()
    extremes = []
    for part in (train, test):
        flat = part.flatten(1)
        extremes += [part[flat.amin(1).argmin()], part[flat.amax(1).argmax()]]
    return torch.stack(extremes)


def _can_run(module: nn.Module, x: Tensor) -> bool:
    """Whether a forward pass for examples ``x`` raises no exception."""
    try:
        with torch.no_grad(), for_shapes(module):
            copy_module(module, share_frozen=True)(x)
    except Exception:  # user code may raise anything
        return False
    return True
