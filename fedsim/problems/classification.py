"""The problems of classification and regression by any torch module."""

from __future__ import annotations

from typing import Any

from fedsim.problems.scoring.output_kinds import OUTPUT_KINDS
from fedsim.problems.supervised import Supervised


class _KindsOf:
    """An attribute of a class: the names of the kinds of targets that belong to one problem."""

    def __init__(self, problem: str) -> None:
        self._problem = problem

    def __get__(self, *_: Any) -> tuple[str, ...]:
        return tuple(name for name, kind in OUTPUT_KINDS.items() if kind.problem in (self._problem, "both"))


class Classification(Supervised):
    """Classification of examples by a torch module."""

    allowed_targets = _KindsOf("classification")


class Regression(Supervised):
    """Prediction of numbers, or of survival, by a torch module."""

    allowed_targets = _KindsOf("regression")
