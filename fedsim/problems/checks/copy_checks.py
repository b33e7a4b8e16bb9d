"""Checks on a problem's own examples that a copy of its module has the gradient of the original."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from fedsim.core.errors import ConfigError
from fedsim.problems.base import details_of
from fedsim.problems.evaluating.measuring import load_model
from fedsim.problems.examples.training_set import examples_of
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import REMEDY, Through, Trial, copy_fault, has_own_code, trial
from fedsim.problems.gradients.flat_module import FlatModule


def check_copy(problem: Any, module: nn.Module | None = None) -> None:
    """Raise :class:`ConfigError` if :func:`fault_of_copies` finds a fault."""
    if fault := fault_of_copies(problem, module=module):
        raise ConfigError(f"model: {fault}, and a copy is trained; {REMEDY}")


def fault_of_copies(problem: Any, through: Through | None = None, module: nn.Module | None = None) -> str:
    """Return :func:`copy_fault` for ``module``, by default the problem's; empty if it has no code of a user."""
    if not details_of(problem).has_module():
        return ""
    flat = problem._module_gradients.flat
    module = flat.module if module is None else module
    batch = small_batch(problem) if has_own_code(module, flat.loss) else None
    return "" if batch is None else copy_fault(module, batch, through)


def trial_of(problem: Any) -> Trial:
    """Return the :func:`trial` of the initial model of a problem with one model."""
    flat, batch = problem._module_gradients.flat, small_batch(problem)
    before = flat.values.clone()
    found = "no examples" if batch is None else trial(load_model(flat, problem.sharing, problem.initial()), batch)
    flat.values.copy_(before)
    return found


def small_batch(problem: Any) -> Batch | None:
    """Return two training examples of a problem with one model, or one if only one fits; None if reading fails."""
    flat: FlatModule = problem._module_gradients.flat
    stored = examples_of(problem)
    rows = stored.placed(torch.tensor([0, len(stored) - 1][: problem.micro_batch]))
    try:
        return flat.batch(*stored.read(rows))
    except ConfigError:  # it comes again if a task needs these examples
        return None
