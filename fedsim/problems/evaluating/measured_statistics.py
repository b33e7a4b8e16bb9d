"""Measures the running statistics of BatchNorm for a model that no client has trained as a whole."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from fedsim.core.randomness import Draw
from fedsim.core.vectors import Layout
from fedsim.problems.torch_modules.calls import ModuleCall
from fedsim.problems.torch_modules.modules import evaluation_mode

EXAMPLES = 2048
"""With so many examples, the error of a mean is about a fiftieth of the standard deviation."""


def sampled_batches(rows: Tensor, at_once: int, draw: Draw) -> tuple[Tensor, ...]:
    """Return a random sample of rows, in batches of at most ``at_once``."""
    rows = rows[draw.permutation(len(rows))[:EXAMPLES]]
    batches = min(math.ceil(len(rows) / at_once), len(rows) // 2)  # a variance needs two examples
    return rows.tensor_split(max(1, batches))


def with_measured_statistics(
    x: Tensor, layout: Layout, module: nn.Module, call: ModuleCall, batches: Iterable[tuple[Any, Tensor]]
) -> Tensor:
    """Return a copy of the model ``x [d]`` with the statistics of its own activations on some batches.

    ``module`` must have the parameters ``x``, and is changed.
    """
    parts = layout.split(measured := x.clone())
    layers = ((name, layer) for name, layer in module.named_modules() if isinstance(layer, _BatchNorm))
    norms = {name: layer for name, layer in layers if f"{name}.running_mean" in parts}
    with evaluation_mode(module):  # without dropout, as the statistics will be used
        for norm in norms.values():
            norm.reset_running_stats()
            norm.train().momentum = None  # the plain mean over the batches
        for inputs, targets in batches:
            call(module, inputs, targets)
    for name in (f"{layer}.{kind}" for layer in norms for kind in ("running_mean", "running_var")):
        parts[name].copy_(module.get_buffer(name))
    return measured
