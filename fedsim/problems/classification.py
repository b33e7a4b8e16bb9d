"""The problems of classification and regression by any torch module."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fedsim.problems.scoring.output_kinds import OUTPUT_KINDS
from fedsim.problems.supervised import Supervised


class _KindsOf:
    """An attribute of a class: the names of the kinds of targets that belong to one problem."""

    def __init__(self, problem: str) -> None:
        self._problem = problem

    def __get__(self, *_: Any) -> tuple[str, ...]:
        return tuple(name for name, kind in OUTPUT_KINDS.items() if kind.problem in (self._problem, "both"))


def _with_defaults(constructor: Callable[..., None], **defaults: Any) -> Callable[..., None]:
    """Return a constructor with other defaults. Unlike ``**more``, it keeps the signature that settings follow from."""
    changed = functools.partial(constructor, **defaults)

    @functools.wraps(constructor)
    def construct(*args: Any, **kwargs: Any) -> None:
        changed(*args, **kwargs)

    vars(construct)["__signature__"] = inspect.signature(changed)
    return construct


class Classification(Supervised):
    """Classification of examples by a torch module."""

    allowed_targets = _KindsOf("classification")


class Regression(Supervised):
    """Prediction of numbers, or of survival, by a torch module."""

    allowed_targets = _KindsOf("regression")
    _fedsim_is_regression = True

    if not TYPE_CHECKING:
        __init__ = _with_defaults(Supervised.__init__, scale_targets=None)
