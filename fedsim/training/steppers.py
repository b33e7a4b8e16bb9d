"""Chooses what makes the local steps of a task, and defines the steppers for the C kernel and for large models."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from numbers import Real
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.client.steps import Correction, Declare, StepFormula, Stepper, StepTerms
from fedsim.core.vectors import aligned_stack, is_aligned
from fedsim.optimizers.base import Memory
from fedsim.training.contexts import EngineContext, ProblemContext, StackContext
from fedsim.training.large_steps import LargeSteps, StepsInC, StepsInPieces, is_dense
from fedsim.training.native import NativeEngine

LARGE = 2**18
"""Above this number of parameters, a step with extra terms is made in place, see :mod:`fedsim.training.large_steps`."""


def stepper_for(context: StackContext, rule: LocalSGD, steps_in_c: bool) -> Callable[[Any], Stepper]:
    """Return the constructor of the fastest stepper for a stack of tasks.

    ==========================  ==================  =================================================================
    gradients are computed by   stepper             what it makes faster, and why
    ==========================  ==================  =================================================================
    the C kernel                ``KernelStepper``   all steps along the gradient or a declared correction, because
                                                    one call of C makes them
    any other engine, or lanes  ``Stepper``         plain SGD, which needs no copy of the model for each step
    the problem, with DP-SGD    ``FusingStepper``   also each single step of a large model. Its gradient must come
                                                    from ``ctx.grad``, which clips it and adds the noise
    the rule's own loss         ``FusingStepper``   the same, because only ``ctx.grad`` computes with this loss
    the problem                 ``InPlaceStepper``  also all steps of a large model along the gradient or a declared
                                                    correction, because they share one vector
    ==========================  ==================  =================================================================

    The rule's own methods make all other steps, such as those of Adam or of an overridden ``direction``.

    Args:
        context: the context of the stack, which :func:`~fedsim.training.backend.trainer_for` has determined.
        rule: the local rule of the tasks.
        steps_in_c: whether C applies the gradients of a large model. Otherwise torch does.
    """
    if isinstance(context, EngineContext) and context.kernel is not None:
        return partial(KernelStepper, kernel=context.kernel)
    if not isinstance(context, ProblemContext):
        return Stepper
    if context.protects_examples or rule.has_own_loss:
        return partial(FusingStepper, in_c=steps_in_c)
    return partial(InPlaceStepper, in_c=steps_in_c)


class KernelStepper(Stepper):
    """Makes all steps of a stack by one call of C."""

    ctx: EngineContext

    def __init__(self, ctx: EngineContext, kernel: NativeEngine) -> None:
        super().__init__(ctx)
        self._kernel = kernel

    @override
    def can_update(self) -> bool:
        # The trainer reads private parameters from `ctx.end`, which `update` does not set.
        return self.ctx.private is None

    @override
    def update(self, terms: StepTerms) -> Tensor:
        ctx = self.ctx
        change = ctx.empty_stack()
        ctx.finite = self._kernel.update(change, ctx.example_blocks(change), ctx.lr, self._start_like(change), terms)
        return change

    @override
    def all_steps(self, x: Tensor, formula: StepFormula) -> Tensor | None:
        if formula.follows_gradient:
            return self._along_gradient(x, formula.terms)
        correction = _declared(formula.declare)
        if correction is not None and NativeEngine.can_correct(x, formula.terms, correction):
            return self._along_correction(x, formula.terms, correction)
        return None

    def _along_gradient(self, x: Tensor, terms: StepTerms) -> Tensor:
        ctx = self.ctx
        # With extra terms, train a copy: in other contexts the rule then makes the steps, which does not change `x`.
        if terms or not is_aligned(x):
            x = aligned_stack(len(x), x).copy_(x)
        self._kernel.descend_all(x, ctx.example_blocks(x), ctx.lr, self._start_like(x), terms)
        self._note_last_step()
        return x

    def _along_correction(self, x: Tensor, terms: StepTerms, correction: Correction) -> Tensor:
        ctx = self.ctx
        x = aligned_stack(len(x), x).copy_(x)  # the rule's own steps do not change `x` either
        self._kernel.descend_corrected(x, ctx.example_blocks(x), ctx.lr, self._start_like(x), terms, correction)
        self._note_last_step()
        return x

    def _note_last_step(self) -> None:
        """Set ``ctx.step`` as a loop over ``ctx.batches()`` leaves it."""
        self.ctx.step = int(self.ctx.steps[0]) - 1  # the first task has the most steps

    def _start_like(self, x: Tensor) -> Tensor:
        """Return ``start`` as C needs it: ``[n, d]``, or ``[d]`` for all rows; contiguous, with the dtype of ``x``."""
        start = self.ctx.uncopied_start().to(x.dtype)
        if start.shape != x.shape[1:]:
            start = start.expand_as(x)
        return start.contiguous()


class FusingStepper(Stepper):
    """Makes a single step of a large model without a temporary vector for each term.

    The size is checked in each call, because a rule may train other vectors than the model, such as adapters.

    Args:
        ctx: the context of the task.
        in_c: whether C applies the gradients. Otherwise torch does.
    """

    ctx: ProblemContext

    def __init__(self, ctx: ProblemContext, in_c: bool) -> None:
        super().__init__(ctx)
        self._in_c = in_c

    @override
    def can_fuse(self, x: Tensor, g: Tensor, terms: StepTerms, memory: Memory) -> bool:
        if not self._is_large(x, terms) or not terms:
            return False
        if x.shape[1] != self.ctx.uncopied_start().shape[-1]:
            return False
        velocity = memory.get("v", g)
        return all(each.shape == x.shape and each.dtype is x.dtype for each in (g, velocity))

    @override
    def fused_step(self, x: Tensor, g: Tensor, terms: StepTerms, memory: Memory) -> Tensor:
        # The rule may have kept `x` and the velocity, so the step changes copies of them.
        new = aligned_stack(1, x).copy_(x)
        steps = self._large_steps(new, terms, Correction())
        if steps.velocity is not None:
            if "v" in memory:
                steps.velocity[None].copy_(memory["v"])
            memory["v"] = steps.velocity[None]
        steps.make(g[0])
        return new

    def _is_large(self, x: Tensor, terms: StepTerms) -> bool:
        """Return whether :class:`LargeSteps` can make steps from ``x`` with these terms, and are worth it."""
        if x.shape[-1] <= LARGE or not x.is_cpu:
            return False
        lr = self.ctx.lr
        if x.dtype is not torch.float32 or lr.dtype is not torch.float32:
            return False
        if len(x) != 1 or lr.numel() != 1:
            return False
        return all(map(_is_number, terms))

    def _large_steps(self, x: Tensor, terms: StepTerms, correction: Correction, decay: float = 0.0) -> LargeSteps:
        start, lr = self.ctx.uncopied_start(), self.ctx.lr
        if self._in_c:
            return StepsInC(x, start, lr, terms, correction, decay)
        return StepsInPieces(x, start, lr, terms, correction, decay)


class InPlaceStepper(FusingStepper):
    """Makes all steps of a large model in one vector, which has its parameters and then its running statistics."""

    @override
    def all_steps(self, x: Tensor, formula: StepFormula) -> Tensor | None:
        if not self._is_large(x, formula.terms):
            return super().all_steps(x, formula)
        if not formula.follows_gradient:
            return self._along_declaration(x, formula)
        if formula.terms:
            return self._along_correction(x, formula.terms, Correction())
        if self.ctx.statistics is not None:  # `ctx.descend` would join them with the parameters in every step
            return self._plain_steps(x)
        return super().all_steps(x, formula)

    def _along_declaration(self, x: Tensor, formula: StepFormula) -> Tensor | None:
        """Make all steps along the correction that the rule declares; return None if it has none that fits."""
        terms = formula.terms
        if _is_number(formula.decay):
            correction = _declared(formula.declare_exactly)
            if correction is not None and _fits_large_steps(x, correction):
                return self._along_correction(x, terms, correction, formula.decay)
        # A user's declaration may round differently from `direction`. Runs with clipping or without C follow
        # `direction` for small models, so they do for large ones.
        if self._in_c and terms.clip is None:
            correction = _declared(formula.declare)
            if correction is not None and _fits_large_steps(x, correction):
                return self._along_correction(x, terms, correction)
        return None

    def _plain_steps(self, x: Tensor) -> Tensor:
        ctx, size = self.ctx, x.shape[1]
        model = ctx.joined_model(x)
        for batch in ctx.batches():
            ctx.descend_joined(model, batch)
        ctx.keep_statistics(model[size:])
        return model[:size].unsqueeze(0)

    def _along_correction(self, x: Tensor, terms: StepTerms, correction: Correction, decay: float = 0.0) -> Tensor:
        ctx, size = self.ctx, x.shape[1]
        model = ctx.joined_model(x)
        parameters = model[:size].unsqueeze(0)  # a view, so the steps change `model`
        steps = self._large_steps(parameters, terms, correction, decay)
        for batch in ctx.batches():
            steps.make(*ctx.gradient_of_joined(model, batch))
        ctx.keep_statistics(model[size:])
        return parameters


class CorrectionTypeError(TypeError):
    """``as_correction`` has returned another type."""


def _declared(declare: Declare | None) -> Correction | None:
    """Return the correction that a rule declares; None if it declares none."""
    if declare is None:
        return None
    correction = declare()
    if not isinstance(correction, Correction | None):
        raise CorrectionTypeError(
            f"as_correction must return a fedsim.Correction or None, not a {type(correction).__name__}; or delete it"
        )
    return correction


def _fits_large_steps(x: Tensor, correction: Correction) -> bool:
    """Return whether :class:`LargeSteps` can apply a correction. Unlike the kernel, they can do so with clipping."""
    return NativeEngine.can_correct(x, StepTerms(), correction) and not correction.uphill and is_dense(correction)


def _is_number(factor: object) -> bool:
    """Return whether a factor is one number or None. A rule may set a tensor, with a factor for each parameter."""
    return isinstance(factor, Real | None)
