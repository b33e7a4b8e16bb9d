"""Warns of values outside the trained vector that would pass from one client to the next."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import numpy as np
import torch
from torch import nn
from torch.nn.parameter import is_lazy

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import seeded
from fedsim.data.examples import Examples
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import has_own_code, move_weights, restoring
from fedsim.problems.torch_modules.frozen import frozen_parameters, renormalised
from fedsim.problems.torch_modules.module_checks import StateError, buffer_values, changed_tensors, trained_values
from fedsim.problems.torch_modules.modules import copy_module, evaluation_mode, train_mode

__all__: list[str] = []

COPIED_BYTES = 2**28
"""Larger frozen weights are not tried, because their copy might not fit into memory."""

REMEDY = "leave requires_grad on for that part, and update and call it under torch.no_grad(), so that it is averaged"


@contextmanager
def naming_leaks(module: nn.Module, batch: Batch, examples: object) -> Iterator[None]:
    """Context of the first ``check_module``, which fills caches. It explains its refusal, or else warns."""
    changed = line = ""
    if has_own_code(module, batch._loss):
        if changed := _changed_frozen_weight(module, batch):
            line = f"model: training changes the frozen {changed}, which then passes from client to client; {REMEDY}"
        elif isinstance(examples, Examples) and _keeps_first_batch(module, batch, examples):
            line = (
                f"model: {type(module).__name__} keeps something of its first batch, and uses it for all clients; turn "
                "off its caches, as with GCNConv(cached=False)"
            )
    try:
        yield
    except StateError as error:
        raise ConfigError(line if changed else f"{error}{remedy_if_frozen(module)}") from None
    if line:
        warn_once(line)


def warn_of_averaged_buffer(module: nn.Module, batch: Batch, changed_buffers: Collection[str]) -> None:
    """Warn of a moving average in a buffer that starts as a copy of a weight. Other trials take it for a constant."""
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
        warn_once(
            f"model: training changes the buffer {min(moving)}, which then passes from client to client; make it an "
            "nn.Parameter, and update and use it under torch.no_grad(), so that it is averaged"
        )


def remedy_if_frozen(module: nn.Module) -> str:
    """Return the end of a message about a leak whose cause is not known."""
    return f"; if it changes frozen weights, {REMEDY}" if frozen_parameters(module) else ""


def _changed_frozen_weight(module: nn.Module, batch: Batch) -> str:
    """Return the name of a frozen weight that a call in training changes; empty if there is none, or if unknown."""
    exempt = renormalised(module)
    frozen = {name: each.data for name, each in module.named_parameters() if not (each.requires_grad or is_lazy(each))}
    if not 0 < sum(each.numel() * each.itemsize for each in frozen.values()) <= COPIED_BYTES:
        return ""
    # Other trials report the errors.
    with suppress(Exception), restoring(other := copy_module(module), batch._loss.function), seeded(0), torch.no_grad():
        move_weights(other.parameters())  # an average of equal weights would stay
        batch.forward(train_mode(other))
        return next(
            (name for name in changed_tensors(other, frozen) if id(module.get_parameter(name)) not in exempt), ""
        )
    return ""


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
