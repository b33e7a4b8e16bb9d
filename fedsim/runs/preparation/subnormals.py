"""Lets the backward pass of LSTM layers treat subnormal numbers as zero.

Gradients vanish on their way back through time, and Intel's processors are very slow on the smallest floats. The last
bits of results can change, so a resumed run keeps the choice that began it. Releases before 0.11.0 never flushed.
"""

from __future__ import annotations

from torch import nn

from fedsim.problems import Problem
from fedsim.problems.architectures import each_model
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.graphs import IN_LSTM, Flushing
from fedsim.problems.supervised import Supervised, gradients_of

__all__: list[str] = []

FLUSHED_SUBNORMALS = "flushed_subnormals"
"""Key of a manifest, with a value of ``Flushing``. Only runs that flush them have it."""


def flush_subnormals(problem: Problem, where: Flushing) -> None:
    """Let the recurrent modules of a prepared problem flush them, until the next preparation."""
    kinds = nn.LSTM if where == IN_LSTM else (nn.RNNBase, nn.RNNCellBase)
    for flat in _modules(problem):
        if any(isinstance(part, kinds) for part in flat.module.modules()):
            flat.flushes_subnormals = where


def subnormal_traits(problem: Problem) -> dict[str, Flushing]:
    """Return the entry of the manifest for a prepared problem, if it has one."""
    for flat in _modules(problem):
        if flat.flushes_subnormals:
            return {FLUSHED_SUBNORMALS: flat.flushes_subnormals}
    return {}


def _modules(problem: Problem) -> list[FlatModule]:
    return [gradients_of(own).flat for own, _ in each_model(problem) if isinstance(own, Supervised)]
