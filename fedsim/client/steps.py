"""How a local rule describes its steps, and the object that may make them faster than the rule's own methods."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from fedsim.optimizers.base import Memory


class StepTerms(NamedTuple):
    """The settings of :class:`LocalSGD` that add terms to a step ``x <- x - lr * gradient``.

    ``bool(terms)`` is False if there are none, so that the steps are plain SGD.
    """

    clip: float | None = None
    weight_decay: float = 0.0
    prox: float = 0.0
    momentum: float = 0.0

    def __bool__(self) -> bool:
        return self != _NO_TERMS


_NO_TERMS = StepTerms()


class Correction(NamedTuple):
    """A direction of the form ``scale * (g - minus) + plus``, with ``g`` the gradient of a step.

    The vectors are ``[n, d]`` or None. ``minus`` and ``plus`` are the same in all steps of a task, and may be ``[d]``.
    """

    scale: float = 1.0
    minus: Tensor | None = None
    plus: Tensor | None = None
    total: Tensor | None = None
    """Each step adds its ``g`` to this tensor, in place."""
    uphill: float = 0.0
    """If not 0, ``g`` is the gradient at ``x + uphill * grad(x) / max(||grad(x)||, 1e-12)``, over the same batch."""


Declare = Callable[[], Correction | None]
"""A function that returns the correction of a task's steps; None if their direction has no such form. It is only called
where a correction can be used, because it may compute vectors as large as the model."""


class StepFormula(NamedTuple):
    """Describes the steps of a task, so that they can be made without calling the methods of the local rule.

    If it has only ``terms``, the direction is unknown, and only the rule itself can make the steps.
    """

    terms: StepTerms
    follows_gradient: bool = False
    """True if the direction of each step is the gradient itself."""
    declare: Declare | None = None
    """The rule's ``as_correction``. It gives the same steps as the rule's ``direction``, but may round differently."""
    declare_exactly: Declare | None = None
    """Returns the correction from which ``CorrectedSGD`` computes its ``direction``. Both give the same bits."""
    decay: float = 0.0
    """A weight decay that is added to the gradient before the correction of ``declare_exactly``."""


class _PlainSteps(Protocol):
    """The part of :class:`Context` that makes plain steps."""

    def batches(self) -> Iterator[Any]: ...

    def descend(self, x: Tensor, batch: Any) -> None: ...


class Stepper:
    """Computes what the methods of :class:`LocalSGD` compute, but faster or with less memory.

    Each task has one stepper, which :func:`fedsim.training.steppers.stepper_for` chooses. A user's rule may override
    some methods of ``LocalSGD``, and call others from its own loop. So a stepper can take over at three levels:

    ==================  ===================  ==========================================
    method of the rule  of the stepper       result
    ==================  ===================  ==========================================
    ``run``             :meth:`update`       the change of the model in the whole task
    ``make_steps``      :meth:`all_steps`    the model after the last step
    ``apply_gradient``  :meth:`fused_step`   the model after one step
    ==================  ===================  ==========================================

    This base class works with every context. It only makes plain SGD faster, whose steps need not store a gradient.
    """

    def __init__(self, ctx: _PlainSteps) -> None:
        self.ctx = ctx

    def can_update(self) -> bool:
        """Return whether :meth:`update` may be called."""
        return False

    def update(self, terms: StepTerms) -> Tensor:
        """Make all steps along the gradient from ``ctx.start`` on, and return the change of the model, ``[n, d]``."""
        raise NotImplementedError

    def all_steps(self, x: Tensor, formula: StepFormula) -> Tensor | None:
        """Make all steps from ``x [n, d]`` on, and return the final parameters; may overwrite ``x``.

        If the rule must make these steps itself, the call changes nothing and returns None.
        """
        if not formula.follows_gradient or formula.terms:
            return None
        for batch in self.ctx.batches():
            self.ctx.descend(x, batch)
        return x

    def can_fuse(self, x: Tensor, g: Tensor, terms: StepTerms, memory: Memory) -> bool:
        """Return whether :meth:`fused_step` may be called with these arguments."""
        return False

    def fused_step(self, x: Tensor, g: Tensor, terms: StepTerms, memory: Memory) -> Tensor:
        """Return the parameters after one step of SGD from ``x`` along ``g``, and update the velocity in ``memory``."""
        raise NotImplementedError
