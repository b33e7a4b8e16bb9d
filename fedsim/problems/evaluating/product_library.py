"""Decides whether the passes of a model gain by oneDNN, for which each of their matrix products costs a call of Python.

The decision depends only on the model and a batch size, so all threads and workers of a run agree.
"""

from __future__ import annotations

from torch import nn

from fedsim.core.process.onednn import SHORTEST_SIDE
from fedsim.core.process.products import TORCH
from fedsim.problems.evaluating.evaluator import ForwardCost

SMALLEST_MODEL = 2**19
"""A model with fewer multiplications for an example gains nothing."""

SMALLEST_LAYER = 2**22
"""Nor does a batch with fewer multiplications in the average call of a layer."""


def library_for_batches(library: str, module: nn.Module, cost: ForwardCost, examples: int) -> str:
    """Return the run's ``library`` if batches of so many examples gain by it, otherwise torch's default."""
    if library == TORCH or cost.multiplications < SMALLEST_MODEL:
        return TORCH
    if examples * cost.multiplications < SMALLEST_LAYER * cost.layers:
        return TORCH
    # One call of a recurrent layer makes a product for each position, with a row for each example.
    if examples < SHORTEST_SIDE and any(isinstance(part, nn.RNNBase) for part in module.modules()):
        return TORCH
    return library
