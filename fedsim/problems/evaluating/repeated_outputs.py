"""Gives the trial of a user's metric the labels of many texts, at the cost of a few short ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.text_models.text_batches import shortened
from fedsim.problems.torch_modules.calls import Forward

COMPUTED = 8
"""The number of texts whose outputs are repeated."""


def with_repeated_outputs(
    flat: FlatModule, forward: Callable[[Any, Tensor], Forward], batches: Iterable[tuple[Any, Tensor]]
) -> Iterator[Forward]:
    """Yield for each batch its own targets, and outputs of the right shape that repeat those of the first texts.

    A metric such as the AUC may need a label of each class, but the outputs of an untrained model mean nothing.
    """
    first = None
    for inputs, targets in batches:
        first = first or forward(*shortened(flat.module, inputs, targets, COMPUTED))
        outputs = first.outputs
        has_positions = targets.ndim == 2 and targets.dtype is torch.int64
        if has_positions and outputs.shape[:2] != first.targets.shape:  # the classes come before the positions
            yield forward(inputs, targets)
            continue
        for axis in range(2 if has_positions else 1):
            outputs = outputs.index_select(axis, torch.arange(targets.shape[axis]) % outputs.shape[axis])
        yield Forward(outputs, flat.call.targets_of_outputs(targets), None, None)
