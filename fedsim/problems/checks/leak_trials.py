"""Rejects values outside the trained vector that would pass from one client to the next."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.errors import ConfigError
from fedsim.core.randomness import seeded
from fedsim.data.batching.examples import Examples
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import has_own_code, move_weights, restoring
from fedsim.problems.torch_modules.frozen import frozen_parameters, renormalised
from fedsim.problems.torch_modules.module_checks import (
    StateError,
    buffer_values,
    changed_tensors,
    restore_values,
    trained_values,
)
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode, train_mode

COPIED_BYTES = 2**28
"""Larger frozen weights are not tried, because their copy might not fit into memory."""

REMEDY = "leave requires_grad on for that part, and update and call it under torch.no_grad(), so that it is averaged"


@contextmanager
def naming_leaks(module: nn.Module, batch: Batch, examples: Tensor | Examples) -> Iterator[None]:
    """Context of the first ``check_module``, which fills caches. It names the leak in a ConfigError."""
    if has_own_code(module, batch._loss):
        changes_at_first = _changed_frozen_weight(module, batch)  # the trial for caches could not undo that change
        if changes_at_first and (name := _changed_again(module, batch, examples)):
            raise ConfigError(f"model: training changes the frozen {name}, which then passes between clients; {REMEDY}")
        if not changes_at_first and isinstance(examples, Examples) and _keeps_first_batch(module, batch, examples):
            raise ConfigError(
                f"model: {type(module).__name__} keeps something of its first batch, and uses it for all clients; turn "
                "off its caches, as with GCNConv(cached=False)"
            )
    try:
        yield
    except StateError as error:
        raise ConfigError(f"{error}{remedy_if_frozen(module)}") from None


def check_averaged_buffer(module: nn.Module, batch: Batch, changed_buffers: Collection[str]) -> None:
    """Reject a moving average in a buffer that starts as a copy of a weight. Other trials take it for a constant."""
    weights = [each for each in module.parameters() if each.requires_grad and not is_lazy(each)]
    moving: Collection[str] = ()
    with suppress(Exception):  # other trials report the errors
        constants = {name: each for name, each in module.named_buffers() if name not in changed_buffers}
        copies = [name for name, each in constants.items() if any(map(each.equal, weights))]
        if copies and has_own_code(module, batch._loss):
            with restoring(module, batch._loss.function), seeded(0), torch.no_grad():
                move_weights(weights)
                batch.forward(train_mode(module))  # a mere cache of the weights changes only in this call
                values = {name: module.get_buffer(name).clone() for name in copies}
                batch.forward(module)
                moving = changed_tensors(module, values)
    if moving:
        raise ConfigError(
            f"model: training changes the buffer {min(moving)}, which then passes from client to client; make it an "
            "nn.Parameter, and update and use it under torch.no_grad(), so that it is averaged"
        )


def remedy_if_frozen(module: nn.Module) -> str:
    """Return the end of a message about a leak whose cause is not known."""
    return f"; if it changes frozen weights, {REMEDY}" if frozen_parameters(module) else ""


def _changed_frozen_weight(module: nn.Module, batch: Batch, after: Batch | None = None) -> str:
    """Return the name of a frozen weight that a call in training changes; empty if there is none, or if unknown."""
    frozen = {name: each.data for name, each in module.named_parameters() if not (each.requires_grad or is_lazy(each))}
    if not 0 < sum(each.numel() * each.itemsize for each in frozen.values()) <= COPIED_BYTES:
        return ""
    # Other trials report the errors.
    with suppress(Exception), restoring(other := copy_module(module), batch._loss.function), seeded(0), torch.no_grad():
        if after is not None:
            sibling = copy_module(other, share_frozen=True)
            after.forward(train_mode(other))
            restore_values(other, buffer_values(module))  # each task starts with the initial counters
            frozen = {name: other.get_parameter(name).clone() for name in frozen}
            after.forward(train_mode(sibling))  # a run's copies share frozen weights, and each has a first call
        move_weights(other.parameters())  # an average of equal weights would stay
        batch.forward(train_mode(other))
        exempt = renormalised(other)
        for name, each in changed_tensors(other, frozen).items():
            if id(each) not in exempt and not _is_close(each, frozen[name]):
                return name
    return ""


def _changed_again(module: nn.Module, batch: Batch, examples: Tensor | Examples) -> str:
    """Return the name of a frozen weight that a second batch changes, too, unlike a norm limit or a mask."""
    other, rows = batch, torch.linspace(0, len(examples) - 1, len(batch) + 2)[1:-1].long()
    with suppress(Exception), seeded(0):
        inputs, targets = examples.read(rows) if isinstance(examples, Examples) else (examples[rows], batch.targets)
        other = replace(batch, inputs=inputs, targets=targets.to(batch.targets.dtype))
    # A running maximum changes in only one of the two orders.
    return _changed_frozen_weight(module, batch, after=other) or _changed_frozen_weight(module, other, after=batch)


def _is_close(one: Tensor, other: Tensor) -> bool:
    """Return whether weights differ only by rounding, as they do if they are normalised again."""
    is_comparable = one.is_floating_point() and one.shape == other.shape
    return is_comparable and torch.allclose(one, other, rtol=4 * torch.finfo(one.dtype).eps, atol=0)


def _keeps_first_batch(module: nn.Module, batch: Batch, examples: Examples) -> bool:
    """Return whether the loss of an example depends on which one came first, other than by weights and buffers."""
    losses, state = [], None
    with suppress(Exception):  # a batch of one may fail
        pairs = (examples.read(torch.tensor([row])) for row in (0, len(examples) - 1))
        first, last = (replace(batch, inputs=inputs, targets=targets) for inputs, targets in pairs)
        for earlier in (last, first):
            with restoring(module, batch._loss.function), evaluation_mode(module):
                move_weights(module.parameters())
                earlier.loss(module)
                state = state or trained_values(module) | buffer_values(module)
                if changed_tensors(module, state):
                    return False
                losses.append(np.inf)  # stays if the cache does not fit the next example
                with seeded(0):
                    losses[-1] = float(last.loss(module))
    rounding = max(1e-5, 8 * torch.finfo(batch._dtype).eps)
    return len(losses) == 2 and not np.isclose(losses[0], losses[1], rtol=rounding, equal_nan=True)
