"""Base classes of local rules that correct each gradient by vectors which stay the same during a task."""

from __future__ import annotations

from functools import partial
from typing import Any, ClassVar, Self, cast

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, Correction, LocalSGD
from fedsim.client.steps import StepFormula
from fedsim.core.errors import ConfigError
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.core.user_code.shortcuts import ending_override


class CorrectedSGD(LocalSGD):
    """Local steps along ``scale * (g - minus) + plus``, with ``g`` the gradient of a step.

    A subclass states this formula once, in :meth:`corrected_by`. Both :meth:`direction` and the compiled steps follow
    from it. For a formula of another form, override ``direction``; the steps are then made one by one.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        # Each included rule gets its own `direction`, so that `super(AugmentedSGD, self)` skips its correction.
        if is_fedsim(cls.__module__) and "corrected_by" in vars(cls):
            cls.direction = _whole_direction  # type: ignore[method-assign]
        super().__init_subclass__(**options)

    def corrected_by(self, ctx: Context) -> Correction:
        """Return ``scale``, ``minus`` and ``plus``. This is called after :meth:`begin`, once or in every step."""
        return Correction()

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        skipped = int(vars(_levels(self)[0]).get("direction") is _whole_direction)
        return _direction(self, skipped, ctx, x, batch)

    @override
    def as_correction(self, ctx: Context) -> Correction | None:
        return None if _decay_in_gradient(self) else _constant_correction(self, ctx)

    @override
    def _step_formula(self, ctx: Context) -> StepFormula:
        formula = super()._step_formula(ctx)
        if formula.declare is None:
            return formula
        if ending_override(self, ["as_correction"]) is not None:  # a user's own may round differently from `direction`
            return formula
        declare_exactly = partial(_constant_correction, self, ctx)
        return formula._replace(declare_exactly=declare_exactly, decay=_decay_in_gradient(self))

    @classmethod
    @override
    def wrapping(cls, local: LocalSGD | None, **settings: Any) -> Self:
        kind = type(local)
        if isinstance(local, CorrectedSGD) and type(local).direction not in (CorrectedSGD.direction, _whole_direction):
            raise ConfigError(
                f"local._target_={kind.__module__}.{kind.__qualname__}: its direction would replace the correction of "
                "this strategy, as both derive from CorrectedSGD; derive it from LocalSGD"
            )
        return super().wrapping(local, **settings)


class TrackingSGD(CorrectedSGD):
    """Corrected steps for methods that track mean gradients, by control variates or a server's momentum.

    The gradient ``g`` is that of :meth:`own_gradient`, or with ``sums_gradients`` that of :meth:`counted_gradient`.
    """

    sums_gradients: ClassVar[bool] = False
    """True if each step adds its ``g`` to ``gradient_sum``, which :meth:`begin` must set."""
    gradient_has_weight_decay: ClassVar[bool] = False
    """True if ``g`` includes the weight decay. Set ``direction_has_weight_decay``, too."""
    corrects_private_parameters: ClassVar[bool] = True
    """False if private parameters follow ``g`` alone."""
    gradient_sum: Tensor

    def own_gradient(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return ``g`` at ``x``, ``[n, d]``: the direction of the wrapped local rule."""
        level = next((i for i, each in enumerate(_levels(self)) if issubclass(each, TrackingSGD)), 0)
        gradient = _direction(self, level + 1, ctx, x, batch)
        return with_decay(ctx, gradient, x, self.weight_decay) if self.gradient_has_weight_decay else gradient

    def counted_gradient(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return :meth:`own_gradient`, and add it to ``gradient_sum``."""
        gradient = self.own_gradient(ctx, x, batch)
        self.gradient_sum += gradient  # 0 for clients that have made all their steps
        return gradient

    @override
    def as_correction(self, ctx: Context) -> Correction | None:
        return super().as_correction(ctx)  # declares that it describes the two methods above


def _decay_in_gradient(rule: CorrectedSGD) -> float:
    return rule.weight_decay if isinstance(rule, TrackingSGD) and rule.gradient_has_weight_decay else 0.0


def _constant_correction(rule: CorrectedSGD, ctx: Context) -> Correction | None:
    """Return the correction of all steps of a task; None if they have no single one."""
    if isinstance(rule, TrackingSGD) and ctx.private is not None and not rule.corrects_private_parameters:
        return None
    watched = _WatchedContext(ctx)
    correction = _checked(rule.corrected_by(cast(Context, watched)))
    if watched.has_read_step or len(_levels(rule)) > 1:
        return None
    if isinstance(rule, TrackingSGD) and rule.sums_gradients:
        return correction._replace(total=rule.gradient_sum) if correction.total is None else None
    return correction


def with_decay(ctx: Context, gradient: Tensor, x: Tensor, weight_decay: float) -> Tensor:
    """Return ``gradient + weight_decay x``, ``[n, d]``. It stays 0 for clients that have made all their steps."""
    if not weight_decay:
        return gradient
    decay = weight_decay * x
    decay[ctx.running :] = 0
    return gradient + decay


def _levels(rule: CorrectedSGD) -> list[type]:
    """Return the class that each correction of a rule stems from: its own, then that of a rule which it wraps."""
    stating = [each for each in type(rule).__mro__ if "corrected_by" in vars(each) and CorrectedSGD in each.__mro__[1:]]
    return [each for each in stating if set(stating).isdisjoint(each.__mro__[1:])] or [type(rule)]


def _whole_direction(self: CorrectedSGD, ctx: Context, x: Tensor, batch: Any) -> Tensor:
    return _direction(self, 0, ctx, x, batch)


def _direction(rule: Any, level: int, ctx: Context, x: Tensor, batch: Any) -> Tensor:
    """Return the gradient with the corrections of :func:`_levels` from ``level`` on."""
    levels = _levels(rule)
    if level == len(levels):
        return cast(LocalSGD, super(CorrectedSGD, rule)).direction(ctx, x, batch)
    if tracks := issubclass(levels[level], TrackingSGD):
        gradient: Tensor = (rule.counted_gradient if rule.sums_gradients else rule.own_gradient)(ctx, x, batch)
    else:
        gradient = _direction(rule, level + 1, ctx, x, batch)
    owner: Any = super(cast(Any, levels[level - 1]), rule) if level else rule
    scale, minus, plus, total, _ = _checked(owner.corrected_by(ctx))
    if total is not None:
        total += gradient
    direction = gradient if minus is None else gradient - minus
    if isinstance(scale, Tensor) or scale != 1:
        direction = scale * direction
    if plus is not None:
        direction = direction + plus
    if tracks and ctx.private is not None and not rule.corrects_private_parameters:
        return torch.where(ctx.private, gradient, direction)
    return direction


def _checked(correction: object) -> Correction:
    if not isinstance(correction, Correction):
        raise TypeError(f"corrected_by must return a fedsim.Correction, not a {type(correction).__name__}")
    if correction.uphill:
        raise ValueError("corrected_by cannot make a step uphill; wrap the rule SAM, as local=sam does")
    return correction


class _WatchedContext:
    """Stands for a context, and notes whether a correction depends on the step. Compiled steps cannot follow that."""

    def __init__(self, ctx: Context) -> None:
        self.ctx, self.has_read_step = ctx, False

    def __getattr__(self, name: str) -> Any:
        self.has_read_step |= name in ("step", "running", "active")
        return getattr(self.ctx, name)
