"""Keeps a resumed run with the code that began it: autograd or manual layers, for models with BatchNorm or GroupNorm.

The two differ by rounding, and releases before 0.9.0 only had autograd.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.problems import Problem
from fedsim.problems.architectures import each_model
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.supervised import BEGAN_WITH_AUTOGRAD, Supervised, gradients_of, train_norms_by_autograd
from fedsim.runs.loading import load

__all__: list[str] = []

MANUAL_NORMS = "manual_norms"
"""Key of a manifest. Only runs whose BatchNorm or GroupNorm is a manual layer have it."""


def choose_norms(problem: Problem, resumed: Any) -> None:
    """Choose the code before a problem is prepared. ``resumed`` is the directory of a run that goes on, or None."""
    train_norms_by_autograd(problem, began_without(MANUAL_NORMS, resumed))


def began_without(key: str, resumed: Any) -> bool:
    """Return whether a run goes on in the directory ``resumed``, and its manifest lacks a key."""
    with suppress(FedsimError):  # a missing or damaged run is rejected later
        return isinstance(resumed, Path) and not load(resumed).manifest.get(key)
    return False


def norm_traits(problem: Problem) -> dict[str, bool]:
    """Return the entry of the manifest for a prepared problem, if it has one."""
    return {MANUAL_NORMS: True} if any(each.normalises for each in _gradients(problem)) else {}


def keeps_autograd(problem: Problem) -> bool:
    """Return whether a prepared problem uses autograd only because its run began with it."""
    return any(each.obstacle == BEGAN_WITH_AUTOGRAD for each in _gradients(problem))


def _gradients(problem: Problem) -> list[Gradients]:
    return [gradients_of(own) for own, _ in each_model(problem) if isinstance(own, Supervised)]
