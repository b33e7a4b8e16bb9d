"""Measures the running statistics of BatchNorm for a model that no client has trained as a whole."""

from __future__ import annotations

import math

import numpy as np
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from fedsim.core.randomness import Draw
from fedsim.problems.supervised import Supervised, evaluator_of, examples_of
from fedsim.problems.torch_modules.modules import evaluation_mode

__all__: list[str] = []

EXAMPLES = 2048
"""With so many examples, the error of a mean is about a fiftieth of the standard deviation."""


class MeasuredStatistics:
    """Gives models the statistics of their own activations on a fixed sample of the clients' training examples.

    Args:
        problem: the prepared problem.
        draw: chooses the examples.
    """

    def __init__(self, problem: Supervised, draw: Draw) -> None:
        rows = problem.training_rows(np.flatnonzero(problem.samples))
        rows = rows[draw.permutation(len(rows))[:EXAMPLES]]
        batches = min(
            math.ceil(len(rows) / evaluator_of(problem).at_once), len(rows) // 2
        )  # a variance needs two examples
        self._problem, self._batches = problem, rows.tensor_split(max(1, batches))
        self._last: tuple[Tensor, Tensor] | None = None

    def of(self, x: Tensor) -> Tensor:
        """Return the model ``x [d]`` with such statistics. Neither tensor may be changed afterwards."""
        if self._last is None or self._last[0] is not x:
            self._last = x, self._measure(x)
        return self._last[1]

    def _measure(self, x: Tensor) -> Tensor:
        problem, measured = self._problem, x.clone()
        module, parts = problem.module_at(x), problem.layout.split(measured)
        layers = ((name, layer) for name, layer in module.named_modules() if isinstance(layer, _BatchNorm))
        norms = {name: layer for name, layer in layers if f"{name}.running_mean" in parts}
        with evaluation_mode(module):  # without dropout, as the statistics will be used
            for norm in norms.values():
                norm.reset_running_stats()
                norm.train().momentum = None  # the plain mean over the batches
            for rows in self._batches:
                problem.call(module, *examples_of(problem).read(rows))
        for name in (f"{layer}.{kind}" for layer in norms for kind in ("running_mean", "running_var")):
            parts[name].copy_(module.get_buffer(name))
        return measured
