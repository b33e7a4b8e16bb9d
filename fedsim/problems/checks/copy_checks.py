"""Checks on a problem's own examples that a copy of its module has the gradient of the original."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import nn

from fedsim.core.errors import ConfigError
from fedsim.problems.evaluating.example_sets import ExampleSet
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import REMEDY, Through, copy_fault, has_own_code
from fedsim.problems.gradients.gradients import Gradients


class CopyCheck(NamedTuple):
    """A module, and the training examples on which its copies are tried."""

    gradients: Gradients
    examples: ExampleSet
    micro_batch: int | None

    def check(self, module: nn.Module | None = None, use: str = "a copy is trained") -> None:
        """Raise :class:`ConfigError` if :meth:`fault` finds one. ``use`` says why that matters."""
        fault = self.fault(module=module)
        if fault:
            raise ConfigError(f"model: {fault}, and {use}; {REMEDY}")

    def fault(self, through: Through | None = None, module: nn.Module | None = None) -> str:
        """Return :func:`copy_fault` for ``module``, by default the prepared one; empty if it has no code of a user."""
        if module is None:
            module = self.gradients.flat.module
        if not has_own_code(module, self.gradients.flat.loss):
            return ""
        batch = self.small_batch()
        if batch is None:
            return ""
        return copy_fault(module, batch, through)

    def small_batch(self) -> Batch | None:
        """Return the first and the last example, or one if only one fits; None if reading fails."""
        rows = [0, len(self.examples) - 1][: self.micro_batch]
        try:
            pair = self.examples.read(self.examples.placed(torch.tensor(rows)))
        except ConfigError:  # it comes again if a task needs these examples
            return None
        return self.gradients.flat.batch(*self.gradients.for_trial(*pair))
