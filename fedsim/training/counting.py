"""What a local rule gets as ``ctx`` if its passes are counted."""

# ruff: noqa: D102

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.client import Context, Correction, StepTerms
from fedsim.client.context import ExampleChange
from fedsim.client.passes import PassCounter
from fedsim.client.steps import Declare, StepFormula, Stepper
from fedsim.optimizers.base import Memory


@Context.register
class CountingContext:
    """Stands for any context, and counts the passes that a rule requests from it.

    It does not see the calls that a context makes of its own methods. So a rule gets the same count from compiled
    steps, from stacks and alone. The methods are those of :class:`fedsim.Context`.
    """

    __slots__ = "_counted", "_counter", "_rows_in"
    _counted: Context
    _counter: PassCounter
    _rows_in: Callable[[Any], int]
    """Returns how many clients have examples in a mini-batch."""

    def __init__(self, context: Context, counter: PassCounter, rows_in: Callable[[Any], int]) -> None:
        object.__setattr__(self, "_rows_in", rows_in)
        object.__setattr__(self, "_counted", context)
        object.__setattr__(self, "_counter", counter)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_counted"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._counted, name, value)

    def _count(self, kind: str, batch: Any, count: float = 1) -> None:
        if batch is None:
            self._counter.add_over_all(kind, count)
        else:
            self._counter.add_in_steps(kind, count, self._rows_in(batch))

    def grad(self, x: Tensor, batch: Any = None) -> Tensor:
        gradient = self._counted.grad(x, batch)
        self._count("gradient", batch)
        return gradient

    def projected_grad(self, x: Tensor, batch: Any, project: Callable[[Tensor], Tensor]) -> Tensor:
        gradient = self._counted.projected_grad(x, batch, project)
        self._count("gradient", batch)
        return gradient

    def grad_of_part(self, x: Tensor, client: int, begin: int, end: int) -> Tensor:
        gradient = self._counted.grad_of_part(x, client, begin, end)
        self._counter.add_over_all("gradient", (end - begin) / np.maximum(self._counted.samples, 1))
        return gradient

    def grad_at(self, x: Tensor, batch: Any, change: ExampleChange) -> Tensor:
        changed = further = 0

        def counted_change(examples: Tensor, input_gradient: Callable[[Tensor], Tensor]) -> Tensor:
            nonlocal changed
            changed += len(examples)

            def counted_gradient(inputs: Tensor) -> Tensor:
                nonlocal further
                further += len(inputs)
                return input_gradient(inputs)

            return change(examples, counted_gradient)

        gradient = self._counted.grad_at(x, batch, counted_change)
        self._count("gradient", batch)
        if further:
            self._count("input_gradient", batch, further / changed)
        return gradient

    def loss(self, x: Tensor, batch: Any = None) -> Tensor:
        loss = self._counted.loss(x, batch)
        self._count("loss", batch)
        return loss

    def example_losses(self, x: Tensor) -> Any:
        losses = self._counted.example_losses(x)
        self._count("loss", None)
        return losses

    def features(self, x: Tensor, layer: str | None = None) -> Any:
        features = self._counted.features(x, layer)
        self._count("loss", None)
        return features

    def descend(self, x: Tensor, batch: Any) -> None:
        self._counted.descend(x, batch)
        self._count("gradient", batch)

    @property
    def _stepper(self) -> Stepper:
        return _CountingStepper(self._counted, self._counter)

    # These methods must use the stepper above, and not that of the counted context.
    descend_all = Context.descend_all
    descend_corrected = Context.descend_corrected
    whole_update = Context.whole_update


class _CountingStepper(Stepper):
    """Stands for the stepper of a context, and counts the gradients of the steps that it makes."""

    ctx: Context

    def __init__(self, ctx: Context, counter: PassCounter) -> None:
        super().__init__(ctx)
        self._counted, self._counter = ctx._stepper, counter
        self._gradients_per_step = 1

    def can_update(self) -> bool:
        return self._counted.can_update()

    def update(self, terms: StepTerms) -> Tensor:
        change = self._counted.update(terms)
        self._count_steps()
        return change

    def all_steps(self, x: Tensor, formula: StepFormula) -> Tensor | None:
        if formula.declare is not None:
            formula = formula._replace(declare=partial(self._noted, formula.declare))
        end = self._counted.all_steps(x, formula)
        if end is not None:
            self._count_steps()
        return end

    def can_fuse(self, x: Tensor, g: Tensor, terms: StepTerms, memory: Memory) -> bool:
        return self._counted.can_fuse(x, g, terms, memory)

    def fused_step(self, x: Tensor, g: Tensor, terms: StepTerms, memory: Memory) -> Tensor:
        return self._counted.fused_step(x, g, terms, memory)  # `g` was counted when the rule computed it

    def _noted(self, declare: Declare) -> Correction | None:
        """Return the declared correction, and note whether its step uphill needs a second gradient."""
        correction = declare()
        if isinstance(correction, Correction) and correction.uphill:
            self._gradients_per_step = 2
        return correction

    def _count_steps(self) -> None:
        self._counter.add_in_steps("gradient", self._gradients_per_step * np.asarray(self.ctx.steps))
