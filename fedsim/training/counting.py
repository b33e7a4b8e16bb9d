"""What a local rule gets as ``ctx`` if its passes are counted."""

# ruff: noqa: D102

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.client import Context, Correction, StepTerms
from fedsim.client.context import ExampleChange
from fedsim.client.passes import PassCounter

Declare = Callable[[], Correction | None]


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

    def whole_update(self, terms: StepTerms) -> Tensor | None:
        return self._after_all_steps(self._counted.whole_update(terms))

    def descend_all(self, x: Tensor, terms: StepTerms) -> Tensor | None:
        return self._after_all_steps(self._counted.descend_all(x, terms))

    def descend_corrected(self, x: Tensor, terms: StepTerms, declare: Declare) -> Tensor | None:
        goes_uphill = False

        def noted() -> Correction | None:
            nonlocal goes_uphill
            correction = declare()
            goes_uphill = isinstance(correction, Correction) and bool(correction.uphill)
            return correction

        end = self._counted.descend_corrected(x, terms, noted)
        return self._after_all_steps(end, gradients_per_step=2 if goes_uphill else 1)

    def _large_steps(self, x: Tensor, terms: StepTerms, declare: Declare, decay: float) -> Tensor | None:
        return self._after_all_steps(self._counted._large_steps(x, terms, declare, decay))

    def _after_all_steps(self, result: Tensor | None, gradients_per_step: int = 1) -> Tensor | None:
        """Count the steps that one call has made, and return its result. With None, it has made none."""
        if result is not None:
            self._counter.add_in_steps("gradient", gradients_per_step * np.asarray(self._counted.steps))
        return result
